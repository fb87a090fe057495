"""PURE: recognizes the rows that a target has from after its offsets, as after a failover.

The query computes them again, and skips each row for which the target has an equal one. So it does
not matter which partitions a step has reached, or how many rows a record gives. The committed
offsets stay where they are until all such rows are passed, so a crash just begins this again.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain
from typing import Any, Final

import pyarrow as pa

from raftlog.clients.records.text.record_types import NOW, Record

ROW_BYTES: Final = 200  # The memory for one row.


class RowsAhead:
    """`len()` is zero if no row is left to skip."""

    def __init__(self, *, keeps_times: bool = True, is_compacted: bool = False) -> None:
        self._keeps_times = keeps_times
        self._is_compacted = is_compacted
        self._counts: Counter[int] = Counter()  # By the hash of a row.

    def __len__(self) -> int:
        return len(self._counts)

    def match(
        self, written: Iterable[pa.RecordBatch], computed: Iterable[Record], *, bytes_max: int
    ) -> int:
        """Find the written rows among the computed ones. Return how many are not there."""
        rows = iter(computed)
        first = next(rows, None)
        self._keeps_times &= first is not None and first.timestamp_ms != NOW
        unmatched: Counter[int] = Counter()
        count = 0
        for raw in written:
            count += len(raw)
            if len(unmatched) * ROW_BYTES < bytes_max:
                columns = (raw[name].to_pylist() for name in ("key", "value", "timestamp_ms"))
                unmatched.update(map(self._hash, *columns, strict=True))

        # If compaction has removed an earlier row of a key, that is written again. The later rows
        # must then be repeated too, or the key would end with an old value.
        rewritten_keys = set()
        for row in chain(filter(None, [first]), rows):
            found = self._hash(row.key, row.value, row.timestamp_ms)
            if row.key not in rewritten_keys and _take(unmatched, found):
                self._counts[found] += 1
            elif self._is_compacted:
                rewritten_keys.add(row.key)
            if not unmatched:
                break
        return count - self._counts.total()

    def unwritten(self, rows: list[Record]) -> list[Record]:
        return [
            row
            for row in rows
            if not _take(self._counts, self._hash(row.key, row.value, row.timestamp_ms))
        ]

    def _hash(self, key: bytes | None, value: bytes | None, time_ms: int) -> int:
        """Nulls and trailing zeros do not count, because types may now widen in another step."""
        content: object = value
        with suppress(ValueError, RecursionError):
            if value and value.startswith(b"{"):
                content = json.loads(
                    value, object_pairs_hook=_without_nulls, parse_int=str, parse_float=_digits
                )
        return hash(repr((key, content, self._keeps_times and time_ms)))


def _digits(number: str) -> str:
    return number if "e" in number.lower() else number.rstrip("0").rstrip(".")


def _without_nulls(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    return {name: value for name, value in sorted(dict(pairs).items()) if value is not None}


def _take(counts: Counter[int], row: int) -> bool:
    if (count := counts.pop(row, 0)) > 1:
        counts[row] = count - 1
    return count > 0
