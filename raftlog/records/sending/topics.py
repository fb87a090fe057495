"""What a writer knows of a topic, and which records the topic would refuse."""

from __future__ import annotations

from typing import Final, NamedTuple

from raftlog.admin.queries.partitions import Choice, choose_partitions
from raftlog.client.brokers import Brokers
from raftlog.client.errors import Refused
from raftlog.client.session import Session
from raftlog.client.topic_changes import TopicChanges
from raftlog.codes import Code
from raftlog.records.delivery_problems import SIZE_MAX
from raftlog.records.sending.file_check import Limits, is_larger, limits_in
from raftlog.records.sending.producers import fitted_batch_bytes
from raftlog.records.text.lines import Record
from raftlog.system.clocks import monotonic_s

LAYOUT_KEPT_S: Final = 1.0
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


class Topics:
    """Asks the cluster about topics, and keeps their limits."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._known: dict[str, Topic] = {}

    def ask(self, name: str) -> Topic:
        """Return a topic with its current layout. Raises NotFound, ClientError."""
        brokers = self._brokers
        now_s = monotonic_s()
        metadata = brokers.retry(lambda: brokers.metadata([name]))
        choose_partitions(metadata, [Choice(name, None)])
        (found,) = metadata.topics
        epochs = {each.partition_index: each.leader_epoch for each in found.partitions}
        layout = Layout(found.topic_id, epochs)
        session = brokers.live_session()

        known = self._known.get(name)
        since_s = max(now_s - LIMITS_KEPT_S, TopicChanges.latest_s)
        if known is not None and known.layout == layout and known.limits_read_s >= since_s:
            return known._replace(session=session)
        if len(self._known) >= TOPICS_MAX:
            self._known.clear()
        topic = self._known[name] = Topic(name, session, layout, limits_in(brokers, found), now_s)
        return topic

    def forget_limits(self, name: str) -> None:
        self._known.pop(name, None)
