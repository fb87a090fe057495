"""Finds the rows of a window that differ from those in the target.

The earlier rows are read from the target, because a query with ties or `random()` would not give
them again. The last record that a step writes for a window has the header FIRSTS_HEADER, such as
`0:17,2:5`: the first offset of the window's records in each partition. It shows when retention has
cut the window.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftlog.jobs.runtime.work import PossibleLoss
from raftlog.records.text.lines import ANY_PARTITION, Record
from raftlog.tables.scan import Topic
from raftlog.text.display import iso_time

from .output import Firsts
from .window_index import WindowIndex
from .windows import earliest

FIRSTS_HEADER: Final = "raftlog.window"
FIRST: Final = re.compile(rb"(\d{1,9}):(\d{1,19})")
ROW_BYTES: Final = 150  # The Python objects of a row.


@dataclass
class _Written:
    values: dict[bytes, bytes] = field(default_factory=dict)  # By key.
    firsts: Firsts = field(default_factory=dict)
    # A key stays in its partition, even if the target has more by now. Else it would have two rows.
    partitions: dict[bytes, int] = field(default_factory=dict)


class WindowRows:
    """The rows that the target has for some windows. All methods raise ClientError."""

    def __init__(self, index: WindowIndex) -> None:
        self._index = index
        self._windows: dict[int, _Written] = {}

    def recall(self, target: Topic, starts_ms: Collection[int]) -> dict[int, Firsts]:
        found = {start_ms: _Written() for start_ms in starts_ms}
        self._index.cover(target, min(starts_ms))
        for start_ms, raw in self._index.records(found):
            window = found[start_ms]
            keys = raw["key"].to_pylist()
            window.partitions.update(zip(keys, raw["partition"].to_pylist(), strict=True))
            for key, value in zip(keys, raw["value"].to_pylist(), strict=True):
                if value is None:
                    window.values.pop(key, None)
                else:
                    window.values[key] = value
            for header in raw["headers"].flatten().to_pylist():
                if header["key"] == FIRSTS_HEADER:
                    pairs = FIRST.findall(header["value"] or b"")
                    window.firsts = earliest(window.firsts, {int(n): int(at) for n, at in pairs})
        self._windows |= found
        return {start_ms: window.firsts for start_ms, window in found.items() if window.firsts}

    def changes(self, start_ms: int, rows: Sequence[Record], firsts: Firsts) -> list[Record]:
        """Return the records that make these the rows of a window, and take them as written."""
        old = self._windows[start_ms]
        new = _Written({}, dict(firsts), old.partitions)
        for row in rows:
            assert row.key is not None
            assert row.value is not None
            if row.key in new.values:
                raise PossibleLoss(
                    f"two rows of the window {iso_time(start_ms)} have the same key; "
                    "name the columns that tell its rows apart with --key"
                )
            new.values[row.key] = row.value
        self._windows[start_ms] = new

        gone = [
            Record(key, None, [], ANY_PARTITION, 0, b"") for key in old.values.keys() - new.values
        ]
        changed = [row for row in rows if old.values.get(row.key or b"") != row.value]
        # Compaction removes tombstones, so the header needs a row, even an unchanged one.
        if not changed and (gone or new.firsts != old.firsts):
            changed = list(rows[:1])
        # librdkafka replaces the timestamp 0 with the current time. 1 is in the same window.
        records = [
            each._replace(
                timestamp_ms=max(start_ms, 1),
                partition=old.partitions.get(each.key or b"", ANY_PARTITION),
            )
            for each in (*gone, *changed)
        ]
        if records:
            text = b",".join(b"%d:%d" % each for each in sorted(firsts.items()))
            records[-1] = records[-1]._replace(
                headers=[*records[-1].headers, (FIRSTS_HEADER, text)]
            )
        return records

    def size_bytes(self, start_ms: int) -> int:
        values = self._windows[start_ms].values
        return sum(map(len, values)) + sum(map(len, values.values())) + ROW_BYTES * len(values)

    def forget(self, start_ms: int) -> None:
        del self._windows[start_ms]
