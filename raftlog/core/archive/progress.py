"""What each broker tells a restore about its partitions, below `raftlog/progress/`: where they
begin, and how far they are archived.

A broker adds an object now and then, and deletes its older ones. Those of a former owner stay,
because a restore may have left topics out.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.core.archive.envelope import StoredOffset
from raftlog.core.archive.moments import MomentId
from raftlog.ids import LeaderEpoch, NodeId, Offset, TopicId

PROGRESS: Final = "raftlog/progress/"
VERSION: Final = 1

_KEY: Final = re.compile(re.escape(PROGRESS) + "([0-9]{10})-([0-9]{10})-([0-9]{20})")


class Entry(Struct, frozen=True, array_like=True, gc=False):
    """One partition. The fields are explained in `Position`."""

    topic_id: TopicId
    partition: int
    leader_epoch: LeaderEpoch
    start_offset: StoredOffset
    high_watermark: StoredOffset
    archived_end: StoredOffset
    complete_ms: int


class Progress(Struct, frozen=True, kw_only=True):
    """The partitions that one broker leads, and those of its replicas that have no leader."""

    generation: int
    node_id: NodeId
    written_ms: int
    entries: list[Entry]
    # The newest one that the broker knows. So a restore notices if it is missing.
    moment: MomentId | None = None
    moment_holder: str = ""  # From the keeper: what holds the next one back.


class Position(NamedTuple):
    """The last that is known about a partition. The times are by its leader's wall clock."""

    written_ms: int  # The next three fields are as of this time.
    leader_epoch: LeaderEpoch
    # The records below it are deleted, although the archive may still have them.
    start_offset: Offset
    high_watermark: Offset
    archived_end: Offset
    # All that was below the high watermark at this time is below `archived_end`. 0: unknown.
    complete_ms: int


def progress_key(*, generation: int, node_id: NodeId, counter: int) -> str:
    return f"{PROGRESS}{generation:010d}-{node_id:010d}-{counter:020d}"


def parse_key(key: str) -> tuple[int, NodeId, int] | None:
    """Return the generation, the broker and the counter of an object, or None."""
    match = _KEY.fullmatch(key)
    return None if match is None else (int(match[1]), int(match[2]), int(match[3]))


def positions_of(found: Iterable[Progress]) -> dict[tuple[TopicId, int], Position]:
    """Return what the latest leader of each partition has said.

    If it has not seen the archive yet, an earlier one tells how far that is.
    """
    reports: dict[tuple[TopicId, int], list[tuple[Progress, Entry]]] = {}
    for progress in found:
        for entry in progress.entries:
            reports.setdefault((entry.topic_id, entry.partition), []).append((progress, entry))
    positions = {}
    for key, pairs in reports.items():
        pairs.sort(
            key=lambda pair: (
                pair[0].generation,
                pair[1].leader_epoch,
                pair[1].start_offset,
                pair[1].high_watermark,
                pair[0].written_ms,
            )
        )
        progress, last = pairs[-1]
        known = next(
            (
                entry
                for other, entry in reversed(pairs)
                if entry.complete_ms and other.generation == progress.generation
            ),
            last,
        )
        positions[key] = Position(
            progress.written_ms,
            last.leader_epoch,
            last.start_offset,
            last.high_watermark,
            known.archived_end,
            known.complete_ms,
        )
    return positions
