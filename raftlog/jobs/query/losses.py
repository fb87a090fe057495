"""Checks the position of a query against its source, and stops at a loss or accepts it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from raftlog.ids import TopicPartition
from raftlog.jobs.runtime.work import PossiblyStale, PossiblyTruncated, stop_at
from raftlog.pipeline.positions import Loss, Reason, Source, check, is_same_topic
from raftlog.tables.client import TableClient
from raftlog.tables.scan import Topic

from .options import Options
from .position import Position

ADVICE: Final = "Choose another target, or continue with --accept-loss"


class Losses:
    """The methods return the position to continue at. They raise PossibleLoss and ClientError."""

    def __init__(self, client: TableClient, options: Options, warn: Callable[[str], None]) -> None:
        # After the first step, a partition that ends too early is more likely a stale answer.
        self.has_begun = False
        self._client = client
        self._options = options
        self._warn = warn

    def at_start(self, position: Position, topic: Topic) -> Position:
        """Check all facts. The topic may be the copy of a mirror or a restore."""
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

    def before_step(self, position: Position, topic: Topic) -> Position:
        """Check the offsets. This needs no request."""
        if str(topic.id) != position.facts.source_id:
            raise PossiblyStale(f"{topic.name} is another topic now")
        return self._checked(position, (_source(topic, number) for number in topic.offsets))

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
        return [_source(topic, number)._replace(epoch_end=ends.get(number)) for number in numbers]

    def _checked(self, position: Position, sources: Iterable[Source]) -> Position:
        for source in sources:
            number = source.key.partition
            if not isinstance(loss := check(position.of_partition(number), source), Loss):
                continue
            if loss.reason is Reason.RECREATED:
                raise stop_at(
                    loss, "The rows come from other records: choose another target, or delete it"
                )
            if not self._options.accepts_loss or (loss.may_be_stale and self.has_begun):
                raise stop_at(loss, ADVICE)
            self._warn(f"{loss.problem}; continuing after this loss")
            position = position.moved(number, loss.resume_offset)
        return position


def _source(topic: Topic, number: int) -> Source:
    return Source(TopicPartition(topic.name, number), topic.offsets[number])
