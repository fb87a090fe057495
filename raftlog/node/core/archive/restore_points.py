"""The restore points of an archive, below `raftlog/moments/`.

A *restore point* is a consistent state of the whole cluster. It has the cluster's metadata, and
a *cut* for each partition: the range of offsets that the partition had.

Two rules keep a restore point consistent and restorable:

- Everything that refers to records or removes them, such as committed offsets, is read before the
  end offsets of the records. So it is never ahead of the records.
- A restore point is written only when the archive has all of its records, and none of those is
  deleted from the archive before the restore point is.

Stored keys, messages and JSON fields call a restore point `moment`, and so do the Python fields
that hold them.

`restore_point_steps.py` lists the steps of a recording.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.environment import Buffer
from raftlog.base.errors import ObjectDamaged
from raftlog.base.ids import LeaderEpoch, Offset, TopicId
from raftlog.node.core.archive.backups import Stamp
from raftlog.node.core.archive.envelope import StoredOffset, pack, unpack
from raftlog.node.core.metadata.features import RESTORE_POINTS_FEATURE
from raftlog.node.core.metadata.image import MetadataImage

RESTORE_POINTS: Final = "raftlog/moments/"
VERSION: Final = 1

_KEY: Final = re.compile(re.escape(RESTORE_POINTS) + "([0-9]{10})-([0-9]{20})-([0-9]{15})")


class RestorePointId(NamedTuple):
    """The id of a restore point.

    Restore points sort by the owner's generation and their number, so a wrong clock can't reorder
    them.
    """

    generation: int
    number: int
    time_ms: int  # When the recording began, by the archive coordinator's clock.

    @property
    def key(self) -> str:
        return f"{RESTORE_POINTS}{self.generation:010d}-{self.number:020d}-{self.time_ms:015d}"


class Cut(Struct, frozen=True, array_like=True, gc=False):
    """One partition at a restore point. `end_offset` is exclusive."""

    topic_id: TopicId
    partition: int
    start_offset: StoredOffset
    end_offset: StoredOffset
    epochs: tuple[tuple[LeaderEpoch, Offset], ...]  # Each leader epoch with its first offset.
    head: Stamp | None  # The newest head of its backup, if it has one.
    is_copied: bool  # That head has its records, and no later record has compacted them.
    is_tiered: bool  # Remote segments have the records that the backup lacks.

    @property
    def is_archived(self) -> bool:
        """False for a partition that is excluded from the archive."""
        return self.is_copied or self.is_tiered


class RestorePoint(Struct, frozen=True, kw_only=True):
    """A recovery point. Only a partition that is excluded from the archive may lack a cut."""

    id: RestorePointId
    metadata_offset: Offset
    state: bytes  # The metadata, in the format of `state.py`.
    cuts: list[Cut]

    def cuts_by_partition(self) -> dict[tuple[TopicId, int], Cut]:
        return {(cut.topic_id, cut.partition): cut for cut in self.cuts}

    def encode(self) -> bytes:
        return pack(self, version=VERSION)

    @classmethod
    def decode(cls, restore_point_id: RestorePointId, content: Buffer) -> RestorePoint:
        """Raises ObjectDamaged, NewerFormat."""
        restore_point = unpack(restore_point_id.key, content, cls, version=VERSION)
        if restore_point.id != restore_point_id:
            raise ObjectDamaged(
                f"{restore_point_id.key} in the archive is damaged: "
                "it has the content of another object"
            )
        return restore_point


def parse_key(key: str) -> RestorePointId | None:
    match = _KEY.fullmatch(key)
    return None if match is None else RestorePointId(*map(int, match.groups()))


def has_restore_points(image: MetadataImage) -> bool:
    """Return True if all brokers record restore points.

    A broker of an earlier release would delete objects that restore points need.
    """
    brokers = image.brokers.values()
    return bool(brokers) and all(RESTORE_POINTS_FEATURE in broker.features for broker in brokers)


def in_time_order(restore_points: Sequence[RestorePointId]) -> list[RestorePointId]:
    """Return the restore points whose time is not before that of an earlier one.

    The time of any other restore point is unreliable: it may have been recorded much later than it
    says.
    """
    found: list[RestorePointId] = []
    for restore_point in restore_points:
        if not found or found[-1].time_ms <= restore_point.time_ms:
            found.append(restore_point)
    return found


def restore_points_up_to(
    restore_points: Sequence[RestorePointId], time_ms: int
) -> list[RestorePointId]:
    """Return the restore points at exactly `time_ms`, and those that are known to be earlier."""
    reliable = set(in_time_order(restore_points))
    return [
        restore_point
        for restore_point in restore_points
        if restore_point.time_ms == time_ms
        or (restore_point.time_ms < time_ms and restore_point in reliable)
    ]


def restore_points_before(
    restore_points: Sequence[RestorePointId], time_ms: int, *, now_ms: int | None = None
) -> list[RestorePointId]:
    """Return the oldest restore points that no restore to `time_ms` or a later time needs.

    The result never has the newest restore point.

    A restore point whose time is after `now_ms`, or before that of an earlier restore point, was
    recorded with a wrong clock. It is returned once a later restore point is old enough.
    """
    past = [
        restore_point
        for restore_point in restore_points
        if now_ms is None or restore_point.time_ms <= now_ms
    ]
    old = [
        restore_point for restore_point in in_time_order(past) if restore_point.time_ms <= time_ms
    ]
    return list(restore_points[: restore_points.index(old[-1])]) if old else []
