"""Measures how long records have waited for a job.

One look at a cluster can't tell that, because producers choose the timestamps of their records. So
the runtime compares the committed offsets with the ends of the logs before each report. It does not
ask the work, which may hang or be wrong.

A restart makes no record younger. So each report has a history, from which the next process
continues.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.lateness import LATE_AFTER_S, DelayMeter, Look
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.admin.queries.offsets import EARLIEST, LATEST, known_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .backlogs import backlogs_of
from .delays import falls_behind
from .kinds import properties_of
from .positions import Backlog
from .reports import LIVE_STATES, DelayHistory, JobStatus, Run, Wait

WAITS_MAX: Final = 500  # A report must fit into a record. It has the longest waits.
SPANS_MAX: Final = 50  # The history has the partitions with the oldest records.


class WaitWatch:
    """Follows the positions of one job."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._clock = WaitClock()
        self._meter = DelayMeter[TopicPartition]()
        self._history = DelayHistory()
        # The looks of the previous process. The first look of this process clears them.
        self._earlier_looks: tuple[Look, ...] = ()
        self._clock_offset_s = round(time.time() - time.monotonic())
        # A sink has no offsets at the start of each attempt. That must not count as a move.
        self._table_offsets: dict[str, Mapping[int, Offset]] = {}

    def continue_from(self, history: DelayHistory) -> None:
        """Take the history of the job's last report, unless this watch has its own."""
        if self._history.looks or not history.looks:
            return
        self._history = history
        self._earlier_looks = history.looks
        self._meter.earlier_spans = {
            TopicPartition(topic, partition): span for topic, partition, span in history.spans
        }
        # The clock of another machine may be ahead.
        self._clock_offset_s += max(round(history.looks[-1].time_s - self._now_s()), 0)

    def note_pause(self) -> None:
        """The backlog of a pause is intended, so the growth begins again after it."""
        self._history = DelayHistory()
        self._earlier_looks = ()
        self._meter.trend.continue_from((), now_s=self._now_s())

    def observed(self, job: JobStatus) -> JobStatus:
        """Return the report with its waits and its delay, as far as they are known."""
        if job.state == "ended" and not job.run.is_terminated:
            return job
        job = replace(job, run=replace(job.run, history=self._history))
        if job.state not in LIVE_STATES:
            return job
        run = self._measured(job)
        if run.delay is None:
            # Only a look ends the warning of the last process.
            delay = self._history.behind if self._earlier_looks else None
            return replace(job, run=replace(run, delay=delay))
        oldest = sorted(self._meter.spans.items(), key=lambda each: each[1].first_s)[:SPANS_MAX]
        self._history = DelayHistory(
            looks=self._meter.trend.looks,
            spans=tuple((*key, span) for key, span in oldest),
            behind=run.delay if falls_behind(job, run.delay) else None,
        )
        return replace(job, run=replace(run, history=self._history))

    def _measured(self, job: JobStatus) -> Run:
        if topics := {link.source for link in job.links if link.group is not None}:
            with suppress(ClientError):
                return self._look(job, topics)
        elif job.lag_s is not None:  # Only the work sees a source outside the cluster.
            delay = self._meter.trend.delay(
                job.lag_s, job.lag_records, now_s=self._begin_look(), interval_s=job.run.interval_s
            )
            return replace(job.run, delay=delay)
        return job.run

    def _now_s(self) -> float:
        """Return the time of the wall clock, without its jumps."""
        return round(time.monotonic() + self._clock_offset_s, 1)

    def _begin_look(self) -> float:
        """Return the time of a look. The first one continues the trend of the last process."""
        now_s = self._now_s()
        looks = self._earlier_looks
        self._earlier_looks = ()
        # The backlog of a long absence says nothing about the speed of a job that was in time.
        if looks and (self._history.behind or now_s - looks[-1].time_s <= LATE_AFTER_S):
            self._meter.trend.continue_from(looks, now_s=now_s)
        return now_s

    def _look(self, job: JobStatus, topics: set[str]) -> Run:
        brokers = self._brokers
        committed = self._committed(job)
        leaders = brokers.leaders(topics)
        ends = known_offsets(brokers, list(leaders), LATEST, leaders=leaders)
        offsets = {key: committed.get(key, 0) for key in ends}
        lagging = [key for key, end in ends.items() if offsets[key] < end]
        starts = known_offsets(brokers, lagging, EARLIEST, leaders=leaders)
        unread = {key: range(max(start, offsets[key]), ends[key]) for key, start in starts.items()}
        backlogs = backlogs_of(brokers, unread, leaders)
        due = {
            key: unread[key]
            for key, backlog in backlogs.items()
            if backlog.is_readable and key.topic not in job.run.ended_sources
        }
        now_s = self._begin_look()
        return replace(
            job.run,
            waits=self._clock.waits(offsets, backlogs, now_s=now_s),
            delay=self._meter.delay(due, now_s=now_s, interval_s=job.run.interval_s),
        )

    def _committed(self, job: JobStatus) -> dict[TopicPartition, Offset]:
        if properties_of(job.kind).writes_tables:  # Its groups only have a copy of its position.
            self._table_offsets = {
                link.source: link.offsets or self._table_offsets.get(link.source, {})
                for link in job.links
            }
            return {
                TopicPartition(topic, partition): offset
                for topic, offsets in self._table_offsets.items()
                for partition, offset in offsets.items()
            }
        return {
            key: commit.offset
            for group in {link.group for link in job.links if link.group is not None}
            for key, commit in commits_of(self._brokers, group).items()
        }


class WaitClock:
    """PURE: remembers since when each position and its backlog have been as they are."""

    def __init__(self) -> None:
        self._offsets: Mapping[TopicPartition, Offset] = {}
        self._moved_s: dict[str, float] = {}  # By topic.
        self._since_s: dict[tuple[TopicPartition, Offset, bool], float] = {}

    def waits(
        self,
        offsets: Mapping[TopicPartition, Offset],
        backlogs: Mapping[TopicPartition, Backlog],
        *,
        now_s: float,
    ) -> tuple[Wait, ...]:
        """Note a look, and return a wait for each partition with a backlog."""
        for key, offset in offsets.items():
            if offset != self._offsets.get(key):
                self._moved_s[key.topic] = now_s
        self._offsets = {**self._offsets, **offsets}  # A partition without a leader has not moved.
        # The end of a transaction begins a new wait, because only then can the job read on.
        places = [
            (key, offsets[key], backlog.held_at is not None)
            for key, backlog in backlogs.items()
            if backlog.lag
        ]
        self._since_s = {place: self._since_s.get(place, now_s) for place in places}
        waits = [
            Wait(*key, offset, is_held, now_s - since_s, now_s - self._moved_s[key.topic])
            for (key, offset, is_held), since_s in self._since_s.items()
        ]
        return tuple(sorted(waits, key=lambda each: -each.waited_s)[:WAITS_MAX])
