"""Copies a topic into a table, and its bad records into a second table.

Invariant: each record before the main table's offsets is in exactly one of the two tables. These
rules keep it true:
- Rows are committed together with their offsets, and only if no other sink has committed since
  those offsets were loaded.
- New columns are committed before a record counts as bad, so that two sinks agree on which records
  are bad.
- Bad records are committed before the main table. After a crash between the two commits, the sink
  looks up the bad records that are ahead of the main table, and skips them.
- The main table stores the number of bad records, so that the sink stops if their table has fewer.
- A column changes its type in one commit that rewrites all rows.

Each `Sink._step` loads or creates the tables if needed, checks the logs for truncations, reads the
new records, and commits if a commit is due.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from threading import Semaphore
from typing import Any, ClassVar, Final, NoReturn

import numpy as np
import pyarrow as pa

from raftlog.client.errors import (
    ClientError,
    InvalidArgument,
    NotAuthorized,
    NotFound,
    Refused,
    Unreachable,
)
from raftlog.ids import SINK_MARK, TopicId
from raftlog.jobs.work import Difference, OnReport, PossibleLoss, WorkReport
from raftlog.records.reading.reader import Events
from raftlog.records.schemas.registry import Failing

from ..client import TableClient
from ..columns import ERROR, OFFSET, PARTITION
from ..declared import Wanted
from ..scan import BYTES_MAX, Offsets, Scanner, count_of
from . import INTERVAL_S_DEFAULT
from .bad_records import ERRORS, REASONS_MAX, Reason, bad_rows, reasons_of
from .column_choice import ColumnChoice
from .late_fields import WHOLE_VALUE_COLUMN
from .layout import Layout
from .moves import move_bad_records, not_moved
from .partitions import PartitionField, check_partitions
from .reading import LayoutReader
from .repair import Repair
from .retyping import changes_between, retyped_rows
from .store import (
    BUFFER_BYTES,
    ERRORS_SUFFIX,
    OTHER_ERRORS_SUFFIX,
    Overtaken,
    RowsRefused,
    State,
    Store,
    wall_ms,
)
from .truncations import (
    Position,
    Truncation,
    Truncations,
    UnknownEpoch,
    positions_of,
    retire_bad_records,
)

# The pause before the sink looks for new records, or retries after an error.
PAUSE_S: Final = 1.0
# A broker with stale metadata may lack the topic or its newest records. The sink retries for this
# long before it gives up. With `until_end`, the same limit applies to outages.
RETRY_S_MAX: Final = 30.0
REPORT_INTERVAL_S: Final = 0.25
# The maximum number of batches in one commit. Each batch needs memory in addition to its rows.
BATCHES_MAX: Final = 1000
# A commit has many bad records if they are at least this fraction of its records.
MANY_SHARE: Final = 0.1


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of one sink.

    With `accepts_loss`, the sink continues if records were deleted before it read them, or were
    replaced after it read them.

    With `repairs`, it reads to the end and then adds the bad records that fit the current columns.
    That needs `until_end`.
    """

    until_end: bool = False
    interval_s: float = INTERVAL_S_DEFAULT
    group: str | None = None
    registry: str | None = None
    accepts_loss: bool = False
    types: Wanted = field(default_factory=Wanted)
    partition_by: tuple[PartitionField, ...] = ()
    stops_at_bad: bool = False
    repairs: bool = False
    upserts: bool = False  # This needs a ChangeSink.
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


class _Stopped(Exception):
    """The caller has asked the sink to stop."""


class _TurnOver(_Stopped):
    """The sink makes way for the other sinks of a pattern."""


class _PossiblyStale(ClientError):
    """An error that a broker with stale metadata may have caused, so the sink retries."""


class _PossiblyTruncated(_PossiblyStale, PossibleLoss):
    """A partition ends before the table. That is a loss unless the broker is stale."""


class _Failures:
    """The errors since the last successful step. They decide when the sink stops retrying."""

    def __init__(self, *, waits_for_outages: bool) -> None:
        self._waits_for_outages = waits_for_outages
        self._since_s: float | None = None
        # The start of the current series of errors that stale metadata could explain.
        self._stale_since_s: float | None = None

    @property
    def is_empty(self) -> bool:
        return self._since_s is None

    def clear(self) -> None:
        self._since_s = self._stale_since_s = None

    def may_retry(self, error: Exception) -> bool:
        """Record an error. Return False if the errors have lasted too long."""
        now_s = time.monotonic()
        if self._since_s is None:
            self._since_s = now_s
        if isinstance(error, _PossiblyStale | NotFound | UnknownEpoch):
            if self._stale_since_s is None:
                self._stale_since_s = now_s
            return now_s - self._stale_since_s <= RETRY_S_MAX
        self._stale_since_s = None
        return self._waits_for_outages or now_s - self._since_s <= RETRY_S_MAX


