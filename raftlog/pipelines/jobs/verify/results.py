"""What a comparison reports. The fields are those of `raftlog jobs verify --json`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

# The copy lacks a row, has one that the source lacks, or has other values.
type Kind = Literal["missing", "extra", "changed", "undecided"]
# undecided: all rows are equal, except some that changed all the time.
# failed: it could not be compared.
# skipped: the source no longer has the table.
type Verdict = Literal["equal", "differs", "undecided", "failed", "skipped"]


@dataclass(frozen=True)
class Example:
    """One row. It has no values except its key, because a report often goes into a log."""

    kind: Kind
    key: dict[str, str | None]
    columns: list[str]  # Those that have changed.


@dataclass(frozen=True, kw_only=True)
class Rows:
    """The numbers of rows that are not equal."""

    missing: int = 0
    extra: int = 0
    changed: int = 0
    undecided: int = 0
    changed_columns: dict[str, int] = field(default_factory=dict)
    examples: list[Example] = field(default_factory=list)


@dataclass(frozen=True, kw_only=True)
class TableResult:
    topic: str
    source: str | None = None  # SCHEMA.TABLE
    copy: str | None = None  # Where the copy is.
    result: Verdict
    reason: str | None = None
    source_rows: int | None = None
    copy_rows: int | None = None
    is_missing: bool = False  # True if the copy has no such table.
    missing_columns: list[str] = field(default_factory=list)
    excluded_columns: list[str] = field(default_factory=list)
    rows: Rows = field(default_factory=Rows)
