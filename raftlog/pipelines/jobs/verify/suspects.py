"""The rows that differ between a source and its copy, in a temporary file.

A round reads the copy, and then the source. The first round reads all rows, and each key whose rows
differ is a suspect. Before each later round, the copy catches up with the source. Then a suspect

- is cleared if the copy has what the source has now, or had in the round before
- is a difference if neither side has changed since the round before
- stays undecided otherwise.

The order within a round matters. In the other order, a row that lives only between two readings of
the source could be in both readings of the copy, and would look extra.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from raftlog.pipelines.tables.temporary_database import temporary_database, temporary_file_errors

from .results import Example, Kind, Rows

COPY: Final = -1
SOURCE: Final = 1
PAGE_KEYS: Final = 1000
EXAMPLES_MAX: Final = 10  # Of each kind.
CELL_DIGEST_BYTES: Final = 4
DEFINITIONS: Final = """
PRAGMA temp_store = FILE;
CREATE TABLE reading (side, key, digest, version, cells, weight);
CREATE TABLE suspect_reading (key, side, count, digest, version, cells, PRIMARY KEY (key, side));
CREATE TABLE suspects (name, key, last, verdict, PRIMARY KEY (name, key)) WITHOUT ROWID;
"""
FIND_SUSPECTS: Final = """
INSERT OR IGNORE INTO suspects (name, key)
SELECT ?, key FROM reading GROUP BY key, digest HAVING sum(side * weight) <> 0
"""
KEEP_SUSPECTS: Final = """
INSERT INTO suspect_reading
SELECT key, side, sum(weight), max(digest), sum(version), max(cells) FROM reading
WHERE EXISTS (SELECT 1 FROM suspects WHERE name = ? AND suspects.key = reading.key)
GROUP BY key, side HAVING sum(weight) <> 0
"""


class Row(NamedTuple):
    """A row of one side. In a table without a key, the digest is also the key."""

    key: str
    digest: bytes
    version: int  # It changes whenever the row is written.
    cells: bytes  # A digest for each column. The first round leaves them out.
    weight: int = 1


class Found(msgspec.Struct, frozen=True, array_like=True):
    """The rows that one side has for a key."""

    count: int = 0
    digest: bytes = b""
    version: int = 0
    cells: bytes = b""

    def has_values_of(self, other: Found) -> bool:
        return (self.count, self.digest) == (other.count, other.digest)

    def is_unchanged_since(self, before: Found) -> bool:
        return self.has_values_of(before) and self.version == before.version


class Both(msgspec.Struct, frozen=True, array_like=True):
    """What one round has found for a key."""

    copy: Found
    source: Found


def verdict_of(before: Both | None, now: Both) -> Kind | None:
    """Return what is wrong with a key, or None if the copy is right."""
    if now.copy.has_values_of(now.source):
        return None
    if before is None:
        return "undecided"
    if now.copy.has_values_of(before.source):
        return None
    if not now.copy.is_unchanged_since(before.copy):
        return "undecided"
    if not now.source.is_unchanged_since(before.source):
        return "undecided"
    if now.copy.count == now.source.count:
        return "changed"
    return "missing" if now.copy.count < now.source.count else "extra"


class Suspects:
    """The suspects of all tables. All methods raise ClientError."""

    def __init__(self) -> None:
        self._file = temporary_database(DEFINITIONS, owner=self)

    def close(self) -> None:
        self._file.close()

    @temporary_file_errors()
    def forget(self, name: str) -> None:
        self._file.execute("DELETE FROM suspects WHERE name = ?", [name])

    @temporary_file_errors()
    def add_round(
        self,
        name: str,
        *,
        copy: Iterable[Row],
        source: Iterable[Row],
        is_first: bool,
        may_decide: bool = True,
    ) -> Counter[int]:
        """Judge a table by its rows. After the first round, those of `undecided_keys` suffice.

        Without `may_decide`, a suspect can only be cleared.
        Return how many more rows each side has for these keys than in the round before.
        """
        corrections: Counter[int] = Counter()
        self._file.executescript("DELETE FROM reading; DELETE FROM suspect_reading")
        for side, rows in ((COPY, copy), (SOURCE, source)):
            self._file.executemany(f"INSERT INTO reading VALUES ({side}, ?, ?, ?, ?, ?)", rows)
        if is_first:
            self._file.execute(FIND_SUSPECTS, [name])
        self._file.execute(KEEP_SUSPECTS, [name])
        for key, before in self._undecided(name):
            now = self._judge(name, key, before, may_decide=may_decide)
            if before is not None:
                corrections[COPY] += now.copy.count - before.copy.count
                corrections[SOURCE] += now.source.count - before.source.count
        return corrections

    def _undecided(self, name: str) -> Iterator[tuple[str, Both | None]]:
        """Yield page by page, so that the caller may change the table."""
        query = (
            "SELECT key, last FROM suspects WHERE name = ? AND key > ? "
            "AND coalesce(verdict, 'undecided') = 'undecided' ORDER BY key LIMIT ?"
        )
        key = ""
        while page := self._file.execute(query, [name, key, PAGE_KEYS]).fetchall():
            for key, last in page:
                yield key, last and msgspec.msgpack.decode(last, type=Both)

    def _judge(self, name: str, key: str, before: Both | None, *, may_decide: bool) -> Both:
        query = "SELECT side, count, digest, version, cells FROM suspect_reading WHERE key = ?"
        sides = {side: Found(*found) for side, *found in self._file.execute(query, [key])}
        now = Both(sides.get(COPY, Found()), sides.get(SOURCE, Found()))
        verdict = verdict_of(before, now)
        if verdict is None:
            self._file.execute("DELETE FROM suspects WHERE name = ? AND key = ?", [name, key])
        else:
            self._file.execute(
                "UPDATE suspects SET last = ?, verdict = ? WHERE name = ? AND key = ?",
                [msgspec.msgpack.encode(now), verdict if may_decide else "undecided", name, key],
            )
        return now

    @temporary_file_errors()
    def undecided_keys(self, name: str, *, count_max: int) -> list[str]:
        query = "SELECT key FROM suspects WHERE name = ? AND verdict = 'undecided' LIMIT ?"
        return [key for (key,) in self._file.execute(query, [name, count_max])]

    @temporary_file_errors()
    def summary(self, name: str, *, key: list[str], columns: list[str]) -> Rows:
        """Count the verdicts of a table, whose compared columns have these names."""
        counts: Counter[str] = Counter()
        shown: Counter[Kind] = Counter()
        changed_columns: Counter[str] = Counter()
        examples = []
        query = "SELECT key, last, verdict FROM suspects WHERE name = ?"
        for text, last, kind in self._file.execute(query, [name]):
            both = msgspec.msgpack.decode(last, type=Both)
            counts[kind] += max(abs(both.copy.count - both.source.count), 1)
            changed = _changed_columns(both, columns) if kind == "changed" else []
            changed_columns.update(changed)
            if key and shown[kind] < EXAMPLES_MAX:
                shown[kind] += 1
                values = dict(zip(key, msgspec.json.decode(text), strict=True))
                examples.append(Example(kind, values, changed))
        return Rows(**counts, changed_columns=dict(changed_columns), examples=examples)


def _changed_columns(both: Both, columns: list[str]) -> list[str]:
    def cell(found: Found, place: int) -> bytes:
        return found.cells[place * CELL_DIGEST_BYTES : (place + 1) * CELL_DIGEST_BYTES]

    return [
        column
        for place, column in enumerate(columns)
        if cell(both.copy, place) != cell(both.source, place)
    ]
