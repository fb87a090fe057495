"""What a writer knows of a topic, and which records the topic would refuse."""

from __future__ import annotations

import math
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple
from uuid import UUID

from raftlog.base.codes import Code
from raftlog.base.ids import NO_UUID
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.partitions import Choice, choose_partitions, no_such_topic
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.known_brokers import Address
from raftlog.clients.connection.lookups import addresses_in
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.topic_changes import TopicChanges
from raftlog.clients.connection.wire import WireClient
from raftlog.clients.records.delivery_problems import SIZE_MAX
from raftlog.clients.records.librdkafka_producer.file_check import Limits, is_larger, limits_in
from raftlog.clients.records.librdkafka_producer.producers import fitted_batch_bytes
from raftlog.clients.records.text.record_types import Record

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

UNUSED_S_MAX: Final = 300.0  # A topic is forgotten after this long without a call.
# A longer rest between two refreshes means that the process was frozen, as by AWS Lambda.
REST_S_MAX: Final = 5.0
# Settings rarely change, and a refusal makes a call read them again.
LIMITS_KEPT_S: Final = 60.0
TOPICS_MAX: Final = 10_000


class Layout(NamedTuple):
    """A value that changes with a topic's id, partitions and leaders."""

    topic_id: UUID
    leader_epochs: dict[int, int]  # By partition.


class Topic(NamedTuple):
    name: str
    session: Session  # It names a broker that has answered.
    layout: Layout
    limits: Limits
    limits_read_s: float
    leaders: dict[int, Address]  # It lacks the partitions that are offline.
    online: tuple[int, ...]  # The keys of `leaders`.
    batch_bytes_max: int

    def any_partition(self, seed: int) -> int:
        """Return a partition that has a leader, if there is one."""
        choices = self.online or range(self.limits.partition_count)
        # Without the hash, a program that writes each second might always get the same one.
        return choices[zlib.crc32(b"%d" % seed) % len(choices)]

    def continues(self, earlier: Topic) -> bool:
        """False if the topic was deleted and created again, as far as the metadata shows that."""
        if self is earlier:
            return True
        if NO_UUID in (self.layout.topic_id, earlier.layout.topic_id):  # Kafka before 2.8.
            return self.limits.partition_count >= earlier.limits.partition_count
        return self.layout.topic_id == earlier.layout.topic_id

    def refusal(self, record: Record, *, is_compressed: bool) -> Refused | None:
        """Return an error if the topic is certain to refuse the record."""
        limits = self.limits
        if record.partition >= limits.partition_count and not record.is_copy:
            return Refused(
                Code.UNKNOWN_TOPIC_OR_PARTITION,
                f"no such partition in {self.name!r}: it has 0 to {limits.partition_count - 1}",
            )
        if limits.is_compacted and record.key is None:
            return Refused(
                Code.INVALID_RECORD, f"topic {self.name} is compacted, so each record needs a key"
            )
        has_limit = not is_compressed and limits.size_bytes_max > 0
        if has_limit and is_larger(record, limits.size_bytes_max):
            return Refused(
                Code.MESSAGE_TOO_LARGE,
                f"the record is larger than {SIZE_MAX}={limits.size_bytes_max} "
                f"of topic {self.name}",
            )
        return None


@dataclass
class _Known:
    topic: Topic
    asked_s: float
    connection: WireClient | None
    used_s: float


class Topics:
    """Asks the cluster about topics, and keeps the answers."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._known: dict[str, _Known] = {}
        self._rest_began_s = math.inf
        self._thawed_s = -math.inf

    @contextmanager
    def resting(self) -> Iterator[None]:
        """Mark the wait between two refreshes. Its length shows whether the process was frozen."""
        self._rest_began_s = monotonic_s()
        try:
            yield
        finally:
            self._check_rest(monotonic_s())
            self._rest_began_s = math.inf

    def _check_rest(self, now_s: float) -> None:
        if now_s - self._rest_began_s > REST_S_MAX:
            self._thawed_s = now_s
            self._rest_began_s = math.inf

    def kept(self, name: str) -> Topic | None:
        """Return the last answer, unless this process has changed a topic or was frozen since."""
        known = self._known.get(name)
        now_s = monotonic_s()
        self._check_rest(now_s)
        if known is None or known.asked_s < TopicChanges.latest_s or known.asked_s < self._thawed_s:
            return None
        if now_s - known.used_s > UNUSED_S_MAX:
            return None
        known.used_s = now_s
        return known.topic

    def in_use(self) -> list[str]:
        """Return the topics that `kept` may return, and that therefore need `refresh`."""
        since_s = monotonic_s() - UNUSED_S_MAX
        return [name for name, known in self._known.copy().items() if known.used_s >= since_s]

    def ask(self, name: str) -> Topic:
        """Return a topic with its current layout. Raises NotFound, ClientError."""
        outcome = self._brokers.retry(lambda: self.refresh([name]))[name]
        if isinstance(outcome, ClientError):
            raise outcome
        if known := self._known.get(name):
            known.used_s = monotonic_s()
        return outcome

    def refresh(self, names: Collection[str]) -> dict[str, Topic | ClientError]:
        """Return each topic, or why it can't be written. Raises ClientError."""
        now_s = monotonic_s()
        metadata = self._brokers.metadata(names)
        outcomes: dict[str, Topic | ClientError] = {}
        for found in metadata.topics:
            try:
                topic = outcomes[found.name] = self._describe(metadata, found, now_s)
                self._keep(topic, now_s)
            except Refused as error:
                outcomes[found.name] = error
                self._known.pop(found.name, None)
        return outcomes

    def _keep(self, topic: Topic, asked_s: float) -> None:
        if len(self._known) >= TOPICS_MAX:
            self._known.clear()
        known = self._known.get(topic.name)
        if known is None or known.asked_s <= asked_s:
            used_s = asked_s if known is None else known.used_s
            self._known[topic.name] = _Known(topic, asked_s, self._brokers.metadata_client, used_s)

    def _describe(self, metadata: Fields, found: Fields, now_s: float) -> Topic:
        brokers = self._brokers
        if not found.partitions:
            choose_partitions(metadata, [Choice(found.name, None)])  # It raises the exact error.
            raise no_such_topic(found.name)
        epochs = {each.partition_index: each.leader_epoch for each in found.partitions}
        layout = Layout(found.topic_id, epochs)
        addresses = addresses_in(metadata)
        leaders = {
            each.partition_index: addresses[each.leader_id]
            for each in found.partitions
            if each.leader_id in addresses
        }

        known = self._known.get(found.name)
        if known is not None and known.connection is brokers.metadata_client:
            since_s = max(now_s - LIMITS_KEPT_S, TopicChanges.latest_s)
            is_same = known.topic.layout == layout and known.topic.leaders == leaders
            if is_same and known.topic.limits_read_s >= since_s:
                return known.topic
        session = brokers.live_session()
        limits = limits_in(brokers, found)
        batch_bytes_max = fitted_batch_bytes(limits.size_bytes_max)
        return Topic(
            found.name, session, layout, limits, now_s, leaders, tuple(leaders), batch_bytes_max
        )

    def forget_limits(self, name: str) -> None:
        """Let the next request read the topic's settings again."""
        if known := self._known.get(name):
            known.connection = None
