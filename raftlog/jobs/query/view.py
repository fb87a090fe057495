"""A query of tables alone. Each change computes its whole result again.

A start reads the tables and the target, and writes the difference. So the offsets only show how far
the view has come, and whether records were deleted before it has read them.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping

from raftlog.client.errors import InvalidArgument
from raftlog.ids import TopicPartition
from raftlog.jobs.runtime.consent import doubt_about, stop_at
from raftlog.jobs.runtime.work import Obstacle
from raftlog.pipeline import positions
from raftlog.records.reading.reader import Events
from raftlog.tables.changes.captured import has_whole_snapshot
from raftlog.text.display import counted, size_text

from .lookups import Lookups
from .losses import advice_for
from .options import BEYOND_MEMORY, Options
from .output import ALL_TIME, Output, without_values
from .position import Position
from .query import RECORD_ERRORS, Query
from .window_rows import KEY_BYTES


class View:
    """All methods raise ClientError."""

    def __init__(
        self, query: Query, lookups: Lookups, output: Output, options: Options, events: Events
    ) -> None:
        self.problem: str | None = None  # Why the target is not the present result.
        self.awaited_table: str | None = None  # The empty table that delays the first result.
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
        output.is_view = True
        self._stored = output.start(self._source.topic, query.fingerprint)
        if self._stored:
            self._committed = {query.topic: self._stored.offsets, **self._stored.others}
        self._gaps = self._accepted_losses()

    def step(self, *, idle_commit_s: float) -> None:
        """Read the tables to their ends, and commit the rows that have changed."""
        is_changed = self._lookups.refresh()
        if is_changed and self.bind():
            if self._position is None:
                self._prepare()
            self._compute()
        offsets = {table.topic.name: table.position.offsets for table in self._lookups.tables}
        is_due = offsets != self._committed or time.monotonic() >= self._commit_s + idle_commit_s
        if self._position and not self.problem and (is_changed or is_due):
            others = {name: offsets[name] for name in self._query.tables[1:]}
            position = self._source.position._replace(facts=self._position.facts, others=others)
            self._output.commit(position.with_facts(source_id=str(self._source.topic.id)), ())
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
            doubt = doubt_about(losses, offsets, [str(table.topic.id) for table in tables])
            self._options.require(doubt, stop_at(list(losses.values()), advice_for(self._options)))
        for loss in losses.values():
            self._events.warn(f"{loss.problem}; continuing after this loss")
        return [loss.problem for loss in losses.values()]

    def bind(self) -> bool:
        """Return False while a table has no records that tell its columns."""
        self.awaited_table = None
        try:
            if not self._query.is_bound:
                self._query.bind(self._source.rows.schema)
        except InvalidArgument as error:
            empty = [
                each for each in self._lookups.tables if not (len(each.rows) or each.definition)
            ]
            if not empty and self._position:
                reason = str(error).partition("\n")[0]
                raise Obstacle(
                    f"the columns of a table have changed, so the view keeps its last rows: "
                    f"{reason} Adapt the query{self._options.after_edit}"
                ) from None
            if not empty:
                raise
            problem = f"{empty[0].topic.name} has no records that tell its columns yet: {error}"
            self._events.warn(problem)
            if self._stored or self._position:
                self.problem = problem
            else:
                self.awaited_table = empty[0].topic.name
        return self._query.is_bound

    def _prepare(self) -> None:
        """Create or take over the target, and read the rows that it has."""
        first = self._source.position.with_facts(
            fingerprint=self._query.fingerprint, run=secrets.token_hex(4), caught_up_ms=None
        )
        others = {name: self._committed.get(name, {}) for name in self._query.tables[1:]}
        offsets = self._committed.get(self._query.topic, first.offsets)
        position = Position((self._stored or first).facts, offsets, others=others)
        # A field with only nulls so far is a string here, but the target must not declare that.
        untyped = [
            name.lower()
            for table in self._lookups.tables
            for name in table.rows.column_names
            if not table.definition and 0 < len(table.rows) == table.rows[name].null_count
        ]
        facts = self._output.prepare(
            self._source.topic, position, is_text=False, untyped=untyped
        ).facts
        self._position = position._replace(facts=facts)
        for problem in self._gaps:
            self._output.note_gap(problem)
        # This tells a fenced instance that it was replaced, before it fences this one.
        if self._stored:
            self._output.commit(self._position, ())
        self._output.recall([ALL_TIME])

    def _compute(self) -> None:
        try:
            rows = self._query.run(self._source.rows).rows
        except RECORD_ERRORS as error:
            reason = f"the query fails: {error}".partition("\n")[0]
            self._events.warn(f"the view keeps its last rows, because {reason}")
            self.problem = (
                f"the view keeps its last rows, because {without_values(reason)}; "
                "its log has the details"
            )
            if self._options.until_end:
                raise Obstacle(self.problem) from None
            return
        if rows.nbytes + KEY_BYTES * len(rows) > self._options.memory_bytes:
            raise Obstacle(
                f"the result has {counted(len(rows), 'row')}, and needs more than "
                f"{size_text(self._options.memory_bytes)} of memory; {BEYOND_MEMORY}"
            )
        self.problem = None
        self._output.replace(ALL_TIME, rows, {})
