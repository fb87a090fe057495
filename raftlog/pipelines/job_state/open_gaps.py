"""PURE: the known gaps in a job's result. Like bad records, they are open until dismissed.

A gap is a problem with an id in the figure `gap`. Most gaps outlast their cause, because records
are still missing afterwards. These have the figure `result`, and each report passes them on to the
next. The others close when the work no longer reports them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from .bad_records import Mark, table_id_of
from .problems import Problem

GAP: Final = "gap"
RESULT: Final = "result"  # It names the result that has the gap, or is empty for any result.
LAST_MS: Final = "last_ms"  # When the gap was last seen to grow.
GAPS_MAX: Final = 50  # A report keeps the newest ones.


def as_gap(problem: Problem, *identity: object, is_lasting: bool = True) -> Problem:
    """Return a problem as a gap. A dismissal holds for as long as `identity` stays the same."""
    figures = {**problem.figures, GAP: table_id_of(problem.code.value, problem.subject, *identity)}
    if is_lasting:
        figures[RESULT] = ""
    return replace(problem, figures=figures)


def in_result(problem: Problem, result_id: str | None) -> Problem:
    """Let a lasting gap close when the job has built another result than this one."""
    if RESULT not in problem.figures:
        return problem
    return replace(problem, figures={**problem.figures, RESULT: result_id or ""})


def gaps_in(problems: Iterable[Problem]) -> list[Problem]:
    return [each for each in problems if GAP in each.figures]


def mark_of(gap: Problem) -> Mark:
    """Return what a dismissal stores. A gap with a count opens again when that grows."""
    count = gap.figures.get("requests", gap.figures.get("records"))
    return Mark(str(gap.figures[GAP]), {}, count if isinstance(count, int) else 0)


def without_superseded(present: Sequence[Problem], earlier: Iterable[Problem]) -> list[Problem]:
    """Leave out each gap that would end with its cause, if it is also known as a lasting one."""
    lasting = {each.figures[GAP] for each in (*present, *earlier) if RESULT in each.figures}
    return [
        each for each in present if RESULT in each.figures or each.figures.get(GAP) not in lasting
    ]


def lacking_gaps(
    present: Iterable[Problem], earlier: Iterable[Problem], result_id: str | None = None
) -> list[Problem]:
    """Return the `earlier` gaps that still hold, and that are not among the `present` problems."""
    present_ids = {each.figures[GAP] for each in gaps_in(present)}
    by_size = sorted(gaps_in(earlier), key=lambda each: mark_of(each).stored_count)
    largest = {each.figures[GAP]: each for each in by_size if RESULT in each.figures}
    holding = [
        gap
        for gap_id, gap in largest.items()
        if gap_id not in present_ids
        if result_id is None or gap.figures[RESULT] in ("", result_id)
    ]
    return sorted(holding, key=lambda each: each.since_ms or 0)[-GAPS_MAX:]
