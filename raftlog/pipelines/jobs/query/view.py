"""A query of tables alone. A change computes the keys that it touches, or else all rows.

A start reads the tables and the target, and writes the difference. So the offsets only show how far
the view has come, and whether records were deleted before it has read them.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from typing import Final

import pyarrow as pa

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import size_text
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.job_state import positions
from raftlog.pipelines.jobs.runtime.consent import incident_of, stop_at
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.changes.captured import has_whole_snapshot
from raftlog.pipelines.tables.formats.types import JSON
from raftlog.pipelines.tables.sql.captured.queries import OtherAnswer

from .lookups import Lookups
from .losses import advice_for
from .options import BEYOND_MEMORY, Options
from .output import Output, without_values
from .position import Position
from .query import RECORD_ERRORS, Query
from .touched_keys import Part, TouchedKeys
from .window_rows import DuplicateKey

CLOCK_S: Final = 60.0  # A view that uses the clock is computed again this often.


class View:
    """Keeps a query's result over tables current in its target topic.

    All methods raise ClientError.
    """

    def __init__(
        self, query: Query, lookups: Lookups, output: Output, options: Options, events: Events
    ) -> None:
        self.problem: str | None = None  # Why the target is not the present result.
        self.awaited_table: str | None = None  # The empty table that delays the first result.
        self.touched = TouchedKeys(query, options.key)
        self._query = query
        self._lookups = lookups
        self._output = output
        self._options = options
        self._events = events
        self._source = lookups.tables[0]  # Its offsets carry the facts of the query.
        self._position: Position | None = None  # None until the target is prepared.
        # The offsets of each table.
        self._committed: dict[str, Mapping[int, int]] = {}
        self._commit_s = 0.0
        self._clock_due_s = 0.0
        output.is_view = True
        self._stored = output.start(self._source.topic, query.fingerprint)
        query.continue_from(self._stored)
        if self._stored:
            self._committed = {query.topic: self._stored.offsets, **self._stored.others}
        self._gaps = self._accepted_losses()

    @property
    def result_id(self) -> str | None:
        """A changed query computes all rows again."""
        return self._position and f"{self._position.facts.run}-{self._query.fingerprint}"

    def step(self, *, idle_commit_s: float) -> None:
        """Read what is new in the tables, and commit the rows that have changed."""
        is_changed = self._lookups.refresh()
        if self._query.uses_clock and time.monotonic() >= self._clock_due_s:
            self._clock_due_s = time.monotonic() + CLOCK_S
            is_changed = True
        if is_changed and self.bind():
            if self._position is None:
                self._prepare()
            earlier_problem = self.problem
            try:
                self._compute()
            except DuplicateKey:
                if self._options.until_end:
                    raise
                problem = (
                    "two rows have the same key, so the view keeps its last rows until the data is "
                    "corrected; its log has the key, unless that is null. If both rows are right, "
                    f"name the columns that tell them apart with --key{self._options.after_edit}"
                )
                if problem != earlier_problem:
                    self._events.warn(LogOnly(problem))
                self.problem = problem
        offsets = {table.topic.name: table.position.offsets for table in self._lookups.tables}
        is_due = offsets != self._committed or time.monotonic() >= self._commit_s + idle_commit_s
        if self._position and not self.problem and (is_changed or is_due):
            others = {name: offsets[name] for name in self._query.tables[1:]}
            position = self._source.position._replace(facts=self._position.facts, others=others)
            position = position.with_facts(source_id=str(self._source.topic.id), is_partial=False)
            self._output.commit(position, ())
            self._committed = offsets
            self._commit_s = time.monotonic()

    def _accepted_losses(self) -> list[str]:
        """Raise PossibleLoss if records were deleted before they were read, unless it is accepted.

        Reading the table again repairs every other loss, and a whole snapshot repairs this one.
        """
        tables = self._lookups.tables
        offsets: dict[TopicPartition, int] = {}
        losses: dict[TopicPartition, positions.Loss] = {}
        for table in tables:
            committed = self._committed.get(table.topic.name)
            has_snapshot = table.definition and has_whole_snapshot(table.definition, table.topic)
            if committed is None or has_snapshot:
                continue
            for number, kept in table.topic.offsets.items():
                key = TopicPartition(table.topic.name, number)
                offsets[key] = committed.get(number, 0)
                loss = positions.check(
                    positions.Position(offsets[key]), positions.Source(key, kept)
                )
                if isinstance(loss, positions.Loss) and loss.reason is positions.Reason.DELETED:
                    losses[key] = loss
        if losses:
            doubt = incident_of(losses, offsets, [str(table.topic.id) for table in tables])
            self._options.require(doubt, stop_at(list(losses.values()), advice_for(self._options)))
        for loss in losses.values():
            self._events.warn(f"{loss.problem}; continuing after this loss")
        return [loss.problem for loss in losses.values()]

    def bind(self) -> bool:
        """Return False while a table has no records that tell its columns."""
        self.awaited_table = None
        try:
            if not self._query.is_bound:
                self._query.bind(self._source.schema)
        except InvalidArgument as error:
            empty = [
                each
                for each in self._lookups.tables
                if not (len(each.content.rows) or each.definition)
            ]
            if isinstance(error, OtherAnswer) and self._position:
                raise Obstacle(f"the view keeps its last rows: {error}") from None
            if not empty and self._position:
                reason = str(error).partition("\n")[0]
                raise Obstacle(
                    f"the columns of a table have changed, so the view keeps its last rows: "
                    f"{reason} Adapt the query{self._options.after_edit}"
                ) from None
            if not empty:
                raise
            problem = f"{empty[0].topic.name} has no records that tell its columns yet: {error}"
            self._events.warn(LogOnly(problem))
            if self._stored or self._position:
                self.problem = problem
            else:
                self.awaited_table = empty[0].topic.name
        return self._query.is_bound

    def _prepare(self) -> None:
        """Create or take over the target, and read the rows that it has."""
        first = self._source.position.with_facts(
            fingerprint=self._query.fingerprint,
            run=secrets.token_hex(4),
            caught_up_ms=None,
            has_meanings=bool(self._options.latest_rows),
            has_digits=True,
            has_numbers=True,
        )
        others = {name: self._committed.get(name, {}) for name in self._query.tables[1:]}
        # Until the first result is whole, all records count as lag.
        starts = {number: kept.start for number, kept in self._source.topic.offsets.items()}
        offsets = self._committed.get(self._query.topic, starts)
        position = Position((self._stored or first).facts, offsets, others=others)
        # A field with only nulls so far is a string here, but the target must not declare that.
        guessed = frozenset(
            (name.lower(), kind)
            for table in self._lookups.tables
            for name in table.schema.names
            if not table.definition and table.content.rows.has_only_nulls(name)
            for kind in (pa.string(), JSON)
        )
        facts = self._output.prepare(
            self._source.topic, position, is_text=False, guessed=guessed
        ).facts
        self._position = position._replace(facts=facts)
        for problem in self._gaps:
            self._output.note_gap(problem)
        # This tells a fenced instance that it was replaced, before it fences this one.
        if self._stored:
            self._output.commit(self._position, ())
        self._output.recall_view(self._query.database)

    def _compute(self) -> None:
        tables = {table.topic.name: table.content.rows for table in self._lookups.tables}
        try:
            if self._options.target:
                part = self.touched.compute(tables)
            else:  # The terminal shows all rows each time.
                part = Part(self._query.view_rows())
        except RECORD_ERRORS as error:
            reason = f"the query fails: {error}".partition("\n")[0]
            self._events.warn(LogOnly(f"the view keeps its last rows, because {reason}"))
            self.problem = (
                f"the view keeps its last rows, because {without_values(reason)}; "
                "its log has the details"
            )
            if self._options.until_end:
                raise Obstacle(self.problem) from None
            return
        self._check_size(part.rows.nbytes)
        self._check_size(self._output.replace_view(part.rows, part.scope))
        self.touched.note_written(tables)
        self.problem = None

    def _check_size(self, size_bytes: int) -> None:
        if size_bytes > self._options.memory_bytes:
            raise Obstacle(
                f"the result needs more than {size_text(self._options.memory_bytes)} of memory; "
                f"{BEYOND_MEMORY}"
            )
