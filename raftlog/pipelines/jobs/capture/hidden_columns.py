"""PURE: decides which columns are left out of events.

One that was stays so under any name of the column or its table, until the user asks for a snapshot.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from .options import CaptureOptions
from .state import HiddenColumns, Shape, State, TableState


class Hidden(NamedTuple):
    names: set[str]
    doubted: tuple[str, ...]  # The new names among them that only may be excluded columns.


def hidden_among(
    options: CaptureOptions,
    known: TableState,
    columns: Sequence[str],
    catalog_names: Mapping[int, str] | None = None,
) -> Hidden:
    """Return what is left out if the table now has these columns.

    `catalog_names` has the name of each `attnum`. It may be newer than `columns`.
    """
    excluded = [column for column in columns if options.excludes(known.name, column)]
    hidden = {*known.hidden, *excluded}.difference(known.key)
    # The stream identifies columns only by name. If a hidden column is no longer at its index,
    # it may have been renamed, so each new name is hidden too.
    has_moved = any(
        column in hidden and column not in columns[place : place + 1]
        for place, column in enumerate(known.columns)
    )
    # Only the catalog shows that another column has taken both its name and its index.
    later_names = [] if catalog_names is None else _later_names(options, known, catalog_names)
    familiar = {*known.columns, *hidden, *known.key}
    suspects = [column for column in columns if column not in familiar]
    if not has_moved and not later_names:
        return Hidden(hidden, ())
    suspects += [name for name in later_names if name and name not in (*hidden, *known.key)]
    doubted = tuple(dict.fromkeys(suspects))
    return Hidden(hidden.union(doubted), doubted)


def _later_names(
    options: CaptureOptions, known: TableState, catalog_names: Mapping[int, str]
) -> list[str | None]:
    """Return the name of each hidden column that was renamed since the last survey.

    A dropped one gives None. It may have had any name before that.
    """
    return [
        catalog_names.get(number)
        for number, column in known.shape.columns.items()
        if column.name in known.hidden or options.excludes(known.name, column.name)
        if catalog_names.get(number) != column.name
    ]


def remember(state: State, oid: int, shape: Shape, names: Iterable[str]) -> None:
    """Add to the hidden columns of the table with this OID."""
    old = state.hidden_columns.get(oid, HiddenColumns())
    all_names = old.names.union(names)
    numbers = (number for number, column in shape.columns.items() if column.name in all_names)
    new = HiddenColumns(all_names, old.numbers.union(numbers))
    if new != old:
        state.hidden_columns = state.hidden_columns | {oid: new}


def pass_to_partitions(state: State, oid: int, shape: Shape) -> None:
    """Give a table's hidden columns to its partitions, which become tables if they are detached.

    A partition has the same names of columns, but may have other `attnum`s.
    """
    hidden = HiddenColumns(frozenset(remembered(state, oid, shape)))
    changed = {
        partition: hidden
        for partition in shape.links
        if state.hidden_columns.get(partition, HiddenColumns()) != hidden
    }
    if changed:
        state.hidden_columns = state.hidden_columns | changed


def remembered(state: State, oid: int, shape: Shape) -> set[str]:
    """Return the earlier and the present names of the hidden columns of the table with this OID."""
    hidden = state.hidden_columns.get(oid, HiddenColumns())
    present = (column.name for number, column in shape.columns.items() if number in hidden.numbers)
    return {*hidden.names, *present}


def release(state: State, oid: int) -> None:
    """Forget the hidden columns of a table.

    The empty entry keeps the state of an earlier name of the table from bringing them back.
    """
    if oid in state.hidden_columns:
        state.hidden_columns = state.hidden_columns | {oid: HiddenColumns()}


def with_doubted(options: CaptureOptions, known: TableState, names: Iterable[str]) -> TableState:
    """Return the state with these columns hidden and doubted, unless they are left out anyway."""
    unnamed = {name for name in names if not options.excludes(known.name, name)}
    added = sorted(unnamed.difference(known.hidden, known.key))
    return replace(known, hidden=(*known.hidden, *added), doubted=(*known.doubted, *added))