class _ScanEvents(Events):
    """Turns the events of the scanner into warnings and exceptions of the sink."""

    def __init__(self, warn: Callable[[str], None], on_poll: Callable[[], None]) -> None:
        self._warn = warn
        self._on_poll = on_poll
        self.is_stopped: Callable[[], bool] = lambda: False

    def polling(self) -> None:
        if self.is_stopped():
            raise _Stopped
        self._on_poll()

    def gap(self, problem: str) -> None:
        raise _PossiblyStale(problem)  # The next look at the topic finds what is missing.

    def warn(self, problem: str) -> None:
        self._warn(problem)


class Sink:
    """Copies one topic into one table. Call `run` once."""

    CHUNK_BYTES_MAX: ClassVar[int] = BYTES_MAX

    def __init__(
        self,
        client: TableClient,
        topic: str,
        store: Store,
        options: Options,
        *,
        report: Callable[[Committed], None],
        warn: Callable[[str], None],
    ) -> None:
        self._client = client
        self._store = store
        self._options = options
        self._report = report
        self.errors = store.for_errors()
        store.on_loss = self.errors.on_loss = self._report_loss
        store.on_recovery = self.errors.on_recovery = warn
        store.find_moves = self.errors.find_moves = partial(client.moves_of, topic)
        self._events = _ScanEvents(warn, self._report_lag_if_due)
        self._group = options.group or f"sink-{store.FORMAT}-{store.name}"
        self._topic = client.find(topic)
        self._end = self._topic  # With `until_end`, the sink stops at these end offsets.
        self._found_ms = wall_ms()  # About when the current end offsets were fetched.
        self._former_ids: set[TopicId] = set()
        self._reader = LayoutReader(client, self._topic, store, options.registry)
        self._columns = ColumnChoice(
            self._reader, store, change=self._change, commit=self._commit, warn=warn
        )
        self._truncations = Truncations(client, topic, warn)
        # True if the leaders have confirmed the positions since the tables were loaded.
        self._are_positions_checked = False
        # Types are declared once. Otherwise, two sinks could undo each other's changes for ever.
        self._is_declared = False
        # This count includes the repaired rows that are not committed yet.
        self._repaired_count = 0
        self.repaired = Repaired()
        # True while the rows and offsets in memory continue the loaded tables. It is False during
        # each write, so that after an error nothing is committed until the tables are loaded again.
        self._is_loaded = False
        self._has_publishing_failed = False
        # The state whose offsets were sent to the group at `_published_s`.
        self._published: State | None = None
        self._published_s = 0.0
        self._due_s = 0.0  # The first commit is due as soon as the sink has caught up.
        self._refresh_due_s = time.monotonic() + options.interval_s
        # The records before these offsets are in the tables, or buffered in the next two lists.
        self._offsets: dict[int, int] = {}
        self._rows: list[Any] = []  # The parts for `_commit_rows`.
        self._bad: list[pa.RecordBatch] = []
        self._size_bytes = 0
        # By partition, the offsets of the bad records that were committed ahead of the main table.
        self._bad_ahead: dict[int, np.ndarray] = {}
        self._on_lag: OnReport = lambda _report: None
        self._lag_due_s = 0.0
        self._copied_count = 0
        self._error: str | None = None  # The error that is being retried.
        self._is_idle = False  # True between a successful step and the next step.
        # All that the topic had at these times is buffered or committed, and is committed.
        self._read_s: float | None = None
        self._delivered_s: float | None = None
        self._failures = _Failures(waits_for_outages=not options.until_end)
        self._turn_end_s: float | None = None  # It is None unless the sink takes turns.
        self._long_turns = Semaphore()

    def run(
        self,
        is_stopped: Callable[[], bool] = lambda: False,
        report: OnReport = lambda _report: None,
    ) -> bool:
        """Copy records. Return True at the end of the topic, or False if the sink was stopped.

        The records that were read are committed, also before a ClientError is raised.
        """
        self._events.is_stopped = is_stopped
        self._on_lag = report
        try:
            return self._run()
        except (_Stopped, ClientError) as error:
            # After any other exception, the rows may not match the offsets.
            with suppress(Overtaken):
                self._commit()
            if isinstance(error, ClientError):
                raise
            return False

    def take_turn(
        self,
        is_stopped: Callable[[], bool],
        report: OnReport,
        *,
        duration_s: float,
        long_turns: Semaphore,
    ) -> bool:
        """Run like `run`, but commit and return False where that would pause.

        A turn also ends at the first commit after `duration_s`. The next one continues there.
        Work that can't be divided like that needs one of the `long_turns`.
        """
        self._long_turns = long_turns
        self._turn_end_s = time.monotonic() + duration_s
        is_at_end = self.run(is_stopped, report)
        self._report_lag()
        return is_at_end

    @property
    def has_table(self) -> bool:
        return self._store.state is not None

    @property
    def place(self) -> str:
        return self._store.place

    def _run(self) -> bool:
        """Repeat `_step`, and retry after temporary errors."""
        failures = self._failures
        while True:
            try:
                with closing(Scanner(self._client.session(), self._topic, self._events)) as scanner:
                    while self._step(scanner):
                        failures.clear()
                        self._error = None
                        self._is_idle = True
                        self._report_lag()
                        if self._options.until_end:
                            return True
                        self._pause()
            except RowsRefused:
                self._is_loaded = False
            except Overtaken:
                self._is_loaded = False
                self._events.warn(
                    f"{self._store.place}: another sink has written to it, "
                    "or a table was set back; continuing from there"
                )
            except NotAuthorized:
                raise
            except (Unreachable, Refused, Failing, _PossiblyStale, UnknownEpoch) as error:
                self._error = str(error)
                self._are_positions_checked = False  # The cluster may come back with other logs.
                if failures.is_empty:
                    self._events.warn(f"{error}; trying again")
                if not failures.may_retry(error):
                    raise
                with suppress(Overtaken, Unreachable):
                    self._commit()
                self._pause()

    def _report_lag_if_due(self) -> None:
        if time.monotonic() >= self._lag_due_s:
            self._report_lag()

    def _report_lag(self) -> None:
        now_s = time.monotonic()
        self._lag_due_s = now_s + REPORT_INTERVAL_S
        self._on_lag(
            WorkReport(
                copied_count=self._copied_count,
                lag_records=self._lag_records(),
                lag_s=None if self._delivered_s is None else now_s - self._delivered_s,
                is_idle=self._is_idle,
                error=self._error,
                warnings=tuple(self._warnings()),
                differences=tuple(Difference(self._store.place, each) for each in self._reasons()),
            )
        )

    def _reasons(self) -> list[str]:
        """Return why the table differs from its source, apart from its lag.

        It is called for each report, so it only looks at what `_review` has found.
        """
        return []

    def _warnings(self) -> list[str]:
        """Return what the user should know about the table, although it is right."""
        return []

    @property
    def _is_waiting(self) -> bool:
        """True if the last scan has left records unread on purpose. They count as lag."""
        return False

    def _review(self, scanner: Scanner) -> None:
        """Find out whether the committed table differs. It is called before and after reading."""

    def _note_committed(self, bad: pa.Table) -> None:
        """Take note of a commit with these bad records."""

    def _lag_records(self) -> int | None:
        """Return the number of offsets that the table lacks, or None if that is not known."""
        state = self._store.state
        if self._error is not None or not self._is_loaded:
            return None
        if state is None:
            return 0 if self._is_idle else None
        lag = sum(
            len(range(max(kept.start, state.offsets.get(partition, 0)), kept.stop))
            for partition, kept in self._topic.offsets.items()
        )
        # A table that is ahead of a truncated topic also lacks nothing. The step finds that out.
        return lag if lag or self._is_idle or self._read_s is not None else None

    def _pause(self) -> None:
        if self._turn_end_s is not None:
            raise _TurnOver
        self._events.polling()
        time.sleep(min(PAUSE_S, self._options.interval_s))
        self._events.polling()

    def _step(self, scanner: Scanner) -> bool:
        """Read to the current end of the topic.

        Return False if the topic was deleted and created again. The caller then needs a new
        scanner.
        """
        self._is_idle = False
        started_s = time.monotonic()
        if not self._options.until_end:
            self._found_ms = wall_ms()
        try:
            found = self._client.find(self._topic.name)
        except Refused:
            raise
        except ClientError as error:  # A partition has no leader, for example.
            raise Unreachable(str(error)) from None
        if found.id in self._former_ids:
            raise _PossiblyStale(f"{found.name}: a broker still has the topic that was deleted")
        if found.id != self._topic.id:
            self._commit()
            self._former_ids.add(self._topic.id)
            self._topic = found
            self._end = found
            self._is_loaded = False
            return False
        self._topic = found

        if not self._is_loaded:
            self._load()
        if self._store.state is None and not self._create(scanner):
            self._delivered_s = started_s
            return True
        self._declare()
        self._check_positions(scanner)
        self._review(scanner)

        while not self._scan(scanner):
            pass
        if not self._is_waiting:
            self._read_s = started_s
            if self._store.state is not None and self._store.state.offsets == self._offsets:
                self._delivered_s = started_s
        is_last_step = self._options.until_end or self._turn_end_s is not None
        if is_last_step or time.monotonic() >= self._due_s:
            self._commit()
            self._refresh()
            self._publish_offsets()
        if self._options.repairs and self.errors.state is not None:
            self._repair()
        self._review(scanner)
        return True

    def _refresh(self) -> None:
        """Detect a rollback of a table, even while there are no new records to commit.

        Call it after a commit. Raises Overtaken.
        """
        if not self._options.until_end and time.monotonic() >= self._refresh_due_s:
            self._is_loaded = False
            for store in (self.errors, self._store):
                store.refresh(self._topic_id)
                store.keep_acceptance()
            self._is_loaded = True
            self._refresh_due_s = time.monotonic() + self._options.interval_s

    def _scan(self, scanner: Scanner) -> bool:
        """Buffer the unread records, and commit whenever the buffer is full.

        Return False if the scan must start again, because new columns have changed the size of
        chunks or the offsets were rewound.
        """
        rows_max, part_bytes = self._chunk_limits
        chunks = scanner.chunks(
            self._unread(), rows_max=rows_max, bytes_max=self.CHUNK_BYTES_MAX, part_bytes=part_bytes
        )
        with closing(chunks):
            for raw, covered in chunks:
                if self._rewind_if_truncated(self._truncations.before_new_epochs(scanner, covered)):
                    return False
                if len(raw) < count_of(covered) and scanner.is_compacted(covered):
                    self._check_compaction()
                try:
                    if not self._add(raw):
                        return False
                    self._offsets |= {partition: each.stop for partition, each in covered.items()}
                finally:
                    # `_add` also advances the offsets when it stops before a record and raises.
                    self._truncations.follow(
                        scanner, {partition: self._offsets[partition] for partition in covered}
                    )
                self._commit_if_full()
                self._end_turn_if_due()
        return True

    @contextmanager
    def _long_turn(self) -> Iterator[None]:
        """End the turn at once if other sinks have all the long turns."""
        if not self._long_turns.acquire(blocking=False):
            raise _TurnOver
        try:
            yield
        finally:
            self._long_turns.release()

    def _end_turn_if_due(self) -> None:
        is_due = self._turn_end_s is not None and time.monotonic() >= self._turn_end_s
        if is_due and not self._rows:  # An early commit would write smaller files.
            raise _TurnOver

    @property
    def _chunk_limits(self) -> tuple[int, int | None]:
        return self._reader.table.rows_max, self._reader.table.part_bytes

    def _check_compaction(self) -> None:
        """Raise PossibleLoss if the table may need unread records that compaction has removed."""

    @property
    def _layout(self) -> Layout:
        return self._reader.layout

    def _use(self, layout: Layout) -> None:
        self._reader.use(layout)

    def _check_positions(self, scanner: Scanner) -> None:
        """Look for truncated logs.

        After a load or an outage, this checks all partitions. Later it checks only those that end
        before the sink's offset.
        """
        if not self._are_positions_checked:
            self._rewind_if_truncated(self._truncations.positions(self._topic.offsets))
            # The table of bad records may be ahead of the main table, so check it too.
            ahead = {
                partition: position
                for partition, position in positions_of(self.errors.state).items()
                if partition in self._bad_ahead
            }
            self._rewind_if_truncated(ahead)
            self._are_positions_checked = True
        short = [
            partition
            for partition, kept in self._topic.offsets.items()
            if self._offsets.get(partition, 0) > kept.stop
        ]
        self._rewind_if_truncated(self._truncations.positions(short))

    def _rewind_if_truncated(self, positions: Mapping[int, Position]) -> bool:
        """Return False if the logs still have these positions.

        Otherwise raise ClientError. If the loss is accepted, rewind the offsets to where the logs
        were truncated, and return True.
        """
        found = self._truncations.find(positions, accepts_loss=self._options.accepts_loss)
        if not found:
            return False
        self._commit()
        self._store.refresh(self._topic_id)  # Another sink may have rewound already.
        for truncation in found:
            self._report_replacement(truncation.problem)
        self._rewind(found)
        return True

    def _report_replacement(self, problem: str) -> None:
        """Report that the table has records which the topic has replaced with others."""
        self._report_loss(problem)

    def _rewind(self, found: Sequence[Truncation]) -> None:
        """Continue where the logs were truncated. Raises Overtaken."""
        # The bad records go first. After a crash here, the main table still has its old position,
        # so the next start finds the truncation again.
        self._is_loaded = False
        retire_bad_records(self.errors, self._topic_id, found)
        self._is_loaded = True
        for partition, end_offset, _ in found:
            self._offsets[partition] = min(self._offsets.get(partition, 0), end_offset)
            if partition in self._bad_ahead:
                ahead = self._bad_ahead[partition]
                self._bad_ahead[partition] = ahead[ahead < end_offset]
        self._truncations.forget_moved(self._offsets)
        self._commit()

    def _commit_if_full(self) -> None:
        is_full = self._size_bytes >= BUFFER_BYTES // self._options.buffer_count
        if is_full or len(self._rows) >= BATCHES_MAX:
            self._commit()

    @property
    def _topic_id(self) -> str:
        return str(self._topic.id)

    @property
    def _bad_count(self) -> int:
        """The number of records that were ever added to the table of bad records."""
        return self.errors.state.bad_count if self.errors.state else 0

    @property
    def _removed_count(self) -> int:
        """The number of records that repairs have removed from the table of bad records."""
        return self.errors.state.repaired_count if self.errors.state else 0

    def _load(self) -> None:
        """Drop the uncommitted rows, and continue after the last commit. Raises Overtaken."""
        self._read_s = None
        self._rows = []
        self._bad = []
        self._size_bytes = 0
        # The table of bad records is created last, so it is loaded first. Otherwise, another sink
        # could create both in between, and its bad records would seem to lack their main table.
        self._load_errors()
        self._store.load(self._topic_id)
        state = self._store.state
        if state is not None and state.bad_count > self._bad_count:
            # Another sink may have committed to both tables meanwhile.
            self.errors.load(self._topic_id)
        self._refuse_other_tables()
        if state is not None:
            self._refuse_other_mode(state.layout)
            self._check_for_loss(state)
            self._refuse_other_partitions(state.layout)
            missing = not_moved(self._store, self._topic.name)
            for truncation in missing:
                self._report_replacement(truncation.problem)
            move_bad_records(self.errors)
            self._continue_from(state)
            if missing:
                self._rewind(missing)
        self._is_loaded = True

    def _load_errors(self) -> None:
        """Load the table of bad records. It makes way for a source table that has its name."""
        self.errors.load(self._topic_id)
        state = self.errors.state
        if state is not None and state.layout == Layout():
            return
        other = self._store.for_errors(OTHER_ERRORS_SUFFIX)
        other.on_loss = self.errors.on_loss
        other.on_recovery = self.errors.on_recovery
        other.find_moves = self.errors.find_moves
        other.load(self._topic_id)
        if state or other.state or self._client.definitions.of(self._topic.name + ERRORS_SUFFIX):
            self._use_errors(other)

    def _use_errors(self, errors: Store) -> None:
        self.errors = errors

    def _refuse_other_tables(self) -> None:
        """Raise ClientError unless the loaded tables belong to each other and to this topic."""
        state = self._store.state
        errors = self.errors.state
        if state is not None and state.layout == Layout():
            raise ClientError(
                f"{self._store.place} has the bad records of another table; choose another name"
            )
        if errors is not None and errors.layout != Layout():
            raise ClientError(
                f"{self._store.place} needs {self.errors.place} for bad records, "
                "but that is another sink's table; choose another name"
            )
        if state is None and errors is not None:
            raise ClientError(
                f"{self.errors.place} has the bad records of an earlier table "
                f"{self._store.place}; delete it, or choose another name"
            )
        if state is not None and state.topic_name not in (None, self._topic.name):
            raise ClientError(
                f"{self._store.place} has the records of the topic {state.topic_name}, "
                f"not {self._topic.name}; choose a new table"
            )

    def _check_for_loss(self, state: State) -> None:
        """Report a loss if the topic was replaced, or if only one table was rolled back."""
        if self._is_of_other_topic(state):
            problem = (
                f"{self._topic.name} was deleted and created again, "
                f"or this is not the cluster that {self._store.place} was filled from"
            )
            added = ", so all its records would be added to the rows that are there"
            self._report_replacement(problem if self._options.upserts else problem + added)
        if state.bad_count > self._bad_count:
            problem = (
                f"{self.errors.place} was set back or deleted, "
                f"and has {self._bad_count} of {state.bad_count} bad records"
            )
            self._report_loss(
                f"{problem}; the sink copies them again only if {self._store.place} is "
                "set back as far"
            )
        if self._removed_count > state.repaired_count:
            # A repair may have committed to both tables meanwhile.
            self._store.refresh(self._topic_id)
            problem = (
                f"{self._store.place} was set back, "
                f"and lacks {self._removed_count - state.repaired_count} repaired records"
            )
            self._report_loss(
                f"{problem}; they are bad records again if {self.errors.place} is set back as far"
            )

    def _is_of_other_topic(self, state: State) -> bool:
        """Appended rows of several topics can share a table. Upserts follow only the last one."""
        return not state.offsets or (self._options.upserts and state.topic_id is None)

    def _refuse_other_mode(self, layout: Layout) -> None:
        has_upserts = layout.changes is not None and layout.changes.is_upsert
        if has_upserts != self._options.upserts:
            made, fix = ("with", "add it") if has_upserts else ("without", "leave it out")
            raise InvalidArgument(
                f"{self._store.place} was created {made} --upsert; {fix}, or fill a new table"
            )

    def _refuse_other_partitions(self, layout: Layout) -> None:
        if self._options.partition_by not in ((), layout.partition_by):
            fields = " and ".join(map(str, layout.partition_by))
            made = f"is partitioned by {fields}" if fields else "was created without partitions"
            raise InvalidArgument(
                f"{self._store.place} {made}; --partition-by can't change an existing table, "
                "so leave it out or fill a new one"
            )

    def _continue_from(self, state: State) -> None:
        """Take the offsets, the counters and the layout of the loaded main table."""
        self._repaired_count = max(state.repaired_count, self._removed_count)
        self._offsets = dict(state.offsets) or self._starts()
        self._truncations.begin(state)
        self._are_positions_checked = False
        self._bad_ahead = self._find_bad_ahead()
        self._use(state.layout)
        for store in (self.errors, self._store):
            store.keep_acceptance()

    def _find_bad_ahead(self) -> dict[int, np.ndarray]:
        """Return the offsets of the committed bad records that the sink will read again."""
        found = {}
        ends = self.errors.state.offsets if self.errors.state else {}
        for partition, end in ends.items():
            start = self._offsets.get(partition, 0)
            if end > start:
                offsets = self.errors.offsets_from(self._topic_id, partition=partition, start=start)
                found[partition] = offsets.to_numpy()
        return found

    def _starts(self) -> dict[int, int]:
        return {partition: each.start for partition, each in self._topic.offsets.items()}

    def _report_loss(self, problem: str) -> None:
        """Raise PossibleLoss, or only warn if the user has accepted the loss."""
        if not self._options.accepts_loss:
            raise PossibleLoss(
                f"{problem}. Choose a new table, "
                "or continue with the records that exist with --accept-loss"
            )
        self._events.warn(f"{problem}; continuing with the records that exist")

    def _unread(self) -> Offsets:
        """Return the offsets to read. Raises ClientError if records are lost."""
        unread = {}
        for partition, kept in self._topic.offsets.items():
            offset = self._offsets.setdefault(partition, 0)
            name = f"{self._topic.name}-{partition}"
            if offset < kept.start:
                self._commit()
                # Another sink may have copied the records that this one has missed.
                self._store.refresh(self._topic_id)
                self._report_loss(
                    f"{name}: offsets {offset} to {kept.start - 1} were deleted before they were "
                    "in the table, probably by retention"
                )
                offset = self._offsets[partition] = kept.start
            if offset > kept.stop:
                self._commit()
                raise _PossiblyTruncated(
                    f"{name} ends at offset {kept.stop}, "
                    f"but the table has its records up to {offset}; the partition has lost records"
                )
            end = self._end.offsets.get(partition, range(0)) if self._options.until_end else kept
            unread[partition] = range(offset, end.stop)
        return unread

    def _create(self, scanner: Scanner) -> bool:
        """Create the table with the columns that the records of the topic need.

        Return False if the topic has no record yet.
        """
        layout = self._reader.first_layout(
            scanner, self._topic.offsets, self._options.types, self._events.warn
        )
        if layout is None:
            return False
        if self._options.repairs:
            self._events.warn(
                f"{self._store.place} does not exist, so it has no bad records to repair; "
                "creating a new table"
            )
        self._skip_deleted_start()
        self._offsets = self._starts()
        self._columns.create(layout._replace(partition_by=self._options.partition_by))
        self._is_declared = True
        return True

    def _skip_deleted_start(self) -> None:
        """Let a new table begin where the topic begins after the check of its types."""
        offsets = self._client.retained(self._topic, self._topic.offsets, self._events.warn)
        self._topic = self._topic._replace(offsets=offsets)

    def _declare(self) -> None:
        if not self._is_declared:
            self._columns.declare(self._options.types)
            self._is_declared = True

    def _state(self) -> State:
        layout = self._layout
        epochs = self._truncations.epochs_at(self._offsets)
        return State(
            self._topic_id,
            dict(self._offsets),
            layout,
            self._topic.name,
            self._bad_count,
            self._repaired_count,
            epochs,
        )

    def _change(self, layout: Layout) -> None:
        """Commit a new layout.

        If a column changes, all rows are written again. Raises Overtaken.
        """
        self._commit()  # The rows in memory have the old layout.
        self._is_loaded = False
        changes = [] if self._store.state is None else changes_between(self._reader.layout, layout)
        if self._reader.layout.values.is_whole and not layout.values.is_whole:
            self._reader.use(layout._replace(rewrite_count=layout.rewrite_count + 1))
            unfit = f"earlier ones that do not fit them stay in {WHOLE_VALUE_COLUMN}"
            self._events.warn(f"rewriting {self._store.place}: the values have fields now; {unfit}")
            self._store.rewrite(self._state(), self._reader.rows_with_fields)
        elif changes:
            self._reader.use(layout._replace(rewrite_count=layout.rewrite_count + 1))
            self._events.warn(f"rewriting {self._store.place}: {', '.join(map(str, changes))}")
            in_table = [change.named(self._store.column_name) for change in changes]
            self._store.rewrite(self._state(), partial(retyped_rows, in_table))
        else:
            self._reader.use(layout)
            check_partitions(layout.partition_by, self._reader.empty.schema)
            self._store.commit(self._state(), self._reader.empty)
        self._is_loaded = True

    def _add(self, raw: pa.RecordBatch) -> bool:
        """Decode records, and buffer them for the next commit.

        Return False, and add no record, if new columns change the size limits of a chunk. Raises
        ClientError at a record that the sink must not pass.
        """
        # Skip the records that the table of bad records already has.
        for partition, offsets in self._bad_ahead.items():
            is_in_partition = raw["partition"].to_numpy() == partition
            is_committed = is_in_partition & np.isin(raw["offset"].to_numpy(), offsets)
            raw = raw.filter(~is_committed)
        if not len(raw):
            return True
        fitted = self._columns.fit(raw)
        if fitted is None:
            return False
        rows, good = self._reader.sorted_out(fitted.rows)
        if self._options.stops_at_bad and len(good) < len(rows):
            first_bad = rows[ERROR].is_valid().index(True).as_py()
            self._stop_before(first_bad, raw, rows, "it is a bad record")
        if fitted.conflict_row is not None:
            cause = "its schema has a type that the table's column can't hold"
            self._stop_before(fitted.conflict_row, raw, rows, cause)
        self._keep(raw, rows, good)
        return True

    def _stop_before(
        self, end: int, raw: pa.RecordBatch, rows: pa.RecordBatch, cause: str
    ) -> NoReturn:
        """Keep the rows before the index `end`, and raise ClientError. `run` then commits them."""
        self._keep(raw[:end], *self._reader.sorted_out(rows[:end]))
        partitions = raw["partition"][:end].to_pylist()
        offsets = raw["offset"][:end].to_pylist()
        for partition, offset in zip(partitions, offsets, strict=True):
            self._offsets[partition] = offset + 1
        (row,) = rows.select([PARTITION, OFFSET, ERROR])[end : end + 1].to_pylist()
        raise ClientError(
            f"stopped before {self._topic.name}-{row[PARTITION]}, offset {row[OFFSET]}, "
            f"because {cause}: {row[ERROR]}"
        )

    def _keep(self, raw: pa.RecordBatch, rows: pa.RecordBatch, good: pa.RecordBatch) -> None:
        """Hold records for the next commit. `good` has those of `rows` that have no error."""
        if len(good) < len(rows):
            self._bad.append(bad_rows(rows, raw, self._topic_id))
            self._size_bytes += self._bad[-1].nbytes
        self._rows.append(good)
        self._size_bytes += good.nbytes

    def _repair(self) -> None:
        """Move the bad records that fit the current columns to the main table. Raises Overtaken."""
        repair = Repair(self._store, self.errors, self._topic_id)
        repair.finish_earlier()
        # An earlier attempt may have been overtaken. The records that stay bad are counted again.
        self.repaired = Repaired(added=self.repaired.added)
        added: list[pa.Table] = []
        for raw in repair.records():
            while len(raw):
                self._events.polling()
                fitted = self._columns.fit(raw[: self._reader.table.rows_max])
                if fitted is not None:  # Otherwise the columns have changed, and so may `rows_max`.
                    added.append(self._keep_repaired(fitted.rows))
                    raw = raw[len(fitted.rows) :]
        self._commit()
        # This comes last, so that each record is in at least one table after a crash.
        repair.remove(added)

    def _keep_repaired(self, decoded: pa.RecordBatch) -> pa.Table:
        """Hold the rows that fit for the next commit, and return their partitions and offsets."""
        rows, good = self._reader.sorted_out(decoded)
        self._rows.append(good)
        self._size_bytes += good.nbytes
        self._repaired_count += len(good)
        self._commit_if_full()
        self.repaired.left += len(rows) - len(good)
        self.repaired.reasons += reasons_of(pa.table(rows.filter(rows[ERROR].is_valid())))
        del self.repaired.reasons[REASONS_MAX:]
        return pa.table(good.select([PARTITION, OFFSET]))

    def _commit(self) -> None:
        """Commit the buffered records and the offsets, if anything has changed.

        Raises Overtaken. After any error, `_is_loaded` stays False, so the next step loads the
        tables again.
        """
        before = self._store.state
        if not self._is_loaded or before is None or not self._has_changes_since(before):
            return
        self._is_loaded = False
        rows = self._rows
        bad = pa.Table.from_batches(self._bad, ERRORS)
        self._rows = []
        self._bad = []
        self._size_bytes = 0

        # The bad records go first. The main table's offsets must never pass an uncommitted record.
        with self._store.transaction():
            if len(bad) or self.errors.needs_commit:
                self._commit_bad(bad)
            row_count = self._commit_rows(rows)
        # After an accepted loss, the count also rises without rows.
        self.repaired.added += min(row_count, self._repaired_count - before.repaired_count)
        self._is_loaded = True
        self._due_s = time.monotonic() + self._options.interval_s
        self._copied_count += row_count + len(bad)
        self._delivered_s = self._read_s or self._delivered_s

        committed = Committed(row_count, len(bad), dict(self._offsets), reasons_of(bad))
        self._note_committed(bad)
        del rows, bad  # Merging small files needs the memory.
        self._publish_offsets()
        self._report(committed)
        for store in (self._store, self.errors) if committed.errors else (self._store,):
            store.tidy(self._events.warn)

    def _commit_rows(self, parts: list[Any]) -> int:
        """Commit what `_add` has buffered to the main table, and return the number of records."""
        rows = pa.Table.from_batches(parts, self._reader.empty.schema)
        self._store.commit(self._state(), rows)
        return len(rows)

    def _has_changes_since(self, committed: State) -> bool:
        """True if a commit is needed.

        An accepted loss of bad records also needs one, so that the next start does not stop at the
        same loss.
        """
        return (
            committed.offsets != self._offsets
            or committed.bad_count > self._bad_count
            or committed.repaired_count != self._repaired_count
            or self._store.needs_commit
            or self.errors.needs_commit
        )

    def _commit_bad(self, bad: pa.Table) -> None:
        """Add rows to the table of bad records, which is created if needed. Raises Overtaken."""
        # Check the main table first: another sink may have added columns that fit these records.
        self._store.refresh(self._topic_id)
        # A commit that creates a table has no rows.
        if self.errors.state is None:
            self.errors.commit(State(self._topic_id, {}, Layout()), bad[:0])
        before = self.errors.state
        assert before is not None
        # This table may be ahead of the main table. It then keeps its offsets and their epochs.
        offsets = dict(before.offsets)
        for partition, offset in self._offsets.items():
            offsets[partition] = max(offsets.get(partition, 0), offset)
        kept_epochs = {
            partition: each.epoch
            for partition, each in positions_of(before).items()
            if each.offset == offsets[partition]
        }
        state = State(
            self._topic_id,
            offsets,
            Layout(),
            bad_count=before.bad_count + len(bad),
            repaired_count=before.repaired_count,
            epochs=kept_epochs | self._truncations.epochs_at(offsets),
        )
        self.errors.commit(state, bad)

    def _publish_offsets(self) -> None:
        """Copy the table's offsets to a consumer group, so that tools can show the sink's lag.

        The sink never reads them from there. An idle sink repeats this, so that they do not expire.
        """
        state = self._store.state
        if state is None:
            return
        if state is self._published and time.monotonic() < self._published_s + INTERVAL_S_DEFAULT:
            return
        self._published = state
        self._published_s = time.monotonic()
        try:
            self._client.commit_offsets(self._group, self._topic, state.offsets, mark=SINK_MARK)
            self._has_publishing_failed = False
        except ClientError as error:
            if not self._has_publishing_failed:
                self._events.warn(f"the group {self._group} does not show the lag: {error}")
            self._has_publishing_failed = True
