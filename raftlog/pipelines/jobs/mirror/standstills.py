"""Notices topics whose records wait, whatever the cause, even while the other topics move.

The target's cluster can't see the source, so the mirror applies the rule of
pipelines/job_state/verdict.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress

from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.assessment import transactional_ids
from raftlog.pipelines.job_state.backlogs import backlogs_of
from raftlog.pipelines.job_state.positions import Backlog
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.job_state.reports import Wait
from raftlog.pipelines.job_state.verdict import late_waits, standstills, transaction_problems
from raftlog.pipelines.job_state.waits import WaitClock

from .topics import MirroredPartition, wall_ms


class Standstills:
    """The surveyor calls `observe`. Any thread may read `problems`."""

    def __init__(self, source: Brokers, *, interval_s: float) -> None:
        self.problems: tuple[Problem, ...] = ()
        self._source = source
        self._interval_s = interval_s
        self._clock = WaitClock()

    def observe(
        self, partitions: Collection[MirroredPartition], *, is_busy: bool, now_s: float
    ) -> None:
        """While the link or the rate `is_busy`, a topic without an error may wait for its turn."""
        offsets = {each.key: each.offset or 0 for each in partitions}
        backlogs = {each.key: each.backlog() or Backlog() for each in partitions}
        held, still = late_waits(
            self._clock.waits(offsets, backlogs, now_s=now_s), self._interval_s
        )
        failing = {each.key.topic for each in partitions if each.failure is not None}
        unexplained = [each for each in still if each.topic in failing or not is_busy]
        lags = grouped((key.topic, each.lag) for key, each in backlogs.items())
        self.problems = (
            *standstills(unexplained, lags, wall_ms()),
            *self._transactions(held, partitions),
        )

    def _transactions(
        self, held: Collection[Wait], partitions: Collection[MirroredPartition]
    ) -> Iterator[Problem]:
        keys = {TopicPartition(each.topic, each.partition) for each in held}
        unread = {
            each.key: range(each.bounds.stable_end, each.bounds.end)
            for each in partitions
            if each.key in keys and each.bounds is not None
        }
        if not unread:
            return
        with suppress(ClientError):  # The survey reports a source that fails.
            leaders = self._source.leaders({key.topic for key in unread})
            backlogs = backlogs_of(self._source, unread, leaders)
            owners = transactional_ids(self._source, backlogs.items())
            yield from transaction_problems(held, backlogs, owners, wall_ms())
