"""Writes the rows of a query into a topic, in one transaction with the offsets of each step."""

from __future__ import annotations

import secrets
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain
from typing import Final

import duckdb
import pyarrow as pa

from raftlog.base.codes import Code
from raftlog.base.ids import STEP_HEADER, WINDOW_HEADER
from raftlog.clients.admin.queries.groups import commits_of, delete_offsets, stable_commits_of
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.errors import (
    InvalidArgument,
    NotAuthorized,
    Refused,
    Transient,
    Unreachable,
)
from raftlog.clients.records.captured.erasure import PERIOD, PERIOD_MS_DEFAULT
from raftlog.clients.records.librdkafka_producer.expiry import (
    JOB_INTERVAL_S,
    ExpiryWatch,
    expiry_configs,
)
from raftlog.clients.records.librdkafka_producer.partitioners import (
    choose_partitioner,
    named_partitioner,
    partition_of,
)
from raftlog.clients.records.librdkafka_producer.recent_records import recent_records
from raftlog.clients.records.librdkafka_producer.topic_partitioner import (
    NAMES,
    USUAL,
    partitioner_of,
)
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.text.record_types import Headers, Record
from raftlog.pipelines.job_state.gaps import clear_gap, note_gap
from raftlog.pipelines.job_state.positions import Retention
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of
from raftlog.pipelines.jobs.runtime.work import Fenced, Link, PossibleLoss, PossiblyTruncated
from raftlog.pipelines.jobs.runtime.writer import (
    TRANSACTION_S_MAX,
    TimeoutRefused,
    TransactionalWriter,
    timeout_limit_s,
)
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Offsets, Scanner, Topic
from raftlog.pipelines.tables.typed_records import Guessed

from . import set_aside, target_topic
from .continuation import change_text, layout_of, position_to_continue
from .grid import Grid
from .options import Options, group_of
from .output import INCOMPLETE, BadRecord, Firsts, Output
from .position import Position, of_other_sources, position_in
from .retention import refuse_expiring_table, retention_problems
from .row_records import RowRecords
from .rows_ahead import RowsAhead
from .step_header import Tail, named_in, rows_after, tail_of, windows_after
from .target_topic import SIZE_LIMIT, TIME_TYPE
from .view_rows import ViewRows
from .window_index import WindowIndex
from .window_rows import WindowRows
from .windows import is_cut

REFRESH_S: Final = 2.0  # The job notices this soon that its bad records were deleted.
COMMIT_S: Final = 20  # This much of a transaction's time is left for a batch and the commit.
ESTIMATE_AFTER_S: Final = 5.0  # After sending for this long, a view estimates its whole step.
AHEAD: Final = "that are newer than the offsets, as after a restore or a failover"
ADVICE: Final[Mapping[int, str]] = {
    Code.MESSAGE_TOO_LARGE: "raise max.message.bytes of the topic",
    Code.INVALID_TIMESTAMP: "raise the topic's limits for the timestamps of messages",
    Code.INVALID_RECORD: (
        "a compacted topic needs --key; if it was made compacted by mistake, "
        "set its cleanup.policy back to delete"
    ),
    Code.POLICY_VIOLATION: "if the topic is a mirror, promote it first",
    Code.OFFSET_METADATA_TOO_LARGE: (
        "the offsets can't store the types of so many columns; select fewer, "
        "or raise the brokers' offset.metadata.max.bytes"
    ),
}


class _TooSlow(Exception):
    """The rows of a view need more time than a usual transaction has."""


