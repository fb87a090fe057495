"""Notices that the records of a table have lost their keys, so that they replace no rows."""

from __future__ import annotations

import time
from typing import Final

import numpy as np
import pyarrow as pa

from raftlog.pipelines.job_state.open_gaps import as_gap
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.fields.rule import SHORT_RUN
from raftlog.pipelines.tables.columns import KEY

RECORDS_MIN: Final = SHORT_RUN  # First so many records with a key, and then so many without one.


class MissingKeys:
    """Counts the records without a key, even if only one of several producers sends them."""

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._keyed_count = 0
        self._keyless_count = 0
        self._first = (0, 0)  # The partition and the offset of the first record that counts.
        self._since_ms = 0

    def note(self, raw: pa.RecordBatch) -> None:
        keys = raw["key"]
        if keys.null_count:
            has_key = keys.is_valid().to_numpy(zero_copy_only=False)
            is_usual = self._keyed_count + np.cumsum(has_key) >= RECORDS_MIN
            keyless = raw.filter(is_usual & ~has_key)
            if len(keyless) and not self._keyless_count:
                self._first = keyless["partition"][0].as_py(), keyless["offset"][0].as_py()
                now_ms = int(time.time() * 1000)
                time_ms = keyless["timestamp_ms"][0].as_py() or 0
                self._since_ms = time_ms if 0 < time_ms < now_ms else now_ms
            self._keyless_count += len(keyless)
        self._keyed_count += len(raw) - keys.null_count

    def gap(self, *, is_lasting: bool) -> Problem | None:
        if self._keyless_count < RECORDS_MIN:
            return None
        partition, offset = self._first
        detail = (
            f"{self._keyless_count:,} records have no key since {self._topic}-{partition} at "
            f"offset {offset}, so they do not replace the earlier rows of the table"
        )
        figures: dict[str, int | str] = {"field": KEY, "partition": partition, "offset": offset}
        problem = Problem(Cause.FIELD_MISSING, self._topic, detail, figures, self._since_ms)
        return as_gap(problem, KEY, partition, offset, is_lasting=is_lasting)
