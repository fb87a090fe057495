"""The moments that a restore can return to, below `raftlog/moments/`.

A moment has the cluster's metadata, and one cut for each partition. Whatever refers to records or
removes them was read before the ends of the records, so it is never ahead of them. A moment is
written only when the archive has all of its records, and none of them leaves the archive before the
moment does. `broker/archive/recorder.py` has the steps.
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
    """Names a moment.

    The owner's generation and the number order the moments, so a wrong clock can't.
    """

    generation: int
    number: int
    time_ms: int  # When the recording began, by the keeper's clock.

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
    head: Stamp | None  # The newest head of its copy, if it has one.
    is_copied: bool  # That head has its records, and no later record has compacted them.
    is_tiered: bool  # Remote segments have the records that the copy lacks.

    @property
    def is_archived(self) -> bool:
        """False for a partition that is excluded from the archive."""
        return self.is_copied or self.is_tiered


class Moment(Struct, frozen=True, kw_only=True):
    """Only a partition that is excluded from the archive may lack a cut."""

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

    One of an earlier release would delete what they need.
    """
    brokers = image.brokers.values()
    return bool(brokers) and all(MOMENTS_FEATURE in broker.features for broker in brokers)


def in_time_order(moments: Sequence[MomentId]) -> list[MomentId]:
    """Return the moments whose time is not before that of an earlier one.

    The time of another one can't be relied on: it may have been recorded much later than it says.
    """
    found: list[MomentId] = []
    for moment in moments:
        if not found or found[-1].time_ms <= moment.time_ms:
            found.append(moment)
    return found


def moments_up_to(moments: Sequence[MomentId], time_ms: int) -> list[MomentId]:
    """Return the moments that are known to be no later than a time, and those with exactly it."""
    reliable = set(in_time_order(moments))
    return [
        moment
        for moment in moments
        if moment.time_ms == time_ms or (moment.time_ms < time_ms and moment in reliable)
    ]


def moments_before(
    moments: Sequence[MomentId], time_ms: int, *, now_ms: int | None = None
) -> list[MomentId]:
    """Return the oldest moments, as far as no restore to `time_ms` or a later time needs them.

    That is never the newest one.

    A moment with a time after `now_ms`, or before that of an earlier one, was recorded by a wrong
    clock. It goes when a later one is old enough.
    """
    past = [moment for moment in moments if now_ms is None or moment.time_ms <= now_ms]
    old = [moment for moment in in_time_order(past) if moment.time_ms <= time_ms]
    return list(moments[: moments.index(old[-1])]) if old else []
