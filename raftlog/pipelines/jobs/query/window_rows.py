"""Finds the rows of a window that differ from those in the target.

The earlier rows are read from the target, because a query with ties or `random()` would not give
them again. Each record has the header WINDOW_HEADER. In the last one that a step writes for a
window, its value is the first offset of the window's records in each partition, such as `0:17,2:5`.
That shows when retention has cut the window.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.ids import WINDOW_HEADER
from raftlog.base.text.display import iso_time
from raftlog.clients.records.text.record_types import ANY_PARTITION, Record
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.sql.engine import OFFLINE

from .output import Firsts
from .row_records import NULL_KEY
from .stored_rows import numbered_names
from .windows import earliest

FIRST: Final = re.compile(rb"(\d{1,9}):(\d{1,19})")
KEY_BYTES: Final = 150  # The Python objects of a recalled key.
COMPARED_ROWS_MIN: Final = 250  # Encoding fewer rows is faster than comparing them in DuckDB.
ENCODED: Final = pa.schema({"key": pa.large_binary(), "value": pa.large_binary()})


class DuplicateKey(Obstacle):
    """Two rows have the same key. No row was taken as written."""


@dataclass
class _Written:
    encoded: pa.Table = field(default_factory=ENCODED.empty_table)
    rows: pa.Table | None = None  # The same rows in the same order, unless they were recalled.
    firsts: Firsts = field(default_factory=dict)
    # A key stays in its partition, even if the target has more by now. Else it would have two rows.
    partitions: dict[bytes, int] = field(default_factory=dict)


class WindowRows:
    """The rows that the target has for some windows. All methods raise ClientError."""

    def __init__(self, warn: Callable[[str], None], after_edit: str = "") -> None:
        self._after_edit = after_edit
        self._warn = warn
        self._windows: dict[int, _Written] = {}

    def recall(
        self, starts_ms: Collection[int], records: Iterable[tuple[int, pa.RecordBatch]]
    ) -> dict[int, Firsts]:
        """Take the target's records of these windows. Each batch comes with its window's start."""
        found = {start_ms: _Written() for start_ms in starts_ms}
        values: dict[int, dict[bytes, bytes]] = {start_ms: {} for start_ms in starts_ms}
        for start_ms, raw in records:
            window = found[start_ms]
            keys = raw["key"].to_pylist()
            window.partitions.update(zip(keys, raw["partition"].to_pylist(), strict=True))
            for key, value in zip(keys, raw["value"].to_pylist(), strict=True):
                if value is None:
                    values[start_ms].pop(key, None)
                else:
                    values[start_ms][key] = value
            for header in raw["headers"].flatten().to_pylist():
                if header["key"] == WINDOW_HEADER:
                    pairs = FIRST.findall(header["value"] or b"")
                    window.firsts = earliest(window.firsts, {int(n): int(at) for n, at in pairs})
        for start_ms, window in found.items():
            window.encoded = pa.table(
                [list(values[start_ms]), list(values[start_ms].values())], schema=ENCODED
            )
        self._windows |= found
        return {start_ms: window.firsts for start_ms, window in found.items() if window.firsts}

    def changes(
        self,
        start_ms: int,
        rows: pa.Table,
        firsts: Firsts,
        encode: Callable[[pa.Table], list[Record]],
    ) -> list[Record]:
        """Return the records that make these the rows of a window, and take them as written."""
        old = self._windows[start_ms]
        # Encoding is slow, so a row that equals an old one keeps its key and value.
        places = self._places_in(old.rows, rows)
        is_new = places < 0
        fresh = encode(rows.filter(is_new))
        is_replaced = np.ones(len(old.encoded), bool)
        is_replaced[places[~is_new]] = False
        replaced = dict(zip(*old.encoded.filter(is_replaced).to_pydict().values(), strict=True))

        # Put the kept and the fresh records into the order of the rows, for the next step.
        keys = [each.key for each in fresh]
        added = pa.table([keys, [each.value for each in fresh]], schema=ENCODED)
        places[is_new] = len(old.encoded) + np.arange(len(added))
        encoded = pa.concat_tables([old.encoded, added]).take(places)
        result = f"the window {iso_time(start_ms)}"
        refuse_duplicate_keys(encoded["key"], result, self._warn, self._after_edit)
        self._windows[start_ms] = _Written(encoded, rows, dict(firsts), old.partitions)

        gone = [Record(key, None, [], ANY_PARTITION, 0, b"") for key in replaced.keys() - keys]
        changed = [each for each in fresh if replaced.get(each.key) != each.value]
        # Compaction removes tombstones, so the offsets need a row, even an unchanged one.
        if firsts and not changed and (gone or firsts != old.firsts):
            changed = [
                Record(each["key"], each["value"], [], ANY_PARTITION, 0, b"")
                for each in encoded[:1].to_pylist()
            ]
        # librdkafka replaces the timestamp 0 with the current time. 1 is in the same window.
        records = [
            each._replace(
                headers=[(WINDOW_HEADER, b"")],
                timestamp_ms=max(start_ms, 1),
                partition=old.partitions.get(each.key or b"", ANY_PARTITION),
            )
            for each in (*gone, *changed)
        ]
        if records:
            text = b",".join(b"%d:%d" % each for each in sorted(firsts.items()))
            records[-1] = records[-1]._replace(headers=[(WINDOW_HEADER, text)])
        return records

    def _places_in(self, old: pa.Table | None, new: pa.Table) -> np.ndarray:
        if old is None or old.schema != new.schema or len(new) < COMPARED_ROWS_MIN:
            return np.full(len(new), -1)
        return places_in(self._database, old, new)

    @cached_property
    def _database(self) -> duckdb.DuckDBPyConnection:
        return duckdb.connect(config={"temp_directory": "", "threads": 1, **OFFLINE})

    def size_bytes(self, start_ms: int) -> int:
        window = self._windows[start_ms]
        assert window.rows is not None
        return int(window.encoded.nbytes + window.rows.nbytes) + KEY_BYTES * len(window.partitions)

    def forget(self, start_ms: int) -> None:
        del self._windows[start_ms]


def places_in(database: duckdb.DuckDBPyConnection, old: pa.Table, new: pa.Table) -> np.ndarray:
    """Return the index of an equal old row for each new row, or -1 if it must be encoded."""
    places = np.full(len(new), -1)
    if min(len(old), len(new)) < COMPARED_ROWS_MIN:
        return places
    names = numbered_names(new.num_columns)
    is_equal = " and ".join(f"a.{name} is not distinct from b.{name}" for name in names)
    with database.cursor() as cursor:
        cursor.execute("set enable_progress_bar = false")
        for alias, rows in (("a", old), ("b", new)):
            numbered = pa.table([*rows.columns, np.arange(len(rows))], [*names, "place"])
            cursor.register(alias, numbered)
        pairs = cursor.sql(f"select a.place a, b.place b from a join b on {is_equal}").fetchnumpy()
    places[pairs["b"]] = pairs["a"]
    return places


def refuse_duplicate_keys(
    keys: pa.ChunkedArray, result: str, warn: Callable[[str], None], after_edit: str
) -> None:
    if len(pc.unique(keys)) == len(keys):
        return
    ((key, _),) = Counter(keys.to_pylist()).most_common(1)
    if key != NULL_KEY:  # The error goes into the status, which must not quote a record.
        warn(LogOnly(f"two rows have the same key {key.decode(errors='replace')!r:.200}"))
    raise DuplicateKey(
        f"two rows of {result} have the same key; "
        f"name the columns that tell its rows apart with --key{after_edit}"
    )
