"""Computes the part of a view that the changed rows of its tables can touch."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import duckdb
import pyarrow as pa

from raftlog.pipelines.tables.columns import KEY
from raftlog.pipelines.tables.sql.text import as_written, quoted_string

from .key_proof import Proof, changes_name, prove
from .proven_syntax import Unproven
from .query import Query
from .stored_rows import StoredRows, numbered_names

KEYS_MAX: Final = 10_000  # With more, the condition takes longer to plan than it saves.
JOINED_VALUES_MIN: Final = 5  # Fewer values are not worth planning a join.
# Values of these types are equal only if their strings are. That is false for 0.0 and -0.0.
EXACT_TYPES: Final = re.compile(
    r"U?(TINYINT|SMALLINT|INTEGER|BIGINT)|DECIMAL\(.*\)|VARCHAR|BLOB|BOOLEAN|UUID|DATE"
    r"|TIMESTAMP( WITH TIME ZONE)?"
)


class Part(NamedTuple):
    """The rows of the result that meet a condition. Without one, they are the whole result."""

    rows: pa.Table
    scope: str | None = None  # It calls the columns by their `numbered_names`.


class KeyColumn(NamedTuple):
    """The touched values of one column of the key, as strings."""

    name: str  # One of the `numbered_names`.
    kind: str  # Its type in DuckDB.
    values: Collection[str | None]

    def condition(self, *, may_join: bool) -> str:
        """Return the condition that a row has one of the values.

        DuckDB pushes a list of constants through the groups and joins of a query. In a plain table,
        a join is faster: it finds 100 rows among a million in 9 ms, and the list takes 32 ms.
        """
        constants = [_constant(each) for each in self.values if each is not None]
        listed = ", ".join(constants)
        if may_join and len(constants) >= JOINED_VALUES_MIN:
            condition = f"{self.name}::{self.kind} in (select unnest([{listed}])::{self.kind})"
        else:
            condition = f"{self.name} in ({listed})" if constants else "false"
        return f"({condition} or {self.name} is null)" if None in self.values else condition


class TouchedKeys:
    """Call `compute`, and `note_written` once the output has taken its rows."""

    def __init__(self, query: Query, key: Sequence[str]) -> None:
        self.method: str | None = None  # How the view is computed, in words.
        self._query = query
        self._key = [name.lower() for name in key or [KEY]]
        self._proof = Proof([], {})
        self._kinds: dict[str, str] = {}  # The type of each column that the proof may use.
        # The query's `bind_count` at the last proof, and at the last written result.
        self._proven_binding = 0
        self._written_binding = 0

    def compute(self, tables: Mapping[str, StoredRows]) -> Part:
        """Return all rows that may differ from the written ones. Raises like `Query.view_rows`."""
        query = self._query
        if self._proven_binding != query.bind_count:
            self._proven_binding = query.bind_count
            self._prove()
        if self._proof.queries and self._written_binding == query.bind_count:
            # A key's expression may fail at a row that the query leaves out. Then compute all rows.
            with suppress(duckdb.Error):
                if (columns := self._touched(tables)) is not None:
                    rows = query.view_rows(_scope_of(columns, may_join=False))
                    return Part(rows, _scope_of(columns, may_join=True))
        return Part(query.view_rows())

    def note_written(self, tables: Mapping[str, StoredRows]) -> None:
        """Forget the changes. Until then they add up, so that a failed step loses none."""
        self._written_binding = self._query.bind_count
        for rows in tables.values():
            rows.track_changes()

    def _prove(self) -> None:
        query = self._query
        self._proof = Proof([], {})
        if query.uses_clock:
            self.method = "all rows, because it uses the clock"
            return
        try:
            self._kinds = self._exact_key()
            self._proof = prove(query.database, query.text, list(self._kinds), query.tables)
        except Unproven as reason:
            self.method = f"all rows, because {reason}"
        except duckdb.Error:
            self.method = "all rows, because a part of its FROM depends on another"
        else:
            self.method = "only the touched keys"
            if others := [name for name in query.tables if name not in self._proof.queries]:
                self.method += f", but all rows after a change of {' or '.join(others)}"

    def _exact_key(self) -> dict[str, str]:
        """Return the columns of the key that a condition can select exactly, with their types."""
        result = self._query.database.sql(self._query.text)
        names = [as_written(name).lower() for name in result.columns]
        final = [name.lower() for name in self._query.selected.names]
        key = [name for name in self._key if name in names and final[names.index(name)] == name]
        kinds = {name: str(result.types[names.index(name)]) for name in key}
        exact = {name: kind for name, kind in kinds.items() if EXACT_TYPES.fullmatch(kind)}
        if key and not exact:
            raise Unproven(f"of the type of its key {key[0]}")
        return exact

    def _touched(self, tables: Mapping[str, StoredRows]) -> list[KeyColumn] | None:
        """Return the values of the touched keys, or None to compute all rows."""
        query = self._query
        selects: list[str] = []
        for name, rows in tables.items():
            if rows.changes is None or (rows.changes and name not in self._proof.queries):
                return None
            if rows.changes:
                changes = pa.concat_tables(rows.changes).select(query.columns_of(name))
                query.database.register(changes_name(name), changes)
                selects += self._proof.queries[name]
        if not selects:
            return []
        text = f"select distinct * from ({' union all '.join(selects)}) limit {KEYS_MAX + 1}"
        keys = query.database.execute(text).fetchall()
        if len(keys) > KEYS_MAX:
            return None
        names = [name.lower() for name in query.schema.names]
        numbered = numbered_names(len(names))
        return [
            KeyColumn(numbered[names.index(name)], self._kinds[name], {key[index] for key in keys})
            for index, name in enumerate(self._proof.columns)
        ]


def _scope_of(columns: Sequence[KeyColumn], *, may_join: bool) -> str:
    return " and ".join(each.condition(may_join=may_join) for each in columns) or "false"


def _constant(text: str) -> str:
    """After a quote in a comment, DuckDB replaces a no-break space even within a string."""
    return quoted_string(text) if text.isprintable() else f"decode(unhex('{text.encode().hex()}'))"
