"""PURE: checks that each name in the events since a snapshot stands for one column.

While that holds, readers can leave out a dropped column and rename another, without a snapshot.
The stream has only names, and surveys miss a name that comes and goes between two of them.

The rule: list each set of columns that the table can have had between the two surveys. Events are
trusted only if their names are right for each set that fits them. The order of migrations and
writes is unknown, and transaction ids do not tell it.

For example, a table has (1 id, 2 fax), and then (1 id, 3 mobile). An event has (id, mobile). These
may be the columns 1 and 3. They may also be 1 and 2, if fax was renamed before it was dropped. So
the table is read again, unless the type in the event rules out fax.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import cache
from itertools import combinations, islice
from typing import Final

from .catalog import Types
from .state import SentColumns, Shape, TableState

UNKNOWN: Final = 0  # The number for a name that is not traced to a column.
COLUMN_SETS_MAX: Final = 10_000  # With more, no name is trusted.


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


def ambiguous_names(
    sent: SentColumns, known: TableState, dropped: Collection[int], types: Types
) -> list[str]:
    """Return the names in events that readers might assign to the wrong column.

    The shape of `known` and the `dropped` numbers are those of a survey after the events.
    """
    names = [name for name, _ in sent.columns]
    possible = list(islice(_column_sets(sent, known.shape, dropped), COLUMN_SETS_MAX))
    may_convert = cache(types.may_convert_in_place)
    fitting = [numbers for numbers in possible if _fits(numbers, sent, known, may_convert)]
    if not fitting or len(possible) == COLUMN_SETS_MAX:
        return names
    meanings = {pair for numbers in fitting for pair in zip(sent.columns, numbers, strict=True)}
    misread = set()
    for (name, type_oid), number in meanings:
        now = None if name in known.hidden else known.shape.columns.get(number)
        has_other_type = now is not None and not types.are_alike(type_oid, now.type_oid)
        if has_other_type or _is_misread(name, number, sent, known):
            misread.add(name)
    return sorted(misread)


def _column_sets(sent: SentColumns, shape: Shape, dropped: Collection[int]) -> Iterator[list[int]]:
    """Yield the numbers that the table can have had while it had as many columns as were sent.

    Columns are added and sent in the order of their numbers, and dropped in any order.
    """
    added = shape.columns.keys() - sent.surveyed.keys()
    if sent.last_number:
        added |= {number for number in dropped if number > sent.last_number}
    for added_count in range(len(added) + 1):
        created = {*sent.surveyed, *sorted(added)[:added_count]}
        gone_count = len(created) - len(sent.columns)
        if gone_count >= 0:
            for gone in combinations(created.difference(shape.columns), gone_count):
                yield sorted(created.difference(gone))


def _fits(
    numbers: list[int],
    sent: SentColumns,
    known: TableState,
    may_convert: Callable[[int, int], bool],
) -> bool:
    """True if the columns with these numbers can have had the names and types that were sent.

    An unaltered column has kept its name. A change of type that rewrites the table need not be
    considered, because silent_changes.py finds it.
    """
    for number, (name, type_oid) in zip(numbers, sent.columns, strict=True):
        before = sent.surveyed.get(number)
        now = known.shape.columns.get(number)
        column = now or before
        if column is None:  # No survey has seen it.
            continue
        if now == before and name != column.name:
            return False
        if name not in known.hidden and not may_convert(type_oid, column.type_oid):
            return False
    return True


def _is_misread(name: str, number: int, sent: SentColumns, known: TableState) -> bool:
    """True if a copy gets a wrong value, or lacks one, when events call this column so."""
    copied = {n for n, each in known.shape.columns.items() if each.name not in known.hidden}
    if name in known.hidden:  # hidden_columns.py decides about new columns.
        return number in copied and number in sent.surveyed
    assumed = numbers_by_name(known).get(name)
    return assumed != number and (number in copied or assumed in copied)
