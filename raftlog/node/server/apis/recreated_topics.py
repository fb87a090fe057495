"""Sends a consumer that checks neither topic ids nor leader epochs to the start of a new topic.

Such a consumer, aiokafka for example, does not notice that its topic was created again. Without a
group, it would continue at its old offset. So its connection remembers where it stood in each
partition. A first fetch of the new topic from that place gets OFFSET_OUT_OF_RANGE.

The consumer then asks where to continue. The answer is the start, also if it asks for the end, as
for a group (see node/core/coordinators/groups/new_partitions.py).

This works only if the same broker leads the new partition, and the connection has stayed open.
A consumer that has asked for the new topic's offsets, or has long left the partition, has an
offset of its own choice, which is never refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_LEADER_EPOCH, Offset, TopicId, TopicName
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.partitions.read_types import Fetched
from raftlog.node.core.metadata.image import MetadataImage

PARTITIONS_MAX: Final = 200  # For each connection, so that it needs little memory.
POSITION_S_MAX: Final = 300  # Kafka's max.poll.interval.ms: a consumer is never busy for longer.
OUT_OF_RANGE: Final[Offset] = -1

type _Key = tuple[TopicName | TopicId, int]


class _Position(NamedTuple):
    """The consumer's next fetch of this topic is for an offset from `first` to `last`."""

    topic_id: TopicId
    first: Offset
    last: Offset
    noted_s: float


class ReadPositions:
    """Where the consumer of one connection stands in the partitions that it fetches by name."""

    __slots__ = ("_positions", "_restarting")

    def __init__(self) -> None:
        self._positions: dict[_Key, _Position] = {}
        self._restarting: set[_Key] = set()

    def checked(self, targets: Sequence[FetchTarget], image: MetadataImage) -> list[FetchTarget]:
        """Return the targets, with an invalid offset in each one that is from a deleted topic."""
        return [
            target._replace(fetch_offset=OUT_OF_RANGE) if self.is_stale(target, image) else target
            for target in targets
        ]

    def is_stale(self, target: FetchTarget, image: MetadataImage) -> bool:
        """True if the fetch offset is the consumer's place in a deleted topic of this name."""
        position = self._positions.get((target.topic, target.partition))
        if position is None or _id_of(target, image) in (position.topic_id, None):
            return False
        if _now_s() - position.noted_s > POSITION_S_MAX:
            return False
        return max(1, position.first) <= target.fetch_offset <= position.last

    def note(self, items: Iterable[tuple[FetchTarget, Fetched]], image: MetadataImage) -> None:
        """Remember what a response tells the consumer."""
        for target, fetched in items:
            if target.leader_epoch != NO_LEADER_EPOCH:
                continue
            key = (target.topic, target.partition)
            if not fetched.error_code:
                self._note_position(key, target, fetched, image)
            elif key in self._positions and _is_sent_back(target, fetched):
                del self._positions[key]
                self._restarting.add(key)

    def _note_position(
        self, key: _Key, target: FetchTarget, fetched: Fetched, image: MetadataImage
    ) -> None:
        self._restarting.discard(key)
        topic_id = _id_of(target, image)
        has_room = len(self._positions) + len(self._restarting) < PARTITIONS_MAX
        if topic_id is not None and (has_room or key in self._positions):
            self._positions[key] = _Position(
                topic_id, target.fetch_offset, fetched.high_watermark, _now_s()
            )

    def note_lookup(self, topic: TopicName, partition: int, image: MetadataImage) -> None:
        """Forget the place in a deleted topic, because the consumer asks for the new one's."""
        position = self._positions.get((topic, partition))
        if position is not None and image.topic_by_id(position.topic_id) is None:
            del self._positions[topic, partition]

    def is_restarting(self, topic: TopicName, partition: int) -> bool:
        """True if the consumer has lost its offset in this way, and has not fetched since."""
        return (topic, partition) in self._restarting


def _is_sent_back(target: FetchTarget, fetched: Fetched) -> bool:
    is_refused = fetched.error_code == ErrorCode.offset_out_of_range
    return is_refused and target.fetch_offset == OUT_OF_RANGE


def _id_of(target: FetchTarget, image: MetadataImage) -> TopicId | None:
    topic = image.topics.get(str(target.topic))
    return None if topic is None else topic.topic_id


def _now_s() -> float:
    return asyncio.get_running_loop().time()
