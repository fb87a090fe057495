"""Each broker's report on its partitions, below `raftlog/progress/`.

A report tells a restore where each partition begins, and how far it is archived. A broker writes a
new report periodically, and deletes its older ones. The reports of a former owner are kept, because
a restore may have left topics out.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.ids import LeaderEpoch, NodeId, Offset, TopicId
from raftlog.node.core.archive.envelope import StoredOffset
from raftlog.node.core.archive.restore_points import RestorePointId

PROGRESS: Final = "raftlog/progress/"
VERSION: Final = 1

_KEY: Final = re.compile(re.escape(PROGRESS) + "([0-9]{10})-([0-9]{10})-([0-9]{20})")


class Entry(Struct, frozen=True, array_like=True, gc=False):
    """One partition. The fields are explained in `PartitionPosition`."""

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
    # The newest restore point that the broker knows, so that a restore notices if it is missing.
    moment: RestorePointId | None = None
    # Only from the archive coordinator: what delays the next restore point.
    moment_holder: str = ""


class PartitionPosition(NamedTuple):
    """The last known state of a partition. The times are by its leader's wall clock."""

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
    if match is None:
        return None
    generation, node_id, counter = map(int, match.groups())
    return generation, node_id, counter


def _recency(report: tuple[Progress, Entry]) -> tuple[int, ...]:
    """Return a key that sorts the reports on a partition from the oldest to the newest."""
    progress, entry = report
    return (
        progress.generation,
        entry.leader_epoch,
        entry.start_offset,
        entry.high_watermark,
        progress.written_ms,
    )


def positions_of(found: Iterable[Progress]) -> dict[tuple[TopicId, int], PartitionPosition]:
    """Return the position of each partition, as its latest leader has reported it.

    A new leader may not have read the archive yet. Then the archived end comes from an earlier
    report of the same generation.
    """
    reports: dict[tuple[TopicId, int], list[tuple[Progress, Entry]]] = {}
    for progress in found:
        for entry in progress.entries:
            reports.setdefault((entry.topic_id, entry.partition), []).append((progress, entry))
    positions = {}
    for key, pairs in reports.items():
        pairs.sort(key=_recency)
        progress, last = pairs[-1]
        known = next(
            (
                entry
                for other, entry in reversed(pairs)
                if entry.complete_ms and other.generation == progress.generation
            ),
            last,
        )
        positions[key] = PartitionPosition(
            progress.written_ms,
            last.leader_epoch,
            last.start_offset,
            last.high_watermark,
            known.archived_end,
            known.complete_ms,
        )
    return positions
