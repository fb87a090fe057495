"""Warns a job that takes each version of a row for a row of its own."""

from __future__ import annotations

from collections.abc import Callable

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.ids import WINDOW_HEADER


class VersionsWarning:
    """Looks at the records that the job reads, because its source may be empty at the start."""

    def __init__(self, advice: str, warn: Callable[[str], None]) -> None:
        self._advice = advice
        self._warn = warn
        self._has_warned = False

    def check(self, topic: str, raw: pa.RecordBatch) -> None:
        names = raw["headers"].flatten().field("key")
        if not self._has_warned and pc.equal(names, WINDOW_HEADER).true_count:
            self._has_warned = True
            self._warn(
                f"{topic} is the result of a query, and has a record for each version of a row. "
                + self._advice.format(topic=topic)
            )
