"""Gives a query the present rows of its tables and its files."""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import ExitStack, closing
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.text.display import duration_text
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.retries import pause
from raftlog.pipelines.jobs.runtime.work import PossiblyStale
from raftlog.pipelines.tables.changes.captured import gone_gap
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.formats.places import simple_types
from raftlog.pipelines.tables.query_uses import name_in_query
from raftlog.pipelines.tables.scan import Chunk, Offsets

from .capture_waits import CaptureClock, CaptureWait
from .common_point import Awaited, CommonPoint, why_no_common_point
from .live_table import LiveTable
from .named_topics import local_zone_of
from .options import Options
from .query import Query

WAIT_S: Final = 0.2
POLL_S: Final = 0.1  # During a wait that is probably short.
CHUNK_WAIT_S_MAX: Final = 10.0  # Then the step ends, and its commit keeps the offsets alive.
RESTART_S_MAX: Final = 30.0  # With --until-end, a stream waits this long for a stopped capture.


class Lookups:
    """The tables are open until `stack` is closed. All methods raise ClientError."""

    def __init__(
        self, client: TableClient, query: Query, options: Options, events: Events, stack: ExitStack
    ) -> None:
        self.tables = [
            stack.enter_context(closing(LiveTable(client, name, query, options, events)))
            for name in query.tables
        ]
        self.problems: list[str] = []  # Why the result may be wrong at present.
        self.incomplete_table: str | None = None  # It has rows whose values can't be read.
        self._client = client
        self._query = query
        self._options = options
        self._events = events
        self._versions: list[int] = []
        self._point = CommonPoint(client, self.tables)
        self._clocks: defaultdict[str, CaptureClock] = defaultdict(CaptureClock)
        self._table_wait = CaptureWait(client.brokers, events.warn)
        self._record_wait = CaptureWait(client.brokers, events.warn)
        self._warning: str | None = None
        self._old_topics: set[str] = set()  # The tables whose age was printed.
        self._stopped_captures: set[str] = set()  # Records no longer wait for these.
        unzoned = () if options.time_zone else query.tables
        self._local_zones = {name: local_zone_of(client.brokers, name) for name in unzoned}

    @property
    def notes(self) -> list[str]:
        """What the query waits for, and how old the tables are that it does not wait for."""
        wait = self._table_wait.note or self._record_wait.note
        return [*([wait] if wait else []), *self._ages().values()]

    @property
    def gaps(self) -> list[Problem]:
        """The tables that are gone or lack keys. A stream's rows stay, even if a table recovers."""
        is_lasting = not self._query.is_view
        found = [gone_gap(each.definition, each.topic) for each in self.tables]
        found += [each.missing_keys.gap(is_lasting=is_lasting) for each in self.tables]
        return list(filter(None, found))

    def gaps_of_use(self) -> list[Problem]:
        """Return the gaps that a stream keeps if it looks up records now."""
        found = (gone_gap(each.definition, each.topic, is_used=True) for each in self.tables)
        return list(filter(None, found))

    @property
    def has_explained_wait(self) -> bool:
        return self._table_wait.is_explained or self._record_wait.is_explained

    def refresh(self) -> bool:
        """Read all that is new, and return True if anything has changed."""
        self._read_tables()
        self._warn_of_captures()
        self._query.use_definitions(
            {table.topic.name: table.definition for table in self.tables if table.definition}
        )
        versions = [table.version for table in self.tables]
        is_changed = versions != self._versions
        self._versions = versions
        for table in self.tables if is_changed else ():
            self._check_zone(table)
            self._query.use_meanings(table.topic.name, table.content.meanings)
            self._query.use_table(
                table.topic.name, table.content.rows, table.schema, table.content.traced_types
            )
        is_changed |= self._query.refresh_files()
        problems = [self._query.file_problem, *(table.find_problem() for table in self.tables)]
        if any(problems) and not self.problems:
            self._events.warn(LogOnly("; ".join(filter(None, problems))))
        self.problems = list(filter(None, problems))
        incomplete = (each.topic.name for each in self.tables if each.lacks_values)
        self.incomplete_table = next(incomplete, None)
        return is_changed

    def _check_zone(self, table: LiveTable) -> None:
        """Refuse to use the times of local days in UTC, unless the user has chosen that."""
        name = table.topic.name
        if (zone := self._local_zones.get(name)) is None:
            return
        for place, kind in simple_types(pa.struct(table.schema)):
            if getattr(kind, "tz", None) and self._query.has_word(name_in_query(place)):
                raise InvalidArgument(
                    f"{name} was computed in the time zone {zone}, so its dates may be a day off "
                    "in UTC. To continue in UTC, give --time-zone UTC. To keep the dates, give "
                    + self._options.with_new(f"--time-zone {zone}")
                )

    def count_unread(self) -> int:
        """Return how many offsets the tables have gained since `refresh`. This reads no records."""
        return sum(
            max(kept.stop - table.position.offsets.get(number, 0), 0)
            for table in self.tables
            for number, kept in self._client.find(table.topic.name).offsets.items()
        )

    def wait_for_captures(self, chunk: Chunk, seen: Offsets) -> bool:
        """Bring the tables up to the time of a stream's records. Return False if that takes long.

        The stream had the offsets `seen` before the last `refresh`.
        """
        began_s = time.monotonic()
        while capture := self._late_capture(chunk, seen):
            what = f"the changes up to the next records of {self._query.topic}"
            self._continue_wait(self._record_wait, Awaited(capture, what))
            if time.monotonic() - began_s >= CHUNK_WAIT_S_MAX:
                return False
            if self._has_news():
                self.refresh()
        self._record_wait.end()
        return True

    def _has_news(self) -> bool:
        """True if a capture has come further, or may be gone. This costs less than `refresh`."""
        known = self._point.progress
        is_long = self._record_wait.note is not None
        return is_long or self._client.definitions.progress_of(list(known)) != known

    def _late_capture(self, chunk: Chunk, seen: Offsets) -> str | None:
        late = None
        for table in self.tables:
            if not (table.has_checkpoints and len(chunk.batch)):
                continue
            if table.capture in self._stopped_captures:
                continue
            heartbeat = self._point.progress[table.topic.name].heartbeat
            if heartbeat is not None and not heartbeat.is_continuous:
                continue
            time_ms = pc.max(chunk.batch["timestamp_ms"]).as_py()
            if heartbeat is None or not self._clocks[table.capture].has_passed(
                heartbeat,
                time_ms=time_ms,
                now_ms=int(time.time() * 1000),
                offsets=chunk.offsets,
                seen=seen,
            ):
                late = table.capture
        return late

    def _read_tables(self) -> None:
        offsets = [table.position.offsets for table in self.tables]
        while awaited := self._point.read(self._options.memory_bytes):
            self._continue_wait(self._table_wait, awaited)
        has_moved = offsets != [table.position.offsets for table in self.tables]
        held_back = self._point.held_back
        if held_back and not has_moved:
            self._table_wait.continue_for(held_back)
        else:
            self._table_wait.end()

    def _continue_wait(self, wait: CaptureWait, awaited: Awaited) -> None:
        wait.continue_for(awaited)
        until_end = self._options.until_end
        if wait.note and self._point.detach(awaited.capture, waits_for_mirrors=not until_end):
            return
        if wait.note and until_end and wait is self._record_wait:
            # A capture that runs will pass the records, even if it is busy with another table now.
            if not wait.has_running_capture and wait.waited_s >= RESTART_S_MAX:
                self._stopped_captures.add(awaited.capture)
                self._warn_of_captures()
        elif wait.note and until_end:
            raise PossiblyStale(
                f"the capture has not sent {awaited.what} yet; "
                f"let {awaited.capture} run, at least once with --until-end"
            )
        pause(WAIT_S if wait.note else POLL_S, self._events.polling)

    def _warn_of_captures(self) -> None:
        warning = why_no_common_point(self.tables, is_view=self._query.is_view)
        if warning and warning != self._warning:
            self._events.warn(warning)
        self._warning = warning
        ages = self._ages()
        for topic in sorted(ages.keys() - self._old_topics):
            self._events.warn(LogOnly(ages[topic]))
        self._old_topics = set(ages)

    def _ages(self) -> dict[str, str]:
        """Return a note for each topic whose capture does not run all the time."""
        ages = {}
        for table in self.tables:
            name = table.topic.name
            progress = self._point.progress.get(name)
            if not (table.definition and progress and progress.heartbeat):
                continue
            if table.definition.status == "removed":
                reason = "was removed"
            elif table.is_detached:
                reason = "is not in this cluster"
            elif table.capture in self._stopped_captures:
                reason = "is not running; records may miss its newer rows"
            elif table.has_checkpoints and not progress.heartbeat.is_continuous:
                reason = "runs with --until-end"
            else:
                continue
            age = duration_text(max(time.time() - progress.heartbeat.time_ms / 1000, 0))
            ages[name] = f"{name} is {age} old, because the capture {table.capture} {reason}"
        return ages
