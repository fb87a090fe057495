"""PURE: decides which columns are left out of events. One that was stays so under any name."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from .options import CaptureOptions
from .state import TableState


class Hidden(NamedTuple):
    names: set[str]
    doubted: tuple[str, ...]  # The new names among them that only may be excluded columns.


def hidden_among(options: CaptureOptions, known: TableState, columns: Sequence[str]) -> Hidden:
    """Return what is left out if the table now has these columns."""
    excluded = [column for column in columns if options.excludes(known.name, column)]
    hidden = {*known.hidden, *excluded}.difference(known.key)
    # The stream identifies columns only by name. If a hidden column is no longer at its index,
    # it may have been renamed, so each new name is hidden too.
    has_moved = any(
        column in hidden and column not in columns[place : place + 1]
        for place, column in enumerate(known.columns)
    )
    familiar = {*known.columns, *hidden, *known.key}
    doubted = tuple(column for column in columns if has_moved and column not in familiar)
    return Hidden(hidden.union(doubted), doubted)
