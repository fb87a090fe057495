"""Checks the position of a query against its source, and stops at a loss or accepts it."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping

from raftlog.base.ids import TopicPartition
from raftlog.pipelines.job_state.positions import (
    Loss,
    Reason,
    Retention,
    Source,
    check,
    is_same_topic,
)
from raftlog.pipelines.jobs.missed_events import EventGuard
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of, incident_of, stop_at
from raftlog.pipelines.jobs.runtime.work import PossibleLoss, PossiblyStale, PossiblyTruncated
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.last_records import tails_of
from raftlog.pipelines.tables.scan import Chunk, Offsets, Scanner, Topic

from .continuation import QueryChanged, new_target_advice
from .options import Options
from .output import Output
from .position import Position


def advice_for(options: Options) -> str:
    return f"Choose another target, or continue with {options.command_for('accept-loss')}"


class Losses:
    """The methods return the position to continue at. They raise PossibleLoss and ClientError.

    A table has no `output`. It accepts no loss, because it can read its rows again.
    """

    def __init__(
        self,
        client: TableClient,
        options: Options,
        output: Output | None,
        warn: Callable[[str], None],
    ) -> None:
        # After the first start, a partition that ends too early is more likely a stale answer.
        self._has_begun = False
        # Where the source ended at a start without offsets. The first copy ends there.
        self.first_ends: Mapping[int, int] = {}
        self._output = output
        self._client = client
        self._options = options
        self._warn = warn
        self._events = EventGuard(client, options)

    def at_start(self, position: Position, topic: Topic, scanner: Scanner) -> Position:
        """Check all facts. The topic may be the copy of a mirror or a restore."""
        self._scanner = scanner
        if not is_same_topic(position.facts.source_id, str(topic.id)):
            shared = self._client.moves_of(topic.name).get(position.facts.source_id, {})
            sources = (
                _source(topic, number)._replace(
                    topic_id=str(topic.id), shared_end=shared.get(number)
                )
                for number in topic.offsets
            )
            position = self._checked(position._replace(epochs={}), sources)
        position = position.with_facts(source_id=str(topic.id))
        return self._checked(position, self._ask_leaders(position, topic, topic.offsets))

    def added_to(self, change: QueryChanged, topic: Topic, scanner: Scanner) -> PossibleLoss:
        """Return a stop that also shows the losses behind a change, for a single request."""
        options = self._options
        position = change.stored
        if options.accepts_loss or position.facts.source_id != str(topic.id):
            return change
        self._scanner = scanner
        losses = _losses_in(position, self._ask_leaders(position, topic, topic.offsets))
        if not losses:
            return change
        stop = stop_at(list(losses.values()), "To continue without them, add --accept-loss")
        stop = options.with_id(_doubt(position, losses), stop)
        both = PossibleLoss(f"{change}. Records are lost, too: {stop}")
        both.figures = {**change.figures, **stop.figures}
        return both

    def before_step(self, position: Position, topic: Topic) -> Position:
        """Check the offsets. This needs no request."""
        if str(topic.id) != position.facts.source_id:
            raise PossiblyStale(f"{topic.name} is another topic now")
        self._has_begun = True
        return self._checked(position, (_source(topic, number) for number in topic.offsets))

    def check_events(self, position: Position, topic: Topic, chunk: Chunk) -> None:
        """A stream needs every event of a captured table. Call this before it takes a chunk."""
        assert self._output is not None
        if problem := self._events.missed(topic, self._scanner, chunk, position.facts.first_ends):
            self._events.accept(problem, advice_for(self._options), topic, position.offsets)
            self._warn(f"{problem}; continuing after this loss")
            self._output.note_gap(problem)

    def after_reading(
        self, position: Position, topic: Topic, read: Offsets, retention: Retention
    ) -> Position:
        """Check whether compaction has removed deletes among the offsets of the last scan."""
        sources = (
            _source(topic, number)._replace(retention=retention, is_unread_compacted=True)
            for number, each in read.items()
            if each.start and self._scanner.is_compacted({number: each})
        )
        return self._checked(position, sources)

    def check_new_epochs(self, old: Position, topic: Topic, epochs: Mapping[int, int]) -> None:
        """A new leader may lack records that are in the result. The next start deals with that."""
        changed = [number for number, epoch in old.epochs.items() if epochs[number] != epoch]
        for source in self._ask_leaders(old, topic, changed):
            if isinstance(loss := check(old.of_partition(source.key.partition), source), Loss):
                raise PossiblyTruncated(loss.problem)

    def _ask_leaders(
        self, position: Position, topic: Topic, numbers: Collection[int]
    ) -> list[Source]:
        epochs = {number: epoch for number, epoch in position.epochs.items() if number in numbers}
        ends = self._client.epoch_ends(topic.name, epochs)
        tails = tails_of(self._scanner, topic, {n: position.of_partition(n) for n in numbers})
        return [
            _source(topic, n)._replace(epoch_end=ends.get(n), tail=tails.get(n)) for n in numbers
        ]

    def _checked(self, position: Position, sources: Iterable[Source]) -> Position:
        losses = _losses_in(position, sources)
        if real := {n: loss for n, loss in losses.items() if not self._is_late_start(loss, n)}:
            self._require_consent(position, real)
        for number, loss in losses.items():
            self._accept(loss, number, has_records=number in position.last_records)
            position = position.moved(number, loss.resume_offset)
            if loss.reason is Reason.MISSED_DELETES:
                position = position.with_facts(caught_up_ms=int(time.time() * 1000))
        return position

    def _is_late_start(self, loss: Loss, number: int) -> bool:
        """True if a query that had begun a little later would not have got these records either."""
        is_first_copy = loss.resume_offset <= self.first_ends.get(number, 0)
        return loss.reason is Reason.DELETED and is_first_copy

    def _require_consent(self, position: Position, losses: Mapping[int, Loss]) -> None:
        options = self._options
        found = list(losses.values())
        for loss in found:
            if loss.reason is Reason.RECREATED:
                target = options.target
                advice = new_target_advice(target) if target else "Start the query again"
                raise stop_at([loss], advice)
        advice = advice_for(options)
        if self._output is None:
            raise stop_at(found, advice)
        doubt = _doubt(position, losses)
        options.require(doubt, stop_at(found, advice))
        if self._has_begun and (stale := [loss for loss in found if loss.may_be_stale]):
            raise options.with_id(doubt, stop_at(stale, advice))

    def _accept(self, loss: Loss, number: int, *, has_records: bool) -> None:
        assert self._output is not None
        self._warn(f"{loss.problem}; continuing after this loss")
        if loss.reason not in (Reason.DELETED, Reason.MISSED_DELETES):
            self._output.take_back(loss.problem)
        elif has_records or not self._is_late_start(loss, number):
            self._output.note_gap(loss.problem)
        # The new records before the position are never read, and may belong to new windows.
        if loss.reason is Reason.REPLACED and self._options.window_ms:
            self._output.note_gap(loss.problem)


def _losses_in(position: Position, sources: Iterable[Source]) -> dict[int, Loss]:
    now_ms = int(time.time() * 1000)
    losses = {}
    for source in sources:
        number = source.key.partition
        if isinstance(loss := check(position.of_partition(number), source, now_ms=now_ms), Loss):
            losses[number] = loss
    return losses


def _doubt(position: Position, losses: Mapping[int, Loss]) -> Incident:
    facts = position.facts
    if all(loss.reason is Reason.MISSED_DELETES for loss in losses.values()):
        # The next attempt may notice this in another partition, or at another offset.
        return Incident(event_of(facts.source_id, facts.caught_up_ms))
    return incident_of(
        losses, position.offsets, facts.source_id, position.epochs, position.last_records
    )


def _source(topic: Topic, number: int) -> Source:
    return Source(TopicPartition(topic.name, number), topic.offsets[number])
