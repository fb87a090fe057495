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
new records, and commits if a commit is due. The subclasses turn records into rows: appends/builder.py
adds one for each record, and changes/builder.py applies changes.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from threading import Semaphore
from typing import Any, ClassVar, Final

import numpy as np
import pyarrow as pa

from raftlog.client.errors import ClientError, NotAuthorized, Refused, Unreachable
from raftlog.ids import TopicId
from raftlog.jobs.runtime.work import Difference, OnReport, PossibleLoss
from raftlog.records.reading.reader import Events
from raftlog.records.schemas.registry import Failing
from raftlog.tables.client import TableClient
from raftlog.tables.declared import Wanted
from raftlog.tables.lake_partitions import PartitionField
from raftlog.tables.scan import BYTES_MAX, Offsets, Scanner, Topic, count_of

from . import INTERVAL_S_DEFAULT
from .bad_records.rows import ERRORS, Reason, reasons_of
from .bad_records.errors_table import commit_bad, find_bad_ahead
from .stores.layout import Layout
from .source.moves import move_bad_records, not_moved
from .progress import LagGroup, Progress
from .stores.refusals import refuse_other_mode, refuse_other_partitions, refuse_other_tables
from .retries import Failures, OtherTableBehind, PossiblyStale, PossiblyTruncated
from .stores.store import (
    BUFFER_BYTES,
    ERRORS_SUFFIX,
    OTHER_ERRORS_SUFFIX,
    Overtaken,
    RowsRefused,
    State,
    Store,
    wall_ms,
)
from .source.truncations import (
    Position,
    Truncation,
    Truncations,
    UnknownEpoch,
    positions_of,
    retire_bad_records,
)
from .turns import Stopped, Turn, TurnOver

# The pause before the sink looks for new records, or retries after an error.
PAUSE_S: Final = 1.0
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


class _ScanEvents(Events):
    """Turns the events of the scanner into warnings and exceptions of the sink."""

    def __init__(self, warn: Callable[[str], None], on_poll: Callable[[], None]) -> None:
        self._warn = warn
        self._on_poll = on_poll
        self.is_stopped: Callable[[], bool] = lambda: False

    def polling(self) -> None:
        if self.is_stopped():
            raise Stopped
        self._on_poll()

    def gap(self, problem: str) -> None:
        raise PossiblyStale(problem)  # The next look at the topic finds what is missing.

    def warn(self, problem: str) -> None:
        self._warn(problem)


