"""Where the rows of a continuous query go: into a topic, or to the terminal."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.pipelines.job_state.positions import Retention
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.tables.columns import HEADERS, KEY, TIMESTAMP, TOMBSTONE

if TYPE_CHECKING:
    import duckdb
    import pyarrow as pa

    from raftlog.pipelines.tables.scan import Offsets, Topic
    from raftlog.pipelines.tables.typed_records import Guessed

    from .position import Position

# Without windows, these columns become parts of the new record.
WRITTEN_COLUMNS: Final = (KEY, TIMESTAMP, HEADERS, TOMBSTONE)
ALL_TIME: Final = -1  # The terminal shows a view as one window with this start.
INCOMPLETE: Final = (
    "the view is incomplete until its step ends: the rows take too long for one transaction, so "
    "the target gets them in parts. To avoid that, raise the brokers' transaction.max.timeout.ms"
)

type Reasons = dict[tuple[int, int], str]  # Why records are bad, by partition and offset.
# The first offset of a window's records in each partition. Retention deletes these first.
type Firsts = Mapping[int, int]


class BadRecord(NamedTuple):
    """A record that the result lacks. The reason names its partition and offset."""

    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]
    reason: str
    timestamp_ms: int = -1


def without_values(reason: str) -> str:
    """Return why a record is bad, for a status. Its readers may have no right to the record."""
    # Keep only known words, because DuckDB also prints values without quotation marks.
    found = re.match(
        r"the query fails(: [A-Za-z ]+? Error)?"
        r"|(it has no timestamp|retention has deleted|an update has left out).*",
        reason,
    )
    if found:
        return found[0]
    if misfit := re.search(r"does not fit the columns: ([\w.]+): .* is not of type (\w+)", reason):
        return f"its field {misfit[1]} is not of type {misfit[2]}"
    if "it is not JSON" in reason:
        return "it is not JSON"
    return "it can't be decoded, or does not fit the types"


class Output:
    """The defaults are those of an output that stores nothing. All methods raise ClientError.

    A step gives it rows, and then calls `commit`. After any error, the next call is `start`.
    """

    is_view = False  # A view sets it before `start`.
    staged_count = 0  # It grows while the rows of a view are read, encoded or sent.
    is_in_long_step = False  # True while a view sends more than a usual transaction can take.
    is_partial = False  # True while the target of a view has only a part of a step.
    problems: Sequence[Problem] = ()
    # The windows whose rows come from records after the position, as after a restore.
    windows_ahead: Collection[int] = ()
    retention = Retention()  # The source's retention at the last start.
    named: Set[str] = frozenset()  # The fields in the header of the newest rows, at the last start.
    has_own_times = False  # True if the query computes the timestamps of its rows.

    def start(self, source: Topic, fingerprint: str) -> Position | None:
        """Drop what is not committed. Return where to continue, or None for a first start."""
        raise NotImplementedError

    def prepare(
        self, source: Topic, position: Position, *, is_text: bool, guessed: Guessed
    ) -> Position:
        """Get ready for rows, and return the position to work with. Nothing was changed before.

        With `is_text`, the records of the source have a column `value` instead of fields.
        The header of the rows leaves out the `guessed` fields, so that their readers guess, too.
        """
        return position

    def note_gap(self, problem: str) -> None:
        """Keep reporting that the result differs from its source, after an accepted loss."""

    def take_back(self, problem: str) -> None:
        """Correct the rows of records that the source has lost, or else note a gap."""

    def skip_written(self, unread: Offsets, rows: Iterable[pa.Table]) -> None:
        """Prepare to skip those rows of the unread records that were written before a failover.

        `rows` computes them, but only as far as it is iterated.
        """

    def add(self, rows: pa.Table) -> None:
        """Take further rows of a query without windows."""
        raise NotImplementedError

    def recall(self, starts_ms: Collection[int]) -> dict[int, Firsts]:
        """Read the stored rows of these windows. Return the `Firsts` of those that have rows."""
        return {}

    def replace(self, start_ms: int, rows: pa.Table, firsts: Firsts) -> int:
        """Take all rows of a recalled window. Return the bytes that it keeps until `forget`."""
        raise NotImplementedError

    def recall_view(self, database: duckdb.DuckDBPyConnection) -> None:
        """Read the stored rows of a view, and keep them in this database."""

    def replace_view(self, rows: pa.Table, scope: str | None) -> int:
        """Take the rows of a view that meet `scope`, or else all. Return the bytes that it keeps.

        Only a target gets a `scope`.
        """
        return self.replace(ALL_TIME, rows, {})

    def forget(self, start_ms: int) -> None:
        """Free the memory for a window."""

    def commit(self, position: Position, bad: Sequence[BadRecord]) -> None:
        raise NotImplementedError

    def refresh(self) -> None:
        """Update `problems`. It is called between steps, and also while there are none."""

    def close(self) -> None:
        """Free the connections."""
