"""The moments that a restore can return to, below `raftlog/moments/`.

A *moment* is a consistent recovery point of the whole cluster. It has the cluster's metadata, and
a *cut* for each partition: the range of offsets that the partition had.

Two rules keep a moment consistent and restorable:

- Everything that refers to records or removes them, such as committed offsets, is read before the
  end offsets of the records. So it is never ahead of the records.
- A moment is written only when the archive has all of its records, and none of those is deleted
  from the archive before the moment is.

`moment_steps.py` lists the steps of a recording.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.core.archive.backups import Stamp
from raftlog.core.archive.envelope import StoredOffset, pack, unpack
from raftlog.core.metadata.features import MOMENTS_FEATURE
from raftlog.core.metadata.image import MetadataImage
from raftlog.environment import Buffer
from raftlog.errors import ObjectDamaged
from raftlog.ids import LeaderEpoch, Offset, TopicId

MOMENTS: Final = "raftlog/moments/"
VERSION: Final = 1

_KEY: Final = re.compile(re.escape(MOMENTS) + "([0-9]{10})-([0-9]{20})-([0-9]{15})")


class MomentId(NamedTuple):
    """The id of a moment.

    Moments sort by the owner's generation and their number, so a wrong clock can't reorder them.
    """

    generation: int
    number: int
    time_ms: int  # When the recording began, by the archive coordinator's clock.

    @property
    def key(self) -> str:
        return f"{MOMENTS}{self.generation:010d}-{self.number:020d}-{self.time_ms:015d}"


class Cut(Struct, frozen=True, array_like=True, gc=False):
    """One partition at a moment. `end_offset` is exclusive."""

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


class Moment(Struct, frozen=True, kw_only=True):
    """A recovery point. Only a partition that is excluded from the archive may lack a cut."""

    id: MomentId
    metadata_offset: Offset
    state: bytes  # The metadata, in the format of `state.py`.
    cuts: list[Cut]

    def cuts_by_partition(self) -> dict[tuple[TopicId, int], Cut]:
        return {(cut.topic_id, cut.partition): cut for cut in self.cuts}

    def encode(self) -> bytes:
        return pack(self, version=VERSION)

    @classmethod
    def decode(cls, moment_id: MomentId, content: Buffer) -> Moment:
        """Raises ObjectDamaged, NewerFormat."""
        moment = unpack(moment_id.key, content, cls, version=VERSION)
        if moment.id != moment_id:
            raise ObjectDamaged(
                f"{moment_id.key} in the archive is damaged: it has the content of another object"
            )
        return moment


def parse_key(key: str) -> MomentId | None:
    match = _KEY.fullmatch(key)
    return None if match is None else MomentId(*map(int, match.groups()))


def has_moments(image: MetadataImage) -> bool:
    """Return True if all brokers record moments.

    A broker of an earlier release would delete objects that moments need.
    """
    brokers = image.brokers.values()
    return bool(brokers) and all(MOMENTS_FEATURE in broker.features for broker in brokers)


def in_time_order(moments: Sequence[MomentId]) -> list[MomentId]:
    """Return the moments whose time is not before that of an earlier one.

    The time of any other moment is unreliable: it may have been recorded much later than it says.
    """
    found: list[MomentId] = []
    for moment in moments:
        if not found or found[-1].time_ms <= moment.time_ms:
            found.append(moment)
    return found


def moments_up_to(moments: Sequence[MomentId], time_ms: int) -> list[MomentId]:
    """Return the moments at exactly `time_ms`, and those that are known to be earlier."""
    reliable = set(in_time_order(moments))
    return [
        moment
        for moment in moments
        if moment.time_ms == time_ms or (moment.time_ms < time_ms and moment in reliable)
    ]


def moments_before(
    moments: Sequence[MomentId], time_ms: int, *, now_ms: int | None = None
) -> list[MomentId]:
    """Return the oldest moments that no restore to `time_ms` or a later time needs.

    The result never has the newest moment.

    A moment whose time is after `now_ms`, or before that of an earlier moment, was recorded with a
    wrong clock. It is returned once a later moment is old enough.
    """
    past = [moment for moment in moments if now_ms is None or moment.time_ms <= now_ms]
    old = [moment for moment in in_time_order(past) if moment.time_ms <= time_ms]
    return list(moments[: moments.index(old[-1])]) if old else []
