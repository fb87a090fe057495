"""Connections to the brokers of a cluster.

Each request goes to the broker that can answer it. It is retried while the leader, the coordinator
or the controller is changing.

A raftlog broker that is cut off from its cluster has stale metadata. It says so by closing a
connection that repeats a Metadata request. This client then asks another broker.

The tools use this client because confluent-kafka's AdminClient lacks many requests. It negotiates
API versions, so it works with any Kafka cluster.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import NO_NODE, TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.addresses import Server

from .connecting import connect_to_any, open_connection
from .deadlines import limited
from .errors import ClientError, NoAnswer, Refused, Transient, Unreachable
from .known_brokers import Address
from .lookups import (
    GROUP,
    addresses_in,
    coordinator_in,
    coordinator_request,
    leaders_in,
    metadata_request,
)
from .parallel import in_parallel
from .session import RETRY_PAUSE_S, Session
from .unknown_outcomes import (
    is_change,
    is_outcome_unknown,
    mark_uncertain_codes,
    with_unknown_outcome,
)
from .wire import WireClient, check, error_of

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

SEVERAL_COORDINATORS_VERSION: Final = 4
# The share of the client's timeout that the server may use. Its response must still arrive in time.
SERVER_SHARE: Final = 0.8
# A request waits this long for a connection that another thread uses. Then it opens its own.
BUSY_S_MAX: Final = 0.5
# A broker that has answered a repeated Metadata request counts as up to date for this long.
CONFIRMED_S: Final = 3.0

RETRIABLE_CODES: Final = frozenset(
    {
        Code.LEADER_NOT_AVAILABLE,
        Code.NOT_LEADER_OR_FOLLOWER,
        Code.COORDINATOR_LOAD_IN_PROGRESS,
        Code.COORDINATOR_NOT_AVAILABLE,
        Code.NOT_COORDINATOR,
        Code.NOT_CONTROLLER,
        Code.CONCURRENT_TRANSACTIONS,
        Code.KAFKA_STORAGE_ERROR,
        Code.FENCED_LEADER_EPOCH,
        Code.UNKNOWN_LEADER_EPOCH,
        Code.OFFSET_NOT_AVAILABLE,
    }
)
NO_PARTITION: Final = Refused(Code.UNKNOWN_TOPIC_OR_PARTITION, "no such partition")
NO_LEADER: Final = Refused(Code.LEADER_NOT_AVAILABLE, "no leader at the moment")

# The id of each partition's leader, or the error that says why there is none.
type Leaders = Mapping[TopicPartition, int | ClientError]


class Brokers:
    """Blocking connections to the brokers of a cluster.

    A connection is opened on first use, and kept until `close`. Threads share the connections,
    but do not wait for each other's timeouts. Other processes open their own.
    """

    def __init__(self, session: Session) -> None:
        self.timeout_s = self.retry_s = session.timeout_s
        self.session = session
        # By node id. None is for requests that any broker can answer: see `connect_to_any`.
        self._clients: dict[int | None, WireClient] = {}
        self._addresses: dict[int, tuple[str, int]] = {}
        self._cluster_id: str | None = None  # The cluster to which the addresses belong.
        # The connection that has answered the last Metadata request, and the time of that.
        self._confirmed: WireClient | None = None
        self._confirmed_s = -math.inf
        self._locks: dict[int | None, threading.Lock] = {}  # One for each of `_clients`.
        self._process_id = os.getpid()

    def __reduce__(self) -> tuple[type[Brokers], tuple[Session]]:
        """Pickle only the session's fields, without connections or the cached TLS context."""
        return type(self), (replace(self.session),)

    def __enter__(self) -> Brokers:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for node_id in list(self._clients):
            if client := self._clients.pop(node_id, None):
                client.close()

    @property
    def cluster_id(self) -> str | None:
        """The id in the last metadata, or None before the first. This sends no request."""
        return self._cluster_id

    @property
    def metadata_client(self) -> WireClient | None:
        """The kept connection for metadata, if there is one. This opens none."""
        return self._clients.get(None)

    @property
    def timeout_ms(self) -> int:
        """The value for the timeout field of a request."""
        return max(1, int(self.timeout_s * 1000 * SERVER_SHARE))

    def ask(
        self,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        node_id: int | None = None,
        version_min: int = 0,
        version_max: int | None = None,
        repeatable: bool = True,
    ) -> Fields:
        """Send a request to one broker, or to any broker if `node_id` is None.

        Raises Unreachable, ClientError. If the request is not `repeatable`, a lost response raises
        Transient. `retry` then does not resend it, because it may have been carried out.
        Long-running work tries again from its start, and so finds out.

        The error of a change says if its outcome is unknown: see unknown_outcomes.py.
        """
        if node_id is None:
            self._leave_stale_broker()
        with self._connection(node_id) as client:
            # This is outside the `try`. If it fails, the request was not sent and is safe to retry.
            client.supported_versions()
            try:
                answer = client.request(
                    api_key, fields, version_min=version_min, version_max=version_max
                )
            except Unreachable as error:
                if not is_change(api_key, fields):
                    raise
                raise with_unknown_outcome(error if repeatable else Transient(str(error))) from None
        if is_change(api_key, fields):
            mark_uncertain_codes(answer)
        return answer

    def pipeline(
        self,
        api_key: int,
        requests: Sequence[Mapping[str, Any]],
        *,
        node_id: int,
        version_min: int = 0,
    ) -> list[Fields]:
        """Send several repeatable requests to one broker in one round trip. See `ask`."""
        with self._connection(node_id) as client:
            return client.pipeline(api_key, requests, version_min=version_min)

    def ask_all(
        self, api_key: int, fields: Mapping[str, Any], *, version_min: int = 0
    ) -> dict[int, Fields]:
        """Return the answer of each live broker.

        One that fails is asked again until it is no longer live. Raises ClientError.
        """

        def ask(node_id: int) -> Fields:
            answer = self.ask(api_key, fields, node_id=node_id, version_min=version_min)
            check(answer.error_code)
            return answer

        return self.retry(lambda: in_parallel(ask, self.node_ids()))

    def client(self, node_id: int | None = None) -> WireClient:
        """Return the connection to one broker, or to any broker if `node_id` is None.

        Raises Unreachable, ClientError.
        """
        if node_id is None:
            self._leave_stale_broker()
        return self._kept_client(node_id)

    def take_connections(self) -> list[WireClient]:
        """Hand over the idle connections to single brokers. The caller must close them."""
        self._leave_to_parent()
        taken = []
        for node_id, lock in list(self._locks.items()):
            if node_id is not None and not lock.locked():
                with lock:
                    if client := self._clients.pop(node_id, None):
                        taken.append(client)
        return taken

    def _kept_client(self, node_id: int | None) -> WireClient:
        self._leave_to_parent()
        if client := self._clients.get(node_id):
            # The search for a silent server's successor must not wait for that server again.
            is_suspect = node_id is None and self.session.known.was_silent(
                client.server, since_s=client.opened_s
            )
            if client.is_usable() and not is_suspect:
                return client
            client.close()
            if self._clients.get(node_id) is client:
                self._clients.pop(node_id, None)

        # Threads connect side by side: under a lock, their timeouts would add up in an outage.
        opened = self._connect(node_id)
        client = self._clients.setdefault(node_id, opened)
        if client is not opened:
            opened.close()
        return client

    @contextmanager
    def _connection(self, node_id: int | None) -> Iterator[WireClient]:
        """Yield a connection for one request, and note if its server fails."""
        with self._idle_connection(node_id) as client:
            try:
                yield client
            except Unreachable as error:
                self._note_failure(client.server, error)
                raise

    def _note_failure(self, server: Address, error: Unreachable) -> None:
        self.session.known.note_failure(server, is_silent=isinstance(error, NoAnswer))

    @contextmanager
    def _idle_connection(self, node_id: int | None) -> Iterator[WireClient]:
        """Yield the kept connection, or a temporary one if another thread keeps that busy."""
        self._leave_to_parent()
        lock = self._locks.setdefault(node_id, threading.Lock())
        if lock.acquire(timeout=limited(BUSY_S_MAX)):
            try:
                yield self._kept_client(node_id)
            finally:
                lock.release()
        else:
            kept = self._clients.get(node_id)
            if kept is None or not kept.is_busy:
                # Ctrl-C may have kept a thread from releasing the lock. The connection has its own.
                self._locks.pop(node_id, None)
            with self._connect(node_id) as client:
                yield client

    def _leave_to_parent(self) -> None:
        # A forked child must not use its parent's sockets: the parent would get some responses.
        if self._process_id != os.getpid():
            self.close()
            self._locks = {}
            self._process_id = os.getpid()

    def _connect(self, node_id: int | None) -> WireClient:
        if node_id is None:
            return connect_to_any(self.session, timeout_s=self.timeout_s)
        return self._connect_to(node_id)

    def _connect_to(self, node_id: int) -> WireClient:
        address = self._address(node_id)
        try:
            return open_connection(self.session, address, timeout_s=self.timeout_s)
        except Unreachable as error:
            self._note_failure(address, error)
            raise Unreachable(
                f"broker {node_id} can't be reached at the address that it advertises, {error}"
            ) from None

    def live_session(self) -> Session:
        """Return the session for clients with their own connections.

        If this client has fallen back from the bootstrap servers to another broker, the session
        names only that broker. Another cluster may have taken the bootstrap servers' addresses.
        """
        if not self._cluster_id:
            return self.session
        with suppress(Unreachable), self._connection(None) as client:
            if client.server not in self.session.addresses:
                return replace(self.session, bootstrap_servers=str(Server(*client.server)))
        return self.session

    def metadata(self, topics: Iterable[str] | None = None, *, may_create: bool = False) -> Fields:
        """Return the metadata of these topics, or of all if None.

        `may_create` creates missing topics if auto.create.topics.enable allows it.
        """
        request = metadata_request(topics, may_create=may_create)
        cut_off: set[Address] = set()  # The servers that have closed the connection.
        knows_others = bool(self.session.known.addresses)
        while True:
            with self._connection(None) as client:
                if client.server not in cut_off:
                    if (answer := self._current_metadata(client, request)) is not None:
                        return self._learn(client, answer)
                    cut_off.add(client.server)
                    continue
                stale = self._learn(client, client.request(ApiKey.METADATA, request))
                if knows_others:  # None of them is better.
                    return stale
                knows_others = True
                client.close()

    def _current_metadata(self, client: WireClient, request: Mapping[str, Any]) -> Fields | None:
        """Return None if the broker closes the connection instead of confirming its answer."""
        client.supported_versions()
        requests = [request]
        if client is not self._confirmed:
            requests += [metadata_request(())] * 2
        try:
            return client.pipeline(ApiKey.METADATA, requests)[0]
        except NoAnswer:
            raise
        except Unreachable as error:
            self._note_failure(client.server, error)
            return None

    def _learn(self, client: WireClient, metadata: Fields) -> Fields:
        self._addresses = addresses_in(metadata)
        self._cluster_id = getattr(metadata, "cluster_id", None)
        self._confirmed = client
        self._confirmed_s = monotonic_s()
        self.session.known.learn(metadata)
        return metadata

    def _leave_stale_broker(self) -> None:
        """Move to another broker if the one for general requests is cut off."""
        with self._connection(None) as client:
            is_same = self._confirmed is not None and self._confirmed.server == client.server
            if is_same and monotonic_s() - self._confirmed_s < CONFIRMED_S:
                return
            if not client.supports(ApiKey.METADATA):  # It is a controller.
                return
        self.metadata(())

    def node_ids(self) -> list[int]:
        """Return the ids of the live brokers."""
        return sorted(broker.node_id for broker in self.metadata(()).brokers)

    def ask_controller(
        self,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        version_min: int = 0,
        repeatable: bool = True,
        at_bootstrap: bool = False,
    ) -> Fields:
        """Send a request to the broker that metadata names as the controller.

        In KRaft, that can be any broker, which forwards the request. See `ask` for `repeatable`.

        With `at_bootstrap`, the request goes through the broker that answers this client's other
        requests, so that those requests see the change.
        """

        def ask() -> Fields:
            controller = self.metadata(()).controller_id
            # Brokers with ZooKeeper do not forward requests. They have no DescribeQuorum.
            can_forward = (
                at_bootstrap and ApiKey.DESCRIBE_QUORUM in self.client().supported_versions()
            )
            node_id = controller if controller >= 0 and not can_forward else None
            answer = self.ask(
                api_key, fields, node_id=node_id, version_min=version_min, repeatable=repeatable
            )
            if getattr(answer, "error_code", 0) in RETRIABLE_CODES:
                check(answer.error_code, getattr(answer, "error_message", None))
            return answer

        return self.retry(ask)

    def coordinator(self, key: str, key_type: int = GROUP) -> tuple[int, str, int]:
        """Return the id, host and port of the coordinator of a group or a transactional id.

        Raises Refused, Unreachable.
        """
        answer = self.ask(ApiKey.FIND_COORDINATOR, coordinator_request(key, key_type))
        found = coordinator_in(answer)
        kind = "group" if key_type == GROUP else "transactional id"
        check(found.error_code, found.error_message, about=f"{kind} {key}")
        self._addresses[found.node_id] = (found.host, found.port)
        return found.node_id, found.host, found.port

    def coordinators(self, groups: Sequence[str]) -> dict[str, int]:
        """Return the id of each group's coordinator, with one request if the cluster allows that.

        Raises Refused, Unreachable.
        """
        if len(groups) < 2 or not self.client().supports(
            ApiKey.FIND_COORDINATOR, SEVERAL_COORDINATORS_VERSION
        ):
            return {group: self._coordinator_id(group) for group in groups}
        answer = self.ask(
            ApiKey.FIND_COORDINATOR,
            {"key_type": GROUP, "coordinator_keys": groups},
            version_min=SEVERAL_COORDINATORS_VERSION,
        )
        for found in answer.coordinators:
            check(found.error_code, found.error_message, about=f"group {found.key}")
            self._addresses[found.node_id] = (found.host, found.port)
        return {found.key: found.node_id for found in answer.coordinators}

    def _coordinator_id(self, key: str, key_type: int = GROUP) -> int:
        node_id, _host, _port = self.coordinator(key, key_type)
        return node_id

    def ask_coordinator(
        self,
        key: str,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        key_type: int = GROUP,
        version_min: int = 0,
        version_max: int | None = None,
    ) -> Fields:
        """Send a request to the coordinator of a key.

        Call this and `check` its answer inside `retry`, because the coordinator may be moving.
        """
        node_id = self._coordinator_id(key, key_type)
        return self.ask(
            api_key, fields, node_id=node_id, version_min=version_min, version_max=version_max
        )

    def retry[T](self, ask: Callable[[], T]) -> T:
        """Call `ask`, and retry it for up to `retry_s` while it raises retriable errors.

        An error is retriable if it means that a leader, a coordinator or a connection is changing.
        """
        deadline_s = monotonic_s() + limited(self.retry_s)
        is_unknown = False  # True if an attempt may have made a change.
        while True:
            try:
                return ask()
            except ClientError as error:
                if not is_retriable(error) or monotonic_s() + RETRY_PAUSE_S >= deadline_s:
                    if is_unknown and not _is_refusal(error):
                        raise with_unknown_outcome(error) from None
                    raise
                is_unknown = is_unknown or is_outcome_unknown(error)
            time.sleep(RETRY_PAUSE_S)

    def ask_leaders[T](
        self,
        partitions: Iterable[TopicPartition],
        ask: Callable[[int, Sequence[TopicPartition]], Mapping[TopicPartition, T]],
        *,
        leaders: Leaders | None = None,
        retry_s: float | None = None,
        retried_codes: Collection[int] = RETRIABLE_CODES,
    ) -> dict[TopicPartition, T | ClientError]:
        """Ask the leader of each partition, and return each partition's result or error.

        `ask` sends one request to one node, about the partitions that it leads. It is called for
        all leaders in parallel. Pass `leaders` if they were just looked up, to save a request.

        A partition is retried for up to `self.retry_s` if its leader is unreachable, or answers
        with one of `retried_codes`. The argument `retry_s` can shorten that time.
        """
        limit_s = self.retry_s if retry_s is None else min(retry_s, self.retry_s)
        deadline_s = monotonic_s() + limit_s
        outcomes: dict[TopicPartition, T | ClientError] = {}
        pending = list(partitions)
        while pending:
            try:
                leaders = leaders or self.leaders({partition.topic for partition in pending})
                found = self._ask_leaders_once(pending, ask, leaders)
            except ClientError as error:
                if any(map(is_outcome_unknown, outcomes.values())):
                    raise with_unknown_outcome(error) from None
                raise
            for key, each in found.items():
                was_unknown = is_outcome_unknown(outcomes.get(key))
                if was_unknown and isinstance(each, ClientError) and not _is_refusal(each):
                    found[key] = with_unknown_outcome(each)
            outcomes.update(found)
            leaders = None  # They may change before the next attempt.
            pending = [key for key in pending if is_retriable(outcomes[key], retried_codes)]
            if pending and monotonic_s() + RETRY_PAUSE_S >= deadline_s:
                break
            if pending:
                time.sleep(RETRY_PAUSE_S)
        return outcomes

    def _ask_leaders_once[T](
        self,
        partitions: Sequence[TopicPartition],
        ask: Callable[[int, Sequence[TopicPartition]], Mapping[TopicPartition, T]],
        leaders: Leaders,
    ) -> dict[TopicPartition, T | ClientError]:
        outcomes: dict[TopicPartition, T | ClientError] = {}
        by_leader: dict[int, list[TopicPartition]] = {}
        for partition in partitions:
            leader = leaders.get(partition, NO_PARTITION)
            if isinstance(leader, ClientError):
                outcomes[partition] = leader
            else:
                by_leader.setdefault(leader, []).append(partition)

        missing = [partition for partition, outcome in outcomes.items() if outcome is NO_PARTITION]
        outcomes |= self._forbidden(missing)

        def ask_leader(node_id: int) -> Mapping[TopicPartition, T | ClientError]:
            try:
                return ask(node_id, by_leader[node_id])
            except Unreachable as error:
                return dict.fromkeys(by_leader[node_id], error)

        for answers in in_parallel(ask_leader, by_leader).values():
            outcomes.update(answers)
        return outcomes

    def _forbidden(self, missing: Sequence[TopicPartition]) -> dict[TopicPartition, ClientError]:
        """Return an error for each partition that only looks missing because an ACL hides it."""
        if not missing:
            return {}
        topics = self.retry(lambda: self.metadata(sorted({key.topic for key in missing}))).topics
        errors = {
            topic.name: error_of(topic.error_code)
            for topic in topics
            if topic.error_code == Code.TOPIC_AUTHORIZATION_FAILED
        }
        return {key: error for key in missing if (error := errors.get(key.topic)) is not None}

    def leaders(self, topics: Iterable[str] | None = None) -> Leaders:
        """Return the leader of each partition of these topics, or of all if None.

        Raises ClientError.
        """
        answer = self.retry(lambda: self.metadata(None if topics is None else sorted(topics)))
        return leaders_or_errors(answer)

    def _address(self, node_id: int) -> tuple[str, int]:
        known = self._addresses
        if node_id not in known:
            known = addresses_in(self.metadata(()))
        if node_id not in known:
            raise ClientError(
                f"broker {node_id} is not available; "
                f"available are {', '.join(map(str, sorted(known)))}"
            )
        return known[node_id]


def leaders_or_errors(metadata: Fields) -> Leaders:
    """Return the leader of each partition in a Metadata response, or else NO_LEADER."""
    return {
        partition: NO_LEADER if leader == NO_NODE else leader
        for partition, leader in leaders_in(metadata).items()
    }


def _is_refusal(error: ClientError) -> bool:
    """True if a server has decided against a request."""
    return isinstance(error, Refused) and not is_retriable(error)


def is_retriable(outcome: object, codes: Collection[int] = RETRIABLE_CODES) -> bool:
    """True for an error that may go away by itself."""
    return isinstance(outcome, Unreachable) or (
        isinstance(outcome, Refused) and outcome.code in codes
    )
