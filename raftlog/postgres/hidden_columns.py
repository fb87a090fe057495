"""PURE: decides which columns are left out of events. One that was stays so under any name."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from .options import CaptureOptions
from .state import TableState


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
