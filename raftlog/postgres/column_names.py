"""PURE: checks that each name in the events since a snapshot stands for one column.

While that holds, readers can leave out a dropped column and rename another, without a snapshot.
The stream has only names, and surveys miss a name that comes and goes between two of them. So the
columns of the stream are kept until the next survey, which must explain them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from .catalog import Table
from .state import SentColumns, Shape, TableState
from .visibility import XID_COUNT

UNKNOWN: Final = 0  # The number for a name that is not traced to a column.

AreAlike: TypeAlias = Callable[[int, int], bool]  # See `Types.are_alike`.


def numbers_by_name(known: TableState) -> dict[str, int]:
    """Return the `attnum` for each present and former name."""
    return known.former_names | {each.name: number for number, each in known.shape.columns.items()}


def former_names(known: TableState, shape: Shape, *, may_rename: bool) -> dict[str, int]:
    """Return the names that events may have, and that the table lacks once it has this shape."""
    numbers = known.former_names | {
        each.name: number if may_rename or number not in shape.columns else UNKNOWN
        for number, each in known.shape.columns.items()
    }
    present = {each.name for each in shape.columns.values()}
    return {name: number for name, number in numbers.items() if name not in present}


def awaits_survey(known: TableState) -> bool:
    """True if the stream has shown a migration that does more than add columns."""
    columns = known.shape.columns.values()
    surveyed = {(each.name, each.type_oid) for each in columns if each.name not in known.hidden}
    return any(
        surveyed.difference(sent.columns) or known.former_names.keys() & dict(sent.columns)
        for sent in known.unchecked
    )


def is_explained(sent: SentColumns, known: TableState, table: Table, are_alike: AreAlike) -> bool:
    """True if events with these columns have each present value under a name of its column.

    The stream sends columns in the order of their numbers. This follows all ways to number them
    that the two surveys allow, and each must agree with the names.
    """
    present = table.shape.columns
    shown = {number for number, each in present.items() if each.name not in known.hidden}
    added = [n for n in (*present, *table.dropped_numbers) if n > sent.last_number]
    candidates = sorted([*sent.surveyed, *added])
    numbers = numbers_by_name(known)
    needed = {number for number in candidates if _is_surely_sent(number, sent, table)}
    ways = {(0, True)}  # The index of the next candidate, and whether the names have agreed.
    for name, type_oid in sent.columns:
        named = None if name in known.hidden else numbers.get(name)
        longer = set()
        for start, has_agreed in ways:
            for end, number in enumerate(candidates[start:], start + 1):
                column = present.get(number) or sent.surveyed.get(number)
                has_type = column is None or are_alike(type_oid, column.type_oid)
                if (has_type or name in known.hidden) and _may_have_name(number, name, sent, table):
                    agrees = number == named or shown.isdisjoint((number, named))
                    longer.add((end, has_agreed and agrees))
                if (
                    number in present or number in needed
                ):  # Only a dropped column can be missing before another.
                    break
        ways = longer
    return {has_agreed for end, has_agreed in ways if needed.isdisjoint(candidates[end:])} == {True}


def _is_surely_sent(number: int, sent: SentColumns, table: Table) -> bool:
    before = sent.surveyed.get(number)
    if (now := table.shape.columns.get(number)) is not None:
        return before is not None or _precedes(now.xmin, sent.first_xid)
    # The order alone is not enough, because an older transaction may have waited for the drop.
    is_named = before is not None and before.name in dict(sent.columns)
    return is_named and _precedes(sent.last_xid, table.dropped_numbers.get(number, sent.last_xid))


def _may_have_name(number: int, name: str, sent: SentColumns, table: Table) -> bool:
    now = table.shape.columns.get(number)
    if now is None:
        return not _precedes(table.dropped_numbers.get(number, sent.first_xid), sent.first_xid)
    is_unchanged = now == sent.surveyed.get(number) or _precedes(now.xmin, sent.first_xid)
    return now.name == name or not is_unchanged


def _precedes(xid: int, other_xid: int) -> bool:
    return 0 < (other_xid - xid) % XID_COUNT < XID_COUNT // 2
