"""PURE: decides which bad records are open.

The work finds those that were neither retried nor deleted. Its report has a mark for each table,
and a dismissal stores a copy of these marks. So it covers what was reported, and nothing later.
A mark only closes records: if it is lost, they are open again.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from .problems import Problem

type SortedOffsets = Mapping[int, Sequence[int]]  # By partition.
# How a sink writes its table. It is None if a repair would need further options.
type RepairMode = Literal["append", "upsert"] | None


@dataclass(frozen=True)
class Mark:
    """The bad records of one table before the offsets `ends`."""

    table_id: str
    ends: dict[int, int]
    stored_count: int  # It includes those that are not open.

    def covers(self, other: Mark) -> bool:
        return other.stored_count <= self.stored_count and all(
            end <= self.ends.get(partition, 0) for partition, end in other.ends.items()
        )


@dataclass(frozen=True)
class BadTable:
    """What a report stores beside the problem BAD_RECORDS with this subject."""

    subject: str
    mark: Mark
    is_wrong: bool = False  # See `BadRecords.wrong`.
    repair_mode: RepairMode = None
    source: str = ""  # The topic that the records came from.


@dataclass(frozen=True, kw_only=True)
class BadRecords(Problem):
    """The problem BAD_RECORDS as the work reports it. Its offsets stay in the job's process."""

    table_id: str
    stored: SortedOffsets = field(compare=False, repr=False)
    unresolved: SortedOffsets = field(compare=False, repr=False)  # Open unless they are dismissed.
    # The records that make a query's result or the copy of a database wrong. Only they give a
    # plain command the exit status 1.
    wrong: SortedOffsets = field(compare=False, repr=False)
    repair_mode: RepairMode = None
    source: str = ""

    @property
    def is_wrong(self) -> bool:
        return count_of(self.wrong) > 0

    @property
    def mark(self) -> Mark:
        ends = {number: int(each[-1]) + 1 for number, each in self.unresolved.items() if len(each)}
        return Mark(self.table_id, ends, _count_before(self.stored, ends))

    def without(self, dismissed: Mark | None) -> BadRecords | None:
        """Return the problem that a dismissal leaves, if any."""
        if dismissed is None:
            return self
        # After a rebuild or a truncation, a later bad record can have an earlier offset.
        if _count_before(self.stored, dismissed.ends) > dismissed.stored_count:
            return self
        dismissed_count = _count_before(self.unresolved, dismissed.ends)
        if not dismissed_count:
            return self
        open_count = count_of(self.unresolved) - dismissed_count
        if not open_count:
            return None
        return replace(
            self,
            detail=f"{self.detail}. You have dismissed {dismissed_count:,} of these",
            figures={"records": open_count},
            wrong=offsets_from(self.wrong, dismissed.ends),
        )


def bad_tables_in(
    problems: Iterable[Problem], redact: Callable[[str], str]
) -> tuple[BadTable, ...]:
    return tuple(
        BadTable(redact(each.subject), each.mark, each.is_wrong, each.repair_mode, each.source)
        for each in problems
        if isinstance(each, BadRecords)
    )


def table_id_of(*parts: object) -> str:
    """Return a name for all that gives offsets their meaning. It shows no secret of a place."""
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:16]


def count_of(offsets: SortedOffsets) -> int:
    return sum(map(len, offsets.values()))


def offsets_from(offsets: SortedOffsets, starts: Mapping[int, int]) -> SortedOffsets:
    return {n: each[bisect_left(each, starts.get(n, 0)) :] for n, each in offsets.items()}


def _count_before(offsets: SortedOffsets, ends: Mapping[int, int]) -> int:
    return sum(bisect_left(each, ends.get(number, 0)) for number, each in offsets.items())
