"""Gives keys to the rows of a captured table that has none, so that it is copied like any other.

A row's key is the offset of its event, and a digest of its values. So equal rows have different
keys, and an insert needs no lookup. An update or a delete has the whole old row. It removes the
newest row with that digest. The capture writes all these events to one partition.

Copies store the keys, so their form must never change.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from hashlib import blake2b
from typing import Any, Final

import msgspec

from raftlog.pipelines.tables.temporary_database import temporary_database, temporary_file_errors

from .change import DELETE, TRUNCATE, Change

DIGEST_BYTES: Final = 12
SCHEMA: Final = "CREATE TABLE rows (digest, key, PRIMARY KEY (digest, key)) WITHOUT ROWID"
ADD: Final = f"INSERT OR IGNORE INTO rows VALUES (substr(:key, -{2 * DIGEST_BYTES}), :key)"
# A table can have rows that were written ahead of its offsets. Only earlier ones count.
NEWEST: Final = "SELECT max(key) FROM rows WHERE digest = ? AND key < ?"


def digest_of(row: Mapping[str, Any], numbers: Mapping[str, int]) -> str:
    """Return a digest that stays the same if a column is renamed, or is added without values.

    `numbers` has the number that each field's column has in the source.
    """
    cells = [(n, row[field]) for field, n in numbers.items() if row.get(field) is not None]
    return blake2b(msgspec.json.encode(sorted(cells)), digest_size=DIGEST_BYTES).hexdigest()


def row_key(offset: int, digest: str = "") -> str:
    """Return a key that sorts by offset, so that inserts touch no earlier file of a lake."""
    return f"{offset:015}-{digest}"


class KeylessRows:
    """The keys of the rows that exist, in a temporary file. The methods raise ClientError."""

    @temporary_file_errors()
    def add(self, keys: Iterable[str]) -> None:
        self._file.executemany(ADD, ({"key": key} for key in keys))

    @temporary_file_errors()
    def match(self, changes: Sequence[Change]) -> Sequence[Change]:
        """Follow these changes, and return them. Each that removes a row gets its `old_key`."""
        for change in changes:
            if change.old_digest is not None:
                change.old_key = self._remove(change.old_digest, before=change.offset)
            if change.op == TRUNCATE and change.partition == 0:
                self._file.execute("DELETE FROM rows")
            elif change.is_keyless and change.op != DELETE:
                self._file.execute(ADD, {"key": change.key})
        return changes

    def _remove(self, digest: str, *, before: int) -> str | None:
        key: str | None = self._file.execute(NEWEST, [digest, row_key(before)]).fetchone()[0]
        self._file.execute("DELETE FROM rows WHERE digest = ? AND key = ?", [digest, key])
        return key

    @cached_property
    def _file(self) -> sqlite3.Connection:
        return temporary_database(SCHEMA, owner=self)
