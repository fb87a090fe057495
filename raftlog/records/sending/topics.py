"""What a writer knows of a topic, and which records the topic would refuse."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.admin.queries.partitions import Choice, choose_partitions
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, Refused
from raftlog.client.session import Session
from raftlog.client.topic_changes import TopicChanges
from raftlog.client.wire import WireClient
from raftlog.codes import Code
from raftlog.records.delivery_problems import SIZE_MAX
from raftlog.records.sending.file_check import Limits, is_larger, limits_in
from raftlog.records.sending.producers import fitted_batch_bytes
from raftlog.records.text.lines import ANY_PARTITION, Record
from raftlog.system.clocks import monotonic_s

LAYOUT_KEPT_S: Final = 300.0  # Kafka's metadata.max.age.ms.
CONNECTION_TRUSTED_S: Final = 0.1  # No cluster is replaced in less time.
# Settings rarely change, and a refusal makes a call read them again.
LIMITS_KEPT_S: Final = 60.0
TOPICS_MAX: Final = 10_000


class Layout(NamedTuple):
    """A value that changes with a topic's id, partitions and leaders."""

    topic_id: object
    leader_epochs: dict[int, int]  # By partition.


class Topic(NamedTuple):
    name: str
    session: Session  # It names a broker that has answered.
    layout: Layout
    limits: Limits
    limits_read_s: float

    @property
    def batch_bytes_max(self) -> int:
        return fitted_batch_bytes(self.limits.size_bytes_max)

    def needs_current_layout(self, records: Sequence[Record]) -> bool:
        """True if an outdated number of partitions could do harm that no retry repairs.

        A broker accepts a key in the wrong partition. And if a recreated topic has fewer
        partitions, it refuses only a part of a list, which would then be out of order.
        """
        may_be_split = len(records) > 1 and self.limits.partition_count > 1
        for record in records:
            if record.partition == ANY_PARTITION and (may_be_split or record.key is not None):
                return True
        return False

    def refusal(self, record: Record, *, is_compressed: bool) -> Refused | None:
        """Return an error if the topic is certain to refuse the record."""
        limits = self.limits
        if record.partition >= limits.partition_count:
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
    connected_s: float  # When the connection was last seen open.


class Topics:
    """Asks the cluster about topics, and keeps the answers."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._known: dict[str, _Known] = {}

    def kept(self, name: str, now_s: float, *, age_s_max: float = LAYOUT_KEPT_S) -> Topic | None:
        """Return the last answer, unless there is a reason to doubt it. This never waits."""
        known = self._known.get(name)
        if known is None or known.asked_s < max(now_s - age_s_max, TopicChanges.latest_s):
            return None
        if now_s - known.connected_s > CONNECTION_TRUSTED_S:
            # After a disconnect, the cluster may be down, or another one may have its address.
            if known.connection is None or not known.connection.is_ready():
                return None
            known.connected_s = now_s
        return known.topic

    def ask(self, name: str) -> Topic:
        """Return a topic with its current layout. Raises NotFound, ClientError."""
        now_s = monotonic_s()
        try:
            topic = self._describe(name, now_s)
        except ClientError:
            self.forget_limits(name)
            raise
        if len(self._known) >= TOPICS_MAX:
            self._known.clear()
        self._known[name] = _Known(topic, now_s, self._brokers.metadata_client, now_s)
        return topic

    def _describe(self, name: str, now_s: float) -> Topic:
        brokers = self._brokers
        metadata = brokers.retry(lambda: brokers.metadata([name]))
        (found,) = metadata.topics
        epochs = {each.partition_index: each.leader_epoch for each in found.partitions}
        layout = Layout(found.topic_id, epochs)

        known = self._known.get(name)
        if known is not None and known.connection is brokers.metadata_client:
            since_s = max(now_s - LIMITS_KEPT_S, TopicChanges.latest_s)
            if known.topic.layout == layout and known.topic.limits_read_s >= since_s:
                return known.topic
        choose_partitions(metadata, [Choice(name, None)])
        return Topic(name, brokers.live_session(), layout, limits_in(brokers, found), now_s)

    def forget_limits(self, name: str) -> None:
        self._known.pop(name, None)