class Sink(ABC):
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
        group = options.group or f"sink-{store.FORMAT}-{store.name}"
        self._lag_group = LagGroup(client, group, warn)
        self._topic = client.find(topic)
        self._end = self._topic  # With `until_end`, the sink stops at these end offsets.
        self._found_ms = wall_ms()  # About when the current end offsets were fetched.
        self._former_ids: set[TopicId] = set()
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
        self._due_s = 0.0  # The first commit is due as soon as the sink has caught up.
        self._refresh_due_s = time.monotonic() + options.interval_s
        # The records before these offsets are in the tables, or buffered in the next two lists.
        self._offsets: dict[int, int] = {}
        self._rows: list[Any] = []  # The parts for `_commit_rows`.
        self._bad: list[pa.RecordBatch] = []
        self._size_bytes = 0
        # By partition, the offsets of the bad records that were committed ahead of the main table.
        self._bad_ahead: dict[int, np.ndarray] = {}
        self._progress = Progress()
        self._failures = Failures(waits_for_outages=not options.until_end)
        self._turn = Turn()

    @property
    @abstractmethod
    def _layout(self) -> Layout: ...

    @property
    @abstractmethod
    def _chunk_limits(self) -> tuple[int, int | None]:
        """The `rows_max` and the `part_bytes` of a scan."""

    @abstractmethod
    def _use(self, layout: Layout) -> None:
        """Read all further records with this layout."""

    @abstractmethod
    def _create(self, scanner: Scanner) -> bool:
        """Create the table with the columns that the records of the topic need.

        Return False if the topic has no record yet.
        """

    @abstractmethod
    def _declare(self) -> None:
        """Give the table the declared types. It is called before each scan. Raises Overtaken."""

    @abstractmethod
    def _add(self, raw: pa.RecordBatch) -> bool:
        """Buffer records for the next commit.

        Return False, and add no record, if the scan must start again. Raises ClientError at a
        record that the sink must not pass.
        """

    @abstractmethod
    def _commit_rows(self, parts: list[Any]) -> int:
        """Commit what `_add` has buffered to the main table, and return the number of records."""

    @abstractmethod
    def _repair(self) -> None:
        """Move the bad records that fit the current columns to the main table. Raises Overtaken."""

    def run(
        self,
        is_stopped: Callable[[], bool] = lambda: False,
        report: OnReport = lambda _report: None,
    ) -> bool:
        """Copy records. Return True at the end of the topic, or False if the sink was stopped.

        The records that were read are committed, also before a ClientError is raised.
        """
        self._events.is_stopped = is_stopped
        self._progress.on_report = report
        try:
            return self._run()
        except (Stopped, ClientError) as error:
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
        self._turn = Turn(duration_s, long_turns)
        is_at_end = self.run(is_stopped, report)
        self._report_lag()
        return is_at_end

    @property
    def has_table(self) -> bool:
        return self._store.state is not None

    @property
    def awaits_other_tables(self) -> bool:
        """True if the table has refused rows that it may take once others have changed."""
        return False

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
                        self._progress.error = None
                        self._progress.is_idle = True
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
            except (
                Unreachable,
                Refused,
                Failing,
                PossiblyStale,
                UnknownEpoch,
                OtherTableBehind,
            ) as error:
                self._progress.error = str(error)
                self._are_positions_checked = False  # The cluster may come back with other logs.
                if failures.is_empty:
                    self._events.warn(f"{str(error).removesuffix(';')}; trying again")
                if not failures.may_retry(error):
                    raise
                with suppress(Overtaken, Unreachable):
                    self._commit()
                self._pause()

    def _report_lag_if_due(self) -> None:
        if self._progress.is_due:
            self._report_lag()

    def _report_lag(self) -> None:
        differences = (Difference(self._store.place, each) for each in self._reasons())
        self._progress.report(self._lag_records(), self._warnings(), differences)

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

    def _review(self, scanner: Scanner) -> None:  # noqa: B027 - only for upserts
        """Find out whether the committed table differs. It is called before and after reading."""

    def _note_committed(self, bad: pa.Table) -> None:  # noqa: B027 - only for upserts
        """Take note of a commit with these bad records."""

    def _lag_records(self) -> int | None:
        """Return the number of offsets that the table lacks, or None if that is not known."""
        if not self._is_loaded:
            return None
        return self._progress.lag_records(self._store.state, self._topic.offsets)

    def _pause(self) -> None:
        if self._turn.is_limited:
            raise TurnOver
        self._events.polling()
        time.sleep(min(PAUSE_S, self._options.interval_s))
        self._events.polling()

    def _step(self, scanner: Scanner) -> bool:
        """Read to the current end of the topic.

        Return False if the topic was deleted and created again. The caller then needs a new
        scanner.
        """
        self._progress.is_idle = False
        started_s = time.monotonic()
        if not self._options.until_end:
            self._found_ms = wall_ms()
        found = self._find_topic()
        if found.id in self._former_ids:
            raise PossiblyStale(f"{found.name}: a broker still has the topic that was deleted")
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
            self._progress.delivered_s = started_s
            return True
        self._declare()
        self._check_positions(scanner)
        self._review(scanner)

        while not self._scan(scanner):
            pass
        if not self._is_waiting:
            self._progress.read_s = started_s
            if self._store.state is not None and self._store.state.offsets == self._offsets:
                self._progress.delivered_s = started_s
        is_last_step = self._options.until_end or self._turn.is_limited
        if is_last_step or time.monotonic() >= self._due_s:
            self._commit()
            self._refresh()
            self._lag_group.publish(self._topic, self._store.state)
        if self._options.repairs and self.errors.state is not None:
            self._repair()
        self._review(scanner)
        return True

    def _find_topic(self) -> Topic:
        try:
            return self._client.find(self._topic.name)
        except Refused:
            raise
        except ClientError as error:  # A partition has no leader, for example.
            raise Unreachable(str(error)) from None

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
                if self._turn.is_over and not self._rows:  # An early commit makes smaller files.
                    raise TurnOver
        return True

    def _check_compaction(self) -> None:  # noqa: B027 - only for upserts
        """Raise PossibleLoss if the table may need unread records that compaction has removed."""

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
        self._progress.read_s = None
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
        refuse_other_tables(self._store, self.errors, self._topic.name)
        if state is not None:
            refuse_other_mode(self.place, state.layout, upserts=self._options.upserts)
            self._check_for_loss(state)
            refuse_other_partitions(self.place, state.layout, self._options.partition_by)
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

    def _continue_from(self, state: State) -> None:
        """Take the offsets, the counters and the layout of the loaded main table."""
        self._repaired_count = max(state.repaired_count, self._removed_count)
        self._offsets = dict(state.offsets) or self._starts()
        self._truncations.begin(state)
        self._are_positions_checked = False
        self._bad_ahead = find_bad_ahead(self.errors, self._topic_id, self._offsets)
        self._use(state.layout)
        for store in (self.errors, self._store):
            store.keep_acceptance()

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
                raise PossiblyTruncated(
                    f"{name} ends at offset {kept.stop}, "
                    f"but the table has its records up to {offset}; the partition has lost records"
                )
            end = self._end.offsets.get(partition, range(0)) if self._options.until_end else kept
            unread[partition] = range(offset, end.stop)
        return unread

    def _skip_deleted_start(self) -> None:
        """Let a new table begin where the topic begins after the check of its types."""
        offsets = self._client.retained(self._topic, self._topic.offsets, self._events.warn)
        self._topic = self._topic._replace(offsets=offsets)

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
        self._progress.note_commit(row_count + len(bad))

        committed = Committed(row_count, len(bad), dict(self._offsets), reasons_of(bad))
        self._note_committed(bad)
        del rows, bad  # Merging small files needs the memory.
        self._lag_group.publish(self._topic, self._store.state)
        self._report(committed)
        for store in (self._store, self.errors) if committed.errors else (self._store,):
            store.tidy(self._events.warn)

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
        commit_bad(self.errors, bad, self._topic_id, self._offsets, self._truncations)
