"""The sessions of one member of a share group with the leaders (KIP-932).

A session has one request at a time. When it ends or its connection closes, the broker releases the
member's records.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.grouping import grouped
from raftlog.base.ids import EPOCH_MAX, TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import error_of
from raftlog.clients.records.batch_fetcher.broker_threads import Address, BrokerThreads, Request
from raftlog.clients.records.batch_fetcher.leaders import PASSING_CODES, SLOW_S, Leaders
from raftlog.clients.records.batch_fetcher.single_fetch import ANSWER_BYTES_MAX

from .acquired import RELEASED, RENEWED, UNSTARTED, Acknowledgement
from .share_membership import ShareMembership, SharePlace

type Acknowledgements = Mapping[SharePlace, Sequence[Acknowledgement]]
# The partitions by their leaders. Those without a known leader are under None.
type Plan = Mapping[Address | None, frozenset[SharePlace]]

RENEWALS_PER_LOCK: Final = 3
# The acquire mode in which a broker keeps to the limit exactly. Kafka has it from 4.2 on.
RECORD_LIMIT: Final = 1
FINAL_EPOCH: Final = -1
_UNSTARTED_FIELDS: Final = {"acknowledge_types": [RELEASED], "is_unstarted": True}
SESSION_CODES: Final = frozenset(
    {
        Code.SHARE_SESSION_NOT_FOUND,
        Code.INVALID_SHARE_SESSION_EPOCH,
        Code.SHARE_SESSION_LIMIT_REACHED,
    }
)
DENIED_CODES: Final = frozenset(
    {Code.GROUP_AUTHORIZATION_FAILED, Code.TOPIC_AUTHORIZATION_FAILED, Code.UNSUPPORTED_VERSION}
)


@dataclass(slots=True)
class ShareSession:
    """The state of the share session with one broker."""

    epoch: int = 0  # The epoch of the next request. 0 opens the session.
    places: frozenset[SharePlace] = field(default_factory=frozenset)


class Claim(NamedTuple):
    """A record that the member still works on, with the values of its delivery."""

    offset: int
    delivery_count: int
    log_epoch: int


class Answer(NamedTuple):
    """The answer for each partition, or the `failure` of the request, which ends the session."""

    request: Request
    items: Mapping[SharePlace, Any]
    failure: ClientError | None = None


class ShareSessions:
    """Joins the group, finds the leaders, and sends requests to them. Call `close` at the end."""

    def __init__(
        self,
        session: Session,
        group: str,
        topics: Sequence[str],
        *,
        on_outage: Callable[[], None],
        client_id: str | None = None,
    ) -> None:
        """Raises Unreachable if no bootstrap server accepts a connection.

        The group shows the member with `client_id`, if there is one.
        """
        self._group = group
        self.is_planned_end = False  # If True, `close` tells the brokers that nothing has failed.
        self.may_reclaim = False  # If True, new leaders reserve running jobs for `claim`.
        self._broker_threads = BrokerThreads(session)
        self._second_threads = BrokerThreads(session)  # For `end_fetches`.
        self.wake = self._broker_threads.wake
        self.leaders = Leaders(session, self._broker_threads, topics, on_outage=on_outage)
        self.member = ShareMembership(session, group, topics, client_id, on_assignment=self.wake)
        self.asking: dict[Address, float] = {}  # When each open request was sent.
        self.renewal_s = 1.0  # How often to renew locks. It follows what the brokers report.
        self._sessions: dict[Address, ShareSession] = defaultdict(ShareSession)
        self._assigned: frozenset[SharePlace] = frozenset()
        self._seen: set[SharePlace] = set()  # The partitions that have had a leader.
        self._plan: Plan | None = None  # None after a change.

    def close(self) -> None:
        """End the sessions and leave the group.

        Records that were not acknowledged go to other members.
        """
        try:
            with suppress(ClientError):
                self._await_answers()
                for address, session in self._sessions.items():
                    if session.epoch and address not in self.asking:
                        session.epoch = FINAL_EPOCH
                        fields = {
                            "topics": [],
                            "is_renew_ack": False,
                            "is_planned_end": self.is_planned_end,
                        }
                        self._ask(address, ApiKey.SHARE_ACKNOWLEDGE, fields)
                self._await_answers()
        finally:
            self._broker_threads.close()
            self._second_threads.close()
            self.member.close()

    def _await_answers(self) -> None:
        while not all(map(self.is_slow, self.asking)):
            self.receive(SLOW_S / 10)

    def is_slow(self, address: Address) -> bool:
        """True if the open request to this broker should have been answered by now."""
        return monotonic_s() - self.asking[address] > SLOW_S

    def key(self, place: SharePlace) -> TopicPartition:
        topic_id, number = place
        return TopicPartition(self.leaders.names.get(topic_id, ""), number)

    def plan(self, *, with_unassigned: bool = False) -> Plan:
        """Return where to fetch, and ask for metadata if that is due. Raises ClientError."""
        assigned = self.member.assignment()
        if self._plan is None or assigned is not self._assigned:
            self._assigned = assigned
            others = self._all_places() if with_unassigned and assigned else set()
            by_leader: dict[Address | None, set[SharePlace]] = defaultdict(set)
            for place in assigned | others:
                leader = self.leaders.current.get(self.key(place))
                by_leader[None if leader is None else leader.address].add(place)
            self._plan = {address: frozenset(places) for address, places in by_leader.items()}
        is_slow = any(map(self.is_slow, self.asking))
        self.leaders.refresh(is_searching=None in self._plan, is_slow=is_slow)
        return self._plan

    def _all_places(self) -> set[SharePlace]:
        gone = {"", *self.leaders.missing}
        self._seen = {place for place in self._seen if self.key(place).topic not in gone}
        self._seen |= {
            (leader.topic_id, key.partition) for key, leader in self.leaders.current.items()
        }
        return self._seen

    def fetch(
        self,
        address: Address,
        places: frozenset[SharePlace],
        acknowledgements: Acknowledgements,
        *,
        wait_ms: int,
        count: int,
        is_strict: bool,
    ) -> None:
        """Send a ShareFetch. The first one of a session can't have acknowledgements."""
        session = self._sessions[address]
        sent = session.places if session.epoch else frozenset()
        session.places = places.union(acknowledgements)
        added: Acknowledgements = dict.fromkeys(sorted(places - sent), ())
        forgotten = grouped(sent - session.places)
        fields = {
            "may_reclaim": self.may_reclaim,
            "max_wait": wait_ms,
            "min_bytes": 1,
            "max_bytes": ANSWER_BYTES_MAX,
            "max_records": count,
            "batch_size": count,
            "share_acquire_mode": RECORD_LIMIT if is_strict else 0,
            "topics": by_topic({**added, **acknowledgements}),
            "forgotten_topics_data": [
                {"topic_id": topic_id, "partitions": numbers}
                for topic_id, numbers in forgotten.items()
            ],
        }
        self._ask(address, ApiKey.SHARE_FETCH, fields)

    def end_fetches(self, addresses: Iterable[Address]) -> None:
        """Ask these brokers to answer the open fetch now, and to deliver nothing more.

        Apache Kafka and 0.6.0 refuse the epoch 0 here, which leaves the session as it is.
        """
        fields = {
            "share_session_epoch": 0,
            "topics": [],
            "is_renew_ack": False,
            "is_stopping": True,
        }
        for address in addresses:
            self._second_threads.send(
                Request(address, ApiKey.SHARE_ACKNOWLEDGE, self.member.ids | fields)
            )

    def claim(self, address: Address, claims: Mapping[SharePlace, Sequence[Claim]]) -> None:
        """Send a ShareFetch that asks for no records, but for the locks of running jobs."""
        session = self._sessions[address]
        session.places = session.places.union(claims) if session.epoch else frozenset(claims)
        self._ask(address, ApiKey.SHARE_FETCH, claim_fields(claims))

    def acknowledge(self, address: Address, acknowledgements: Acknowledgements) -> None:
        """Send a ShareAcknowledge, which may also renew locks."""
        kinds = {each.kind for batches in acknowledgements.values() for each in batches}
        fields = {"topics": by_topic(acknowledgements), "is_renew_ack": RENEWED in kinds}
        self._ask(address, ApiKey.SHARE_ACKNOWLEDGE, fields)

    def _ask(self, address: Address, api_key: int, fields: dict[str, Any]) -> None:
        self.asking[address] = monotonic_s()
        epoch = {"share_session_epoch": self._sessions[address].epoch}
        self._broker_threads.send(Request(address, api_key, self.member.ids | epoch | fields))

    def receive(self, wait_s: float) -> Answer | None:
        """Return the next answer, or None after `wait_s`, `wake`, an assignment or new metadata.

        Raises ClientError if an error will not pass.
        """
        if (received := self._broker_threads.receive(wait_s)) is None:
            return None
        request, answer = received
        if request.api_key == ApiKey.METADATA:
            self.leaders.accept(request, answer)
            self._plan = None
            return None

        del self.asking[request.address]
        session = self._sessions[request.address]
        code = 0 if isinstance(answer, Exception) else answer.error_code
        has_failed = code or isinstance(answer, Exception)
        # After a failure, the next request opens a new session.
        session.epoch = 0 if has_failed else session.epoch % EPOCH_MAX + 1
        if code in DENIED_CODES:
            raise Refused(code, f"group {self._group}: {error_of(code, answer.error_message)}")
        if code in SESSION_CODES or not self.leaders.accept(request, error_of(code) or answer):
            self._plan = None
            return Answer(request, {}, error_of(code) or answer)

        if request.api_key == ApiKey.SHARE_FETCH and answer.acquisition_lock_timeout > 0:
            self.renewal_s = answer.acquisition_lock_timeout / 1000 / RENEWALS_PER_LOCK
        items = {
            (topic.topic_id, item.partition_index): item
            for topic in answer.responses
            for item in topic.partitions
        }
        return Answer(request, items)

    def fetch_failed(self, place: SharePlace, item: Any) -> Refused | None:
        """Look for the partition's leader again. Return the error unless it passes by itself."""
        key = self.key(place)
        self.leaders.forget(key)
        self._plan = None
        if item.error_code in PASSING_CODES or item.error_code == Code.FENCED_STATE_EPOCH:
            return None
        problem = error_of(item.error_code, item.error_message)
        return Refused(item.error_code, f"{key.topic}: {problem}")