class Target(Output):
    def __init__(
        self, client: TableClient, options: Options, events: Events, say: Callable[[str], None]
    ) -> None:
        assert options.target is not None
        self._name = options.target
        self._group = group_of(options.target)
        self._client = client
        self._options = options
        self._events = events
        self._say = say
        self._writer = secrets.token_hex(8)
        self._has_claimed = False
        self._set_aside = set_aside.SetAside(client, options.target, events)
        self._refresh_s = 0.0
        self._opened = ExitStack()

    def close(self) -> None:
        self._opened.close()

    # --- starting ---

    def start(self, source: Topic, fingerprint: str) -> Position | None:
        self.close()
        self._check_source(source.name)
        # This is before fencing, so that a mistaken command does not disturb the running one.
        stored = position_in(commits_of(self._client.brokers, self._group), source.name)
        if self._has_claimed and stored is not None and stored.facts.writer != self._writer:
            raise Fenced(
                f"another instance has taken over writing {self._name}, so this one ends. "
                "Nothing is lost"
            )
        self.is_partial = stored is not None and stored.facts.is_partial
        self.is_in_long_step = False
        self._is_new = stored is None
        tail = self._tail()
        self.named = set() if self.is_view else named_in(tail)
        return position_to_continue(self._options, stored, fingerprint, tail.step, source)

    def _check_source(self, name: str) -> None:
        self._source_configs = self._client.topic_configs(name)
        self.retention = Retention.of(self._source_configs)
        if self._options.window_ms and "compact" in self._source_configs.get("cleanup.policy", ""):
            raise InvalidArgument(
                f"{name} is compacted, so a window could not be computed again from it. "
                "If it has events, copy them into another topic with a query without --window, "
                "and read that. If it is a table or has the rows of windows, give --latest or "
                "--latest-rows instead of --window"
            )

    def prepare(
        self, source: Topic, position: Position, *, is_text: bool, guessed: Guessed
    ) -> Position:
        self._source = source.name
        self._link = Link(source.name, self._name, self._group)
        self._records: list[Record] = []
        self._view_records: Iterator[pa.RecordBatch] = iter(())
        self._expiry_watch = ExpiryWatch(JOB_INTERVAL_S)
        configs = self._configs = self._ensure_target(source)
        session = self._client.session()
        self._expiry_configs = partial(expiry_configs, session)  # They may change during the run.
        self._partitioner = self._find_partitioner(position, configs)
        self._transactions = self._new_writer(TRANSACTION_S_MAX)

        # Until it was fenced, the last instance may have committed more.
        self._topic = target_topic.settled(self._client, self._name, self._events)
        commits = stable_commits_of(self._client.brokers, self._group)
        stored = position_in(commits, source.name)
        self._last_commit = _author_of(stored)
        tail = self._tail()
        last_step = tail.step
        self._row_records = RowRecords(
            self._options.key,
            is_text=is_text,
            guessed=guessed,
            named=self.named,
            warn=self._events.warn,
        )
        continued = position_to_continue(
            self._options, stored, position.facts.fingerprint, last_step, source
        )
        if continued and stored and continued.facts.fingerprint != stored.facts.fingerprint:
            continued = continued.with_facts(types=position.facts.types)
            self._say(change_text(self._options, continued, source.name))
        if continued is not None and continued.facts.types != position.facts.types:
            raise Unreachable(f"another instance has just begun to write {self._name}")
        if continued is None and stored is not None and stored.facts.step and last_step is None:
            self._say(f"{self._name} is new, so the query reads {source.name} from its start")
        elif (
            continued is None and stored and stored.facts.fingerprint != position.facts.fingerprint
        ):
            # A short name may mean another topic by now.
            read = sorted({source.name, *self._options.latest, *self._options.latest_rows})
            self._say(f"the query or its topics have changed; it now reads {', '.join(read)}")
        # An earlier query of another topic must not continue from its offsets into these rows.
        foreign = of_other_sources(commits, source.name)
        if foreign := [key for key in foreign if key.topic not in position.others]:
            with suppress(NotAuthorized):
                delete_offsets(self._client.brokers, self._group, foreign)
        self._key_partitions = len(self._topic.offsets)
        # In a compacted target, a key that moved to an added partition would leave its old row.
        if continued and last_step and "compact" in configs.get("cleanup.policy", ""):
            self._key_partitions = continued.facts.key_partitions or self._key_partitions
        position = (continued or position).with_facts(
            writer=self._writer,
            layout=layout_of(self._options, source.name),
            key_partitions=self._key_partitions,
        )
        self._step = max(position.facts.step, last_step or 0)

        self._scanner = Scanner(self._client.session(), self._topic, self._events)
        self._opened.callback(self._scanner.close)
        if size_ms := self._options.window_ms:
            self._grid = Grid.of(size_ms, self._options.time_zone)
            self._index = WindowIndex(self._client, self._scanner, self._grid)
        self._windows = WindowRows(self._events.warn, self._options.after_edit)
        self._compare_rows(source, continued, tail)
        self._set_aside.begin(position.facts.run)
        self.problems = self._set_aside.problems
        self._committed = position
        return position

    def _find_partitioner(self, position: Position, configs: Mapping[str, str]) -> str:
        """Return the partitioner of the client properties, or else that of the target's keys.

        Raises InvalidArgument if a query without offsets would split the keys.
        """
        session = self._client.session()
        if named_partitioner(None, session.properties) is not None:
            return choose_partitioner(None, session.properties)
        count = partition_count_of(self._client.brokers, self._name)
        if count <= 1:  # It is 0 if this broker does not know the new topic yet.
            return USUAL
        if is_compacted := "compact" in configs.get("cleanup.policy", ""):
            count = min(count, position.facts.key_partitions or count)
        recent = recent_records(session, self._name)
        found = partitioner_of(self._name, recent, count, is_compacted=is_compacted)
        # Views and windows look up the partition of each key that they write again.
        is_hashed = self._options.key and not (self.is_view or self._options.window_ms)
        if found.refusal and is_hashed and self._is_new:
            raise InvalidArgument(
                f"{self._name} has keys in other partitions than the query would choose, so it "
                "would split them. Choose another target. To write anyway, put "
                f"partitioner={NAMES[found.name]} into the client properties (--client-config)"
            )
        return found.name

    def _new_writer(self, timeout_s: int) -> TransactionalWriter:
        return TransactionalWriter(
            self._client.session(),
            self._group,
            [self._name],
            message_bytes_max=int(self._configs[SIZE_LIMIT]),
            timeout_s=timeout_s,
            # An outage must show as soon in a long transaction as in a usual one.
            settings={
                "partitioner": self._partitioner,
                "message.timeout.ms": TRANSACTION_S_MAX * 1000,
            },
            advice=ADVICE,
            on_wait=lambda _waited_s: self._events.polling(),
        )

    # --- rows that do not match the offsets ---

    def _compare_rows(self, source: Topic, continued: Position | None, tail: Tail) -> None:
        self.windows_ahead = ()
        self._ahead = RowsAhead()
        self._held: Position | None = None  # It is committed while rows are ahead.
        self._stored_step = continued.facts.step if continued else 0
        stored = continued and (continued.offsets, continued.last_records)
        self._mismatch = event_of(str(self._topic.id), tail.step, self._stored_step, stored)
        size_ms = self._options.window_ms
        if continued is None and tail.step is None:
            clear_gap(self._client.brokers, self._link)
        elif self.is_view:
            return  # It compares all rows anyway.
        elif continued is None:
            # In all other cases, `skip_written` finds out whether the result is whole.
            if size_ms or not tail.step or any(each.start for each in source.offsets.values()):
                self.note_gap(f"{self._name} had rows, but the query had lost its offsets")
        elif self._step > self._stored_step and size_ms:
            self._events.warn(f"{self._name} has rows {AHEAD}; computing their windows again")
            self.windows_ahead = self._windows_after(self._stored_step)
        elif (tail.step or 0) < self._step and tail.is_intact:
            self._accept(
                f"{self._name} has lost its newest rows, as in an unclean election or a power cut",
                "Choose another target, or continue without them with "
                + self._options.command_for("accept-loss"),
                Incident(self._mismatch),
            )
            # The next start must not find this loss again. But step 0 would mean that the query
            # has never written a row.
            self._step = tail.step or self._step

    def skip_written(self, unread: Offsets, rows: Iterable[pa.Table]) -> None:
        if self._options.window_ms or self._step <= self._stored_step:
            return
        self._events.warn(f"{self._name} has rows {AHEAD}; looking for their records, to skip them")
        self._ahead_ends = {number: each.stop for number, each in unread.items()}
        self._ahead = RowsAhead(
            keeps_times=self._configs.get(TIME_TYPE) != "LogAppendTime",
            is_compacted="compact" in self._configs.get("cleanup.policy", ""),
        )
        if count := self._ahead.match(
            rows_after(self._stored_step, self._scanner, self._topic),
            chain.from_iterable(map(self._row_records.of_step, rows)),
            bytes_max=self._options.memory_bytes,
        ):
            # In a chain, the query before this one may be writing those records again just now.
            may_wait = (
                not self._options.until_end
                and tail_of(self._client, self._source, self._events).step
            )
            self._accept(
                f"{self._name} has rows {AHEAD}, and no record was found for {count:,} of them: "
                f"{self._source} has lost it, the query gives other rows now, "
                "or --memory is too small",
                f"If a job writes {self._source}, let it catch up first. Otherwise choose another "
                f"target, or use {self._options.command_for('accept-loss')}, which keeps these "
                "rows, and may repeat only them",
                Incident(self._mismatch, count),
                PossiblyTruncated if may_wait else PossibleLoss,
            )

    def take_back(self, problem: str) -> None:
        if self._options.window_ms:
            self.windows_ahead = self._windows_after(0)
            newest = self._windows_after(self._step - 1)
            source = self._client.find(self._source)
            if not newest or not any(is_cut(each, source) for each in self.recall(newest).values()):
                return
        # Consumers may have read appended rows. A window that retention has cut can't be computed.
        self.note_gap(problem)

    def note_gap(self, problem: str) -> None:
        note_gap(self._client.brokers, self._link, problem, warn=self._events.warn)

    def _accept(
        self, problem: str, advice: str, doubt: Incident, error: type[PossibleLoss] = PossibleLoss
    ) -> None:
        self._options.require(doubt, error(f"{problem}. {advice}"))
        self._say(f"{problem}; continuing after this loss")
        self.note_gap(problem)

    def _windows_after(self, step: int) -> set[int]:
        return windows_after(step, self._scanner, self._topic, self._grid)

    def _to_commit(self, position: Position) -> Position:
        """Keep the first position while rows are ahead. With `random()`, some may never come."""
        if self._ahead and any(position.offsets[n] < end for n, end in self._ahead_ends.items()):
            self._held = self._held or position
            return self._held
        self._ahead = RowsAhead()
        return position.with_facts(step=self._step)

    # --- the topic ---

    def _tail(self) -> Tail:
        return tail_of(self._client, self._name, self._events)

    def _ensure_target(self, source: Topic) -> Mapping[str, str]:
        """Create the target if it is missing, and return its configs."""
        has_windows = self._options.window_ms is not None
        if self._name not in self._client.topic_names():
            configs = target_topic.configs_for(
                self._source_configs,
                has_windows=has_windows or self.is_view,
                has_own_times=self.has_own_times,
            )
            if self.is_view:  # Its rows must not outlive those of a captured table.
                configs[PERIOD] = str(PERIOD_MS_DEFAULT)
            target_topic.create(self._client, self._name, len(source.offsets), configs, self._say)
            if self.has_own_times:
                self._say(f"{self._name} has no retention.ms, since its rows may have old times")
        found = self._client.topic_configs(self._name)
        if has_windows and found.get(TIME_TYPE) == "LogAppendTime":
            raise InvalidArgument(
                f"{self._name} has {TIME_TYPE}=LogAppendTime, but rows need their window's time"
            )
        if self.is_view:
            refuse_expiring_table(self._name, found)
        for problem in retention_problems(
            self._options,
            source.name,
            self.retention,
            Retention.of(found),
            has_own_times=self.has_own_times,
        ):
            self._events.warn(problem)
        return found

    # --- writing ---

    def add(self, rows: pa.Table) -> None:
        for record in self._row_records.of_step(rows):
            number = None
            if record.key and self._key_partitions < len(self._topic.offsets):
                number = partition_of(record.key, self._key_partitions, self._partitioner)
            self._records.append(record if number is None else record._replace(partition=number))

    def recall(self, starts_ms: Collection[int]) -> dict[int, Firsts]:
        self._check_source(self._source)  # Its configs may have changed since the start.
        topic = target_topic.settled(self._client, self._name, self._events)
        self._index.cover(topic, min(starts_ms))
        return self._windows.recall(starts_ms, self._index.records(set(starts_ms)))

    def replace(self, start_ms: int, rows: pa.Table, firsts: Firsts) -> int:
        self._records += self._windows.changes(start_ms, rows, firsts, self._row_records.of_window)
        return self._windows.size_bytes(start_ms)

    def recall_view(self, database: duckdb.DuckDBPyConnection) -> None:
        topic = target_topic.settled(self._client, self._name, self._events)
        self._view_rows = ViewRows(
            database,
            lambda rows: self._row_records.of_view(self._staged(rows)),
            self._events.warn,
            self._options.after_edit,
        )
        records = (self._staged(raw) for raw, _ in self._scanner.chunks(topic.offsets))
        self._view_rows.recall(records, partition_count=len(topic.offsets))

    def replace_view(self, rows: pa.Table, scope: str | None) -> int:
        self._view_records = self._view_rows.changes(rows, scope)
        return self._view_rows.size_bytes

    def _staged(self, rows: pa.Table) -> pa.Table:
        """Count rows as progress, so that a long step is not taken for a stuck one."""
        self.staged_count += len(rows)
        self._events.polling()
        return rows

    def forget(self, start_ms: int) -> None:
        self._windows.forget(start_ms)

    def commit(self, position: Position, bad: Sequence[BadRecord]) -> None:
        records = self._ahead.unwritten(self._records) if self._ahead else self._records
        self._records = []
        if bad:
            self._set_aside.refresh()
            bad = self._set_aside.unwritten(bad)
        if bad and not self._set_aside.exists:
            size_limit = target_topic.limit_for_errors(int(self._source_configs[SIZE_LIMIT]))
            # If these records expired, the job would be healthy with a result that lacks them.
            unlimited = {"retention.ms": "-1", "retention.bytes": "-1", "cleanup.policy": "delete"}
            configs = {SIZE_LIMIT: str(size_limit), **unlimited}
            target_topic.create(self._client, self._set_aside.topic, 1, configs, self._say)
            self._set_aside.refresh()

        if records:
            self._step += 1
        try:
            if self.is_view:
                self._write_view(position)
            else:
                self._write(records, bad, self._to_commit(position))
        except Refused as error:
            if error.code == Code.MESSAGE_TOO_LARGE and self._follow_size_limit():
                raise Transient(f"raised {SIZE_LIMIT} to follow {self._source}") from None
            raise
        self._has_claimed = True
        if bad:
            self._set_aside.note_commit(bad)
        self.problems = self._set_aside.problems

    def _follow_size_limit(self) -> bool:
        """Let both topics take what the source takes now. Return True if a limit was raised."""
        size_bytes = int(self._client.topic_configs(self._source)[SIZE_LIMIT])
        is_raised = target_topic.raise_limit(self._client, self._name, size_bytes)
        if self._set_aside.exists:
            size_bytes = target_topic.limit_for_errors(size_bytes)
            is_raised |= target_topic.raise_limit(self._client, self._set_aside.topic, size_bytes)
        return is_raised

    def _write(self, rows: list[Record], bad: Sequence[BadRecord], position: Position) -> None:
        oldest_ms = min((row.timestamp_ms for row in rows if row.timestamp_ms > 0), default=0)
        if text := self._expiry_watch.warning(self._name, oldest_ms, self._expiry_configs):
            self._events.warn(text)
        headers = [*self._row_records.headers, (STEP_HEADER, b"%d" % self._step)]
        with self._transactions.transaction() as produce:
            self._send(produce, self._name, rows, headers)
            self._send(produce, self._set_aside.topic, self._set_aside.records_of(bad), [])
            self._send_position(position, has_rows=bool(rows))

    def _write_view(self, position: Position) -> None:
        """Write one transaction, if the cluster allows that.

        After a kill, readers wait until the open transaction expires. So only a step that has
        proved too slow gets a long timeout.
        """
        batches = list(map(self._staged, self._view_records))
        self._view_records = iter(())
        self._step += bool(batches)
        with suppress(_TooSlow):
            self._commit_batches(deque(batches), position, TRANSACTION_S_MAX)
            return
        self.is_in_long_step = True
        timeout_s = self._use_longest_timeout()
        unsent = deque(batches)
        while unsent:
            self._commit_batches(unsent, position, timeout_s)
        self._use_timeout(TRANSACTION_S_MAX)
        self.is_in_long_step = False

    def _commit_batches(
        self, unsent: deque[pa.RecordBatch], position: Position, timeout_s: int
    ) -> None:
        """Commit as many batches as the time allows. Only the last one moves the offsets."""
        has_rows = bool(unsent)
        with self._transactions.transaction() as produce:
            self._send_for(timeout_s - COMMIT_S, produce, unsent)
            if unsent:
                self.is_partial = True
                self._events.warn(INCOMPLETE)
                position = self._committed.with_facts(is_partial=True)
            position = self._to_commit(position)
            self._send_position(position, has_rows=has_rows)
        self._committed = position
        self._last_commit = _author_of(position)
        self._has_claimed = True
        self.is_partial = position.facts.is_partial

    def _send_for(
        self, duration_s: float, produce: Callable[..., object], unsent: deque[pa.RecordBatch]
    ) -> None:
        """Send batches until the time is over. A usual step raises _TooSlow instead."""
        step = (STEP_HEADER, b"%d" % self._step)
        headers = [(WINDOW_HEADER, b""), *self._row_records.headers, step]
        began_s = time.monotonic()
        count = len(unsent)
        while unsent:
            self._send_batch(produce, self._staged(unsent.popleft()), headers)
            if not unsent:
                return
            self._transactions.flush()
            took_s = time.monotonic() - began_s
            estimate_s = took_s * count / (count - len(unsent))
            if not self.is_in_long_step and took_s >= ESTIMATE_AFTER_S and estimate_s >= duration_s:
                raise _TooSlow
            if took_s >= duration_s:
                return

    def _use_longest_timeout(self) -> int:
        timeout_s = timeout_limit_s(self._client.brokers, self._group)
        while timeout_s > TRANSACTION_S_MAX:
            with suppress(TimeoutRefused):  # ACLs may have hidden a lower limit.
                return self._use_timeout(timeout_s)
            timeout_s = timeout_s * 2 // 3
        return self._use_timeout(TRANSACTION_S_MAX)

    def _use_timeout(self, timeout_s: int) -> int:
        """Replace the writer, and return its timeout."""
        self._check_last_commit()  # A new writer would fence the successor of this instance.
        self._transactions = self._new_writer(timeout_s)
        self._check_last_commit()  # Until it was fenced, a successor could still commit.
        return timeout_s

    def _check_last_commit(self) -> None:
        stored = position_in(stable_commits_of(self._client.brokers, self._group), self._source)
        if _author_of(stored) != self._last_commit:
            raise Unreachable(f"another instance has just begun to write {self._name}")

    def _send_batch(
        self, produce: Callable[..., object], batch: pa.RecordBatch, headers: Headers
    ) -> None:
        for key, value, partition in zip(*batch.to_pydict().values(), strict=True):
            try:
                produce(self._name, value, key, partition, headers=headers)
            except BufferError:
                self._transactions.flush()
                produce(self._name, value, key, partition, headers=headers)

    def _send_position(self, position: Position, *, has_rows: bool) -> None:
        if has_rows:
            topic_id, partition_count = self._client.id_and_partition_count(self._name)
            # librdkafka finds a topic by its name, but a new topic of that name needs all rows.
            if topic_id != self._topic.id:
                raise Unreachable(f"{self._name} was deleted")
            if partition_count != len(self._topic.offsets):  # A start finds each key again.
                raise Unreachable(f"{self._name} has new partitions")
        self._transactions.send_offsets(position.commits(self._source))

    def _send(
        self, produce: Callable[..., object], topic: str, records: list[Record], headers: Headers
    ) -> None:
        for key, value, own, partition, time_ms, *_ in records:
            try:
                produce(topic, value, key, partition, timestamp=time_ms, headers=[*own, *headers])
            except BufferError:
                self._transactions.flush()
                produce(topic, value, key, partition, timestamp=time_ms, headers=[*own, *headers])

    def refresh(self) -> None:
        if self.problems and time.monotonic() >= self._refresh_s:
            self._refresh_s = time.monotonic() + REFRESH_S
            self._set_aside.refresh()
            self.problems = self._set_aside.problems


def _author_of(position: Position | None) -> tuple[str, int] | None:
    """Return the instance and the step that have committed a position."""
    return None if position is None else (position.facts.writer, position.facts.step)
