"""Keeps track of the leaders of some topics, for a reader.

Metadata that is older than what it knows is ignored (KIP-320, KIP-516).
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple, TypeAlias

from raftlog.client.brokers import RETRIABLE_CODES
from raftlog.client.errors import ClientError, Refused, Unreachable
from raftlog.client.lookups import addresses_in, metadata_request
from raftlog.client.session import RETRY_PAUSE_S, Session
from raftlog.client.wire import error_of
from raftlog.codes import ApiKey, Code
from raftlog.ids import NO_LEADER_EPOCH, NO_UUID, TopicId, TopicPartition

from .broker_threads import Address, BrokerThreads, Request

# If a leader has not answered for this long, another broker may have taken over.
SLOW_S: Final = 2.0
SEARCH_PAUSE_S_MAX: Final = 1.0  # Between requests for metadata while a leader is missing.
METADATA_AGE_S_MAX: Final = 30.0
# A broker that starts or stops may refuse a login, or not know a topic. Such an error counts when
# it has lasted this long.
DOUBT_S: Final = 3.0
FORMER_IDS_MAX: Final = 1000
MISSING_CODES: Final = frozenset(
    {Code.UNKNOWN_TOPIC_OR_PARTITION, Code.UNKNOWN_TOPIC_ID, Code.INCONSISTENT_TOPIC_ID}
)
# The leader may be another one.
PASSING_CODES: Final = (
    RETRIABLE_CODES | MISSING_CODES | {Code.REPLICA_NOT_AVAILABLE, Code.REQUEST_TIMED_OUT}
)

Subject: TypeAlias = tuple[Address, int] | str  # A broker and an API, or a topic.


class Leader(NamedTuple):
    """Clusters before Kafka 2.8 have no topic ids.

    Their epochs are not used, because they begin again when a topic is created again.
    """

    address: Address
    epoch: int
    topic_id: TopicId
    node_id: int

    def __str__(self) -> str:
        host, port = self.address
        return f"broker {self.node_id} ({host}:{port})"


class Leaders:
    """Asks the brokers for metadata in turn, over the reader's links.

    The reader passes all that it receives to `accept`.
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
        self._servers: list[Address] = [(server.host, server.port) for server in session.servers]
        self._known = deque(dict.fromkeys([session.reach(), *self._servers]))
        self._broker_threads = broker_threads
        self._topics = topics
        self._on_outage = on_outage
        self._ids: dict[str, TopicId] = {}
        self._former_ids: deque[TopicId] = deque(maxlen=FORMER_IDS_MAX)
        # The highest that was seen, by topic and partition.
        self._epochs: dict[str, dict[int, int]] = {}
        self._describing: set[Address] = set()  # The brokers with an open Metadata request.
        self._described_s = -METADATA_AGE_S_MAX
        self._pause_s = RETRY_PAUSE_S
        self._failed: set[Address] = set()
        # When each had its error first and last.
        self._doubts: dict[Subject, tuple[float, float]] = {}

    def refresh(self, *, is_searching: bool, is_slow: bool) -> None:
        """Ask for metadata if it is due.

        That is sooner if the reader misses a leader, or if a leader does not answer.
        """
        now_s = time.monotonic()
        if now_s - self._described_s > SLOW_S:  # The last search has ended.
            self._pause_s = RETRY_PAUSE_S
        if now_s - self._described_s < (
            self._pause_s if is_searching else SLOW_S / 2 if is_slow else METADATA_AGE_S_MAX
        ):
            return
        address = next(
            (address for address in self._known if address not in self._describing), None
        )
        if address is not None:
            self._known.remove(address)
            self._known.append(address)
            self._describing.add(address)
            self._described_s, self._pause_s = now_s, min(self._pause_s * 1.2, SEARCH_PAUSE_S_MAX)
            self._broker_threads.send(
                Request(address, ApiKey.METADATA, metadata_request(self._topics))
            )

    def forget(self, key: TopicPartition) -> None:
        """Note that a broker has refused to act as the leader of a partition."""
        self.current.pop(key, None)

    def accept(self, request: Request, answer: Any) -> bool:
        """Return False if this was metadata or a failure, so that leaders may have changed.

        Raises ClientError if an error lasts.
        """
        address = request.address
        if request.api_key == ApiKey.METADATA:
            self._describing.discard(address)
        if isinstance(answer, Exception):
            self._fail(request, answer)
            return False
        self._failed.discard(address)
        self._doubts.pop((address, request.api_key), None)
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
            self._doubts.pop((address, request.api_key), None)
        elif request.api_key != ApiKey.METADATA or self._failed.issuperset(self._known):
            # Any other broker can give the metadata.
            self._doubt((address, request.api_key), error)
        self.current = {
            key: leader for key, leader in self.current.items() if leader.address != address
        }
        if address not in self._failed:
            self._failed.add(address)
            if self._failed.issuperset(self._known):
                self._on_outage()

    def _doubt(self, subject: Subject, error: ClientError) -> None:
        now_s = time.monotonic()
        first_s, last_s = self._doubts.get(subject, (now_s, now_s))
        self._doubts[subject] = (
            first_s if now_s - last_s < 2 * METADATA_AGE_S_MAX else now_s,
            now_s,
        )
        if now_s - self._doubts[subject][0] >= DOUBT_S:
            raise error

    def _learn(self, metadata: Any) -> None:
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
                self._doubt(
                    topic.name,
                    Refused(topic.error_code, f"{topic.name}: {error_of(topic.error_code)}"),
                )
                continue
            self._doubts.pop(topic.name, None)
            if not topic.error_code and topic.topic_id not in self._former_ids:
                self._learn_topic(topic, addresses)

    def _learn_topic(self, topic: Any, addresses: dict[int, Address]) -> None:
        name = topic.name
        topic_id = topic.topic_id
        if topic_id != NO_UUID and (former := self._ids.get(name)) != topic_id:
            if former is not None:  # The topic was deleted and created again.
                self._former_ids.append(former)
                del self.names[former]
                self.current = {
                    key: leader for key, leader in self.current.items() if key.topic != name
                }
            self._ids[name], self.names[topic_id], self._epochs[name] = topic_id, name, {}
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