def claim_fields(claims: Mapping[SharePlace, Sequence[Claim]]) -> dict[str, Any]:
    topics = grouped(
        (
            topic_id,
            {
                "partition_index": number,
                "acknowledgement_batches": [],
                "claims": [each._asdict() for each in claimed],
            },
        )
        for (topic_id, number), claimed in claims.items()
    )
    return {
        **dict.fromkeys(("max_wait", "min_bytes", "max_bytes", "max_records", "batch_size"), 0),
        "may_reclaim": True,
        "topics": [{"topic_id": key, "partitions": each} for key, each in topics.items()],
        "forgotten_topics_data": [],
    }


def by_topic(acknowledgements: Acknowledgements) -> list[dict[str, Any]]:
    topics: dict[Any, list[dict[str, Any]]] = defaultdict(list)
    for (topic_id, number), ranges in acknowledgements.items():
        batches = [
            {"first_offset": first, "last_offset": end - 1, "acknowledge_types": [kind]}
            | (_UNSTARTED_FIELDS if kind == UNSTARTED else failure._asdict())
            for first, end, kind, failure in ranges
        ]
        topics[topic_id].append({"partition_index": number, "acknowledgement_batches": batches})
    return [
        {"topic_id": topic_id, "partitions": partitions} for topic_id, partitions in topics.items()
    ]
