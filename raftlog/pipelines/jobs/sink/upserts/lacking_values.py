"""Finds a row that lacks a large value, because a placeholder had no earlier value to stand for.

Such a row makes a table differ from its source. In a lake, the search reads a column of each
file. So it runs only at a start, after a commit has left such a row, and until none is left.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from pyarrow import types

from raftlog.pipelines.tables.changes.arrow_rows import arrow_type
from raftlog.pipelines.tables.changes.change import RowId
from raftlog.pipelines.tables.changes.layout import UNAVAILABLE, ChangeLayout

from ..bad_records.unresolved import KEY_CHARS_MAX

SEARCH_INTERVAL_S: Final = 60.0

# It gets names of columns and a count. It returns at least that many of the rows that lack one of
# those columns, or all. Each comes with the names of the columns that it lacks.
type Search = Callable[[Sequence[str], int], Iterable[tuple[RowId, list[str]]]]


class LackingValues:
    def __init__(self, search: Search, *, waits: bool) -> None:
        """Unless it `waits`, each update searches again while a row lacks a value."""
        self.reason: str | None = None
        self.may_exist = True
        self._search = search
        self._interval_s = SEARCH_INTERVAL_S if waits else 0
        self._due_s = 0.0

    def update(self, layout: ChangeLayout, bad_rows: Callable[[], Collection[RowId]]) -> None:
        """`bad_rows` returns the rows whose bad records explain their nulls. Raises ClientError."""
        if not self.may_exist or time.monotonic() < self._due_s:
            return
        names = [column.name for column in layout.columns if _may_be_large(column.arrow_kind)]
        explained = bad_rows()
        for (partition, key), lacking in self._search(names, len(explained) + 1) if names else ():
            if (partition, key) not in explained:
                self.reason = (
                    f"the row with the key {key[:KEY_CHARS_MAX]} lacks its value of {lacking[0]}; "
                    f"{UNAVAILABLE} marks all such rows. A snapshot of the source fills them"
                )
                self._due_s = time.monotonic() + self._interval_s
                return
        self.reason = None
        self.may_exist = False


def _may_be_large(kind: str) -> bool:
    found = arrow_type(kind)
    return bool(types.is_string(found) or types.is_binary(found) or types.is_list(found))
