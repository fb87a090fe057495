"""The options of a sink, and the results that it reports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa

from raftlog.pipelines.jobs.runtime.consent import Consent
from raftlog.pipelines.tables.declared import Wanted, as_option
from raftlog.pipelines.tables.lake_partitions import PartitionField

from . import INTERVAL_S_DEFAULT
from .bad_records.rows import REASONS_MAX, Reason, reasons_of

# A commit has many bad records if they are at least this fraction of its records.
MANY_SHARE: Final = 0.1


@dataclass(frozen=True, kw_only=True)
class Options(Consent):
    """The options of one sink.

    With `accepts_loss`, the sink continues if records were deleted before it read them, or were
    replaced after it read them.

    With `repairs`, it reads to the end and then adds the bad records that fit the current columns.
    That needs `until_end`. With `decisions.repairs`, it does the same once, and then continues.
    """

    until_end: bool = False
    interval_s: float = INTERVAL_S_DEFAULT
    group: str | None = None
    registry: str | None = None
    types: Wanted = field(default_factory=lambda: Wanted(option=as_option))
    partition_by: tuple[PartitionField, ...] = ()
    stops_at_bad: bool = False
    repairs: bool = False
    upserts: bool = False
    is_named: bool = False  # A named sink is a job, whose reports have its offsets.
    buffer_count: int = 1  # This many sinks share the memory for buffered records.


@dataclass(frozen=True)
class Committed:
    """One commit: how many rows and bad records it has, and each partition's next offset."""

    rows: int
    errors: int
    offsets: Mapping[int, int]
    reasons: Sequence[Reason] = ()

    @property
    def has_many_errors(self) -> bool:
        return self.errors > 1 and self.errors >= MANY_SHARE * (self.rows + self.errors)


@dataclass
class Repaired:
    """The result of a repair.

    `added` records were moved to the main table, and `left` records stay bad. `reasons` has the
    first reasons for the latter.
    """

    added: int = 0
    left: int = 0
    reasons: list[Reason] = field(default_factory=list)

    def note_left(self, bad: pa.RecordBatch) -> None:
        self.left += len(bad)
        self.reasons = (self.reasons + reasons_of(pa.table(bad)))[:REASONS_MAX]
