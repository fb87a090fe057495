"""Keeps track of the leaders of some topics, for a reader.

A broker may have stale metadata. So a lower leader epoch than the highest one seen is ignored, and
so is the id of a deleted topic (KIP-320, KIP-516).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import NO_LEADER_EPOCH, NO_UUID, TopicId, TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import RETRIABLE_CODES
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.lookups import addresses_in, metadata_request
from raftlog.clients.connection.session import RETRY_PAUSE_S, Session
from raftlog.clients.connection.wire import error_of

from .broker_threads import Address, BrokerThreads, Request

# If a leader has not answered for this long, another broker may have taken over.
SLOW_S: Final = 2.0
SEARCH_PAUSE_S_MAX: Final = 1.0  # Between requests for metadata while a leader is missing.
METADATA_AGE_S_MAX: Final = 30.0
# A broker that starts or stops may refuse a login, or not know a topic. Such an error is raised
# only after it has lasted this long.
DOUBT_S: Final = 3.0
FORMER_IDS_MAX: Final = 1000
MISSING_CODES: Final = frozenset(
    {Code.UNKNOWN_TOPIC_OR_PARTITION, Code.UNKNOWN_TOPIC_ID, Code.INCONSISTENT_TOPIC_ID}
)
# The errors that may pass after a refresh of the metadata.
PASSING_CODES: Final = (
    RETRIABLE_CODES | MISSING_CODES | {Code.REPLICA_NOT_AVAILABLE, Code.REQUEST_TIMED_OUT}
)

type Subject = tuple[Address, int] | str  # A broker and an API, or a topic.


class Leader(NamedTuple):
    """The leader of a partition.

    Clusters before Kafka 2.8 have no topic ids. Their leader epochs are not used, because the
    epochs start again when a topic is created again.
    """

    address: Address
    epoch: int
    topic_id: TopicId
    node_id: int

    def __str__(self) -> str:
        host, port = self.address
        return f"broker {self.node_id} ({host}:{port})"


class Leaders:
    """The known leaders. It asks the brokers for metadata in turn, over the reader's connections.

    The reader must pass each response and each failure to `accept`.
    """

    def __init__(
        self,
        session: Session,
        broker_threads: BrokerThreads,
        topics: Collection[str],
        *,
        on_outage: Callable[[], None],
    ) -> None:
        """Raises Unreachable if no bootstrap server accepts a connection."""
        self.current: dict[TopicPartition, Leader] = {}
        self.names: dict[TopicId, str] = {}
        self.missing: set[str] = set()  # The topics that the last metadata did not have.
        self._servers = session.addresses
        self._shared = session.known
        servers = session.known.best_first(
            [*broker_threads.addresses, *self._servers, *session.known.addresses]
        )
        if not broker_threads.addresses and servers[0] in self._servers:
            servers.insert(0, session.reach())
        self._known = deque(dict.fromkeys(servers))
        self._broker_threads = broker_threads
        self._topics = topics
        self._on_outage = on_outage
        self._ids: dict[str, TopicId] = {}
        self._former_ids: deque[TopicId] = deque(maxlen=FORMER_IDS_MAX)
        # The highest leader epoch that was seen, by topic and partition.
        self._epochs: dict[str, dict[int, int]] = {}
        self._describing: set[Address] = set()  # The brokers with an open Metadata request.
        self._described_s = -METADATA_AGE_S_MAX
        self._pause_s = RETRY_PAUSE_S
        self._failed: set[Address] = set()  # The brokers whose last request has failed.
        # The times of the first and the latest error, for each subject that keeps failing.
        self._error_times: dict[Subject, tuple[float, float]] = {}

    def refresh(
        self, *, is_searching: bool, is_slow: bool, age_s_max: float = METADATA_AGE_S_MAX
    ) -> None:
        """Ask for metadata if it is due.

        It is due sooner if a leader is unknown (`is_searching`) or does not answer (`is_slow`).
        """
        now_s = monotonic_s()
        if now_s - self._described_s > SLOW_S:  # The last search has ended.
            self._pause_s = RETRY_PAUSE_S
        if is_searching:
            interval_s = self._pause_s
        elif is_slow:
            interval_s = SLOW_S / 2
        else:
            interval_s = age_s_max
        if now_s - self._described_s < interval_s:
            return

        address = next(
            (address for address in self._known if address not in self._describing), None
        )
        if address is not None:
            self._known.remove(address)
            self._known.append(address)
            self._describing.add(address)
            self._described_s = now_s
            self._pause_s = min(self._pause_s * 1.2, SEARCH_PAUSE_S_MAX)
            self._broker_threads.send(
                Request(address, ApiKey.METADATA, metadata_request(self._topics))
            )

    def forget(self, key: TopicPartition) -> None:
        """Note that a broker has refused to act as the leader of a partition."""
        self.current.pop(key, None)

    def forget_epoch(self, key: TopicPartition) -> None:
        """Accept the next leader of a partition, even if its epoch is lower than an earlier one."""
        self._epochs.get(key.topic, {}).pop(key.partition, None)

    def accept(self, request: Request, answer: Any) -> bool:
        """Learn from a response or a failure, and return True if the caller should process it.

        False means metadata or a failure, after which leaders may have changed. Raises ClientError
        if an error has lasted for DOUBT_S.
        """
        address = request.address
        if request.api_key == ApiKey.METADATA:
            self._describing.discard(address)
        if isinstance(answer, Exception):
            self._fail(request, answer)
            return False
        self._failed.discard(address)
        self._error_times.pop((address, request.api_key), None)
        if request.api_key == ApiKey.METADATA:
            self._learn(answer)
        return request.api_key != ApiKey.METADATA

    def _fail(self, request: Request, error: Exception) -> None:
        address = request.address
        if not isinstance(error, ClientError):
            raise error
        if isinstance(error, Unreachable) or (
            isinstance(error, Refused) and error.code in PASSING_CODES
        ):
            self._error_times.pop((address, request.api_key), None)
        elif request.api_key != ApiKey.METADATA or self._failed.issuperset(self._known):
            # Any broker can give the metadata, so its errors count only if all brokers have failed.
            self._raise_if_lasting((address, request.api_key), error)

        self.current = {
            key: leader for key, leader in self.current.items() if leader.address != address
        }
        if address not in self._failed:
            self._failed.add(address)
            if self._failed.issuperset(self._known):
                self._on_outage()

    def _raise_if_lasting(self, subject: Subject, error: ClientError) -> None:
        """Note an error, and raise it if the subject has been failing for DOUBT_S."""
        now_s = monotonic_s()
        first_s, last_s = self._error_times.get(subject, (now_s, now_s))
        if now_s - last_s >= 2 * METADATA_AGE_S_MAX:  # The last error is too old to count.
            first_s = now_s
        self._error_times[subject] = first_s, now_s
        if now_s - first_s >= DOUBT_S:
            raise error

    def _learn(self, metadata: Any) -> None:
        self._shared.learn(metadata)
        addresses = addresses_in(metadata)
        wanted = dict.fromkeys([*addresses.values(), *self._servers])
        self._known = deque(
            dict.fromkeys([*(address for address in self._known if address in wanted), *wanted])
        )
        self.missing = {
            topic.name for topic in metadata.topics if topic.error_code in MISSING_CODES
        }
        for topic in metadata.topics:
            if topic.error_code and topic.error_code not in PASSING_CODES:
                error = Refused(topic.error_code, f"{topic.name}: {error_of(topic.error_code)}")
                self._raise_if_lasting(topic.name, error)
                continue
            self._error_times.pop(topic.name, None)
            if not topic.error_code and topic.topic_id not in self._former_ids:
                self._learn_topic(topic, addresses)

    def _learn_topic(self, topic: Any, addresses: dict[int, Address]) -> None:
        name = topic.name
        topic_id = topic.topic_id
        former = self._ids.get(name)
        if topic_id != NO_UUID and former != topic_id:
            if former is not None:  # The topic was deleted and created again.
                self._former_ids.append(former)
                del self.names[former]
                self.current = {
                    key: leader for key, leader in self.current.items() if key.topic != name
                }
            self._ids[name] = topic_id
            self.names[topic_id] = name
            self._epochs[name] = {}

        epochs = {} if topic_id == NO_UUID else self._epochs[name]
        for partition in topic.partitions:
            key = TopicPartition(name, partition.partition_index)
            epoch = NO_LEADER_EPOCH if topic_id == NO_UUID else partition.leader_epoch
            if epoch == NO_LEADER_EPOCH or epoch >= epochs.get(key.partition, epoch):
                epochs[key.partition] = max(epoch, epochs.get(key.partition, epoch))
                if partition.leader_id in addresses:
                    self.current[key] = Leader(
                        addresses[partition.leader_id], epoch, topic_id, partition.leader_id
                    )
                else:
                    self.forget(key)
