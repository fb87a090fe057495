"""The options of a continuous query, and the names that follow from them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftlog.base.ids import SQL_ERRORS_SUFFIX, SQL_GROUP_PREFIX
from raftlog.pipelines.jobs.runtime.consent import Consent
from raftlog.pipelines.tables import SAMPLE_DEFAULT

WINDOW_START: Final = "window_start"  # Each row of a window gets this column.
UTC: Final = "UTC"
MEMORY_BYTES_DEFAULT: Final = 2**30
BEYOND_MEMORY: Final = (
    "raise --memory, or select fewer columns. For more than one machine's memory, use Apache Flink"
)


@dataclass(frozen=True, kw_only=True)
class Options(Consent):
    text: str  # The query.
    target: str | None = None  # Without one, nothing is stored.
    since_ms: int | None = None  # Only without a target: where to start reading.
    window_ms: int | None = None
    key: tuple[str, ...] = ()  # Columns of the result.
    types: tuple[str, ...] = ()  # The values of --types.
    latest: tuple[str, ...] = ()  # These topics are tables of the last record of each key.
    latest_rows: tuple[str, ...] = ()  # These topics are the tables that their changes describe.
    all_versions: bool = False  # The stream may be the target of a window or a view.
    time_zone: str | None = None  # Without one, the query computes in UTC.
    registry: str | None = None
    sample: int = SAMPLE_DEFAULT
    memory_bytes: int = MEMORY_BYTES_DEFAULT  # For the records of a window, and again for DuckDB.
    interval_s: float = 0  # The least time between two steps, once the query has caught up.
    until_end: bool = False

    @property
    def after_edit(self) -> str:
        """The end of a sentence that advises to change the query or its options."""
        if self.decisions.job:
            return f", and run `raftlog jobs reload` and then {self.command_for('accept-change')}"
        return ", and add --accept-change" if self.target else ""

    def with_new(self, option: str) -> str:
        """Return the advice to give another option, which changes the query."""
        if self.target and not self.decisions.job:
            return f"{option} --accept-change"
        return option + self.after_edit


def group_of(target: str) -> str:
    """Return the group that has a query's offsets. It is also the transactional id."""
    return SQL_GROUP_PREFIX + target


def errors_topic_of(target: str) -> str:
    return target + SQL_ERRORS_SUFFIX


def rights_text(source: str, target: str) -> str:
    """Return all rights that a query needs. A broker does not say which one is missing."""
    group = group_of(target)
    return (
        f"The query needs READ and DESCRIBE_CONFIGS on the topic {source}; CREATE, READ, WRITE and "
        f"DESCRIBE_CONFIGS on the topics {target} and {errors_topic_of(target)}; READ on the group "
        f"{group}; and WRITE on the transactional id {group}"
    )
