"""Compares the files of a log with their seals. This is how a start finds lost segments.

Invariant: the seals form a chain from the log's stored start to its active segment. Each file has
its sealed size, and the next one begins at its sealed end. A segment without a seal promises
nothing, until an inspection adopts it.

These orders of writing keep a crash from looking like a loss:

roll        The seal is synced before the recovery point passes its end. After a crash, the segments
            that end at or above that point are recovered and sealed again.
truncation  The recovery point is lowered first.
deletion    The new start is stored first, in the name of an empty `.log.last.deleted` file. That
            stays until the checkpoint has the new first segment. This covers retention, a log that
            starts again, and `raftlog disk free`.
compaction  The new segment has its seal before the swap, so either chain is whole. The old ones
            become `.replaced.deleted`, which does not count as a deletion.
repair      A segment is sealed as far as it was written. The rest is a hole.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from raftlog.base.ids import Offset
from raftlog.node.storage.segments.segment_checksums import Seal
from raftlog.node.storage.segments.segment_files import (
    DELETED,
    LAST_DELETED,
    LOG_SUFFIX,
    SWAP,
    base_of,
)


class Link(Protocol):
    """A `.log` file as it was found."""

    base_offset: Offset
    size_bytes: int
    seal: Seal | None


class Chain(NamedTuple):
    """Where a chain is broken. All lists are empty if it is whole."""

    holes: list[range]  # Offsets that no segment has.
    resized: list[Link]  # Segments that differ from their sealed size.
    leftovers: list[Link]  # Segments that begin inside a sealed one, which has replaced them.


def check_chain(
    links: Sequence[Link], *, first_offset: Offset = 0, start_offset: Offset = 0
) -> Chain:
    """Check the segments of a log, in order.

    The first one should begin at `first_offset`. The records below `start_offset` are deleted.
    """
    start_offset = max(start_offset, first_offset)
    chain = Chain([], [], [])
    next_offset: Offset | None = first_offset  # None after a segment whose end is unknown.
    covered_offset = 0
    for link in links:
        base_offset = link.base_offset
        seal = link.seal
        if base_offset < covered_offset:
            chain.leftovers.append(link)
            continue
        if next_offset is not None and base_offset > next_offset and base_offset > start_offset:
            chain.holes.append(range(next_offset, base_offset))
        next_offset = None
        if seal is not None and seal.size_bytes == link.size_bytes:
            covered_offset = next_offset = seal.end_offset
        elif seal is not None and seal.end_offset > start_offset:
            chain.resized.append(link)
    return chain


def deletion_marker(names: Sequence[str], first_offset: Offset | None) -> tuple[Offset, str] | None:
    """Return where a log begins after a deletion that its checkpoint lacks, and the marker's name.

    `names` are the files of the log. The checkpoint has `first_offset` as the first base offset.

    An earlier release, or a disk without room for a marker, leaves only `.log.deleted` files. These
    do not say where the deletion ends, so the log begins at the first segment that is left.
    """
    kept_offset = min(
        (base_of(name) for name in names if name.endswith((LOG_SUFFIX, LOG_SUFFIX + SWAP))),
        default=0,
    )
    gone = range(kept_offset if first_offset is None else first_offset, kept_offset)
    for name in sorted(names, reverse=True) if gone else ():
        if name.endswith(LAST_DELETED) and base_of(name) >= gone.start:
            return min(base_of(name) + 1, kept_offset), name
        if name.endswith(LOG_SUFFIX + DELETED) and base_of(name) in gone:
            return kept_offset, name
    return None
