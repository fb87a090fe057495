"""Tells others how far a sink has come: its job in reports, and Kafka's tools in a group."""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from raftlog.base.ids import SINK_MARK
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.jobs.runtime.work import Link, OnReport, WorkReport
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Offsets, Topic

from . import INTERVAL_S_DEFAULT
from .stores.store import State

REPORT_INTERVAL_S: Final = 0.25


class Progress:
    """What a sink reports to its job. The sink sets the public attributes."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.on_report: OnReport = lambda _report: None
        self.copied_count = 0
        self.staged_count = 0
        self.repaired_count: int | None = None  # Set at the end of a requested repair.
        self.failure: Problem | None = None  # The error that is being retried.
        self.is_idle = False  # True between a successful step and the next step.
        self.read_s: float | None = None  # All that the topic had then is buffered or committed.
        self.delivered_s: float | None = None  # All that the topic had then is committed.
        self._due_s = 0.0

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_s

    def note_commit(self, record_count: int) -> None:
        self.copied_count += record_count
        self.delivered_s = self.read_s or self.delivered_s

    def lag_records(self, state: State | None, retained: Offsets) -> int | None:
        """Return the number of retained offsets that a table lacks, or None if that is unknown."""
        if self.failure is not None:
            return None
        if state is None:
            return 0 if self.is_idle else None
        lag = sum(
            len(range(max(kept.start, state.offsets.get(partition, 0)), kept.stop))
            for partition, kept in retained.items()
        )
        # A table that is ahead of a truncated topic also lacks nothing. The step finds that out.
        return lag if lag or self.is_idle or self.read_s is not None else None

    def report(
        self,
        state: State | None,
        lag_records: int | None,
        notes: Iterable[str],
        problems: Iterable[Problem],
        *,
        has_source_ended: bool = False,
        has_counted_bad: bool = True,
    ) -> None:
        now_s = time.monotonic()
        self._due_s = now_s + REPORT_INTERVAL_S
        if state is not None:  # The group may have the offsets of another sink.
            self.link = replace(
                self.link, offsets=dict(state.offsets), caught_up_ms=state.complete_ms or None
            )
        self.on_report(
            WorkReport(
                copied_count=self.copied_count,
                staged_count=self.staged_count,
                repaired_count=self.repaired_count,
                lag_records=lag_records,
                lag_s=None if self.delivered_s is None else now_s - self.delivered_s,
                is_idle=self.is_idle,
                failure=self.failure,
                notes=tuple(notes),
                problems=tuple(problems),
                ended_sources=(self.link.source,) if has_source_ended else (),
                uncounted_sources=() if has_counted_bad else (self.link.source,),
                links=(self.link,),
            )
        )


class LagGroup:
    """A consumer group with a copy of the table's offsets, so that tools can show the sink's lag.

    The sink never reads them from there. Their metadata is for `doctor` and for other sinks:
    `raftlog sink {"table":"CHECKSUM OF ITS PLACE","caught_up_ms":TIME}`. The time is 0 without
    upserts. Earlier releases wrote only the first two words.
    """

    def __init__(
        self,
        client: TableClient,
        name: str,
        warn: Callable[[str], None],
        *,
        place: str,
        may_share: bool,
    ) -> None:
        self._client = client
        self._name = name
        self._warn = warn
        self._table = f"{zlib.crc32(place.encode(errors='replace')):08x}"
        self._warns_of_sharing = not may_share
        self._has_failed = False
        # The state whose offsets were sent to the group at `_published_s`.
        self._published: State | None = None
        self._published_s = 0.0

    def publish(self, topic: Topic, state: State | None) -> None:
        """Send the offsets of a new state. Repeat old ones at times, so that they do not expire."""
        if state is None:
            return
        if state is self._published and time.monotonic() < self._published_s + INTERVAL_S_DEFAULT:
            return
        self._published = state
        self._published_s = time.monotonic()
        mark = f'{SINK_MARK} {{"table":"{self._table}","caught_up_ms":{state.complete_ms}}}'
        try:
            self._check_owner(topic.name)
            self._client.commit_offsets(self._name, topic, state.offsets, mark=mark)
            self._has_failed = False
        except ClientError as error:
            if not self._has_failed:
                self._warn(f"the group {self._name} does not show the lag: {error}")
            self._has_failed = True

    def _check_owner(self, topic: str) -> None:
        """Refuse the group of another program, and warn once of another table. Raises ClientError.

        The offsets of another table are replaced, because it may be this one before it was moved.
        """
        commits = self._client.commits_of(self._name)
        if not all(each.metadata.startswith(SINK_MARK) for each in commits.values()):
            raise InvalidArgument(
                "it has offsets of another program, which stay as they are; choose another group"
            )
        marks = {each.metadata for key, each in commits.items() if key.topic == topic} - {SINK_MARK}
        if self._warns_of_sharing and any(f'"{self._table}"' not in mark for mark in marks):
            self._warns_of_sharing = False
            option = shell_command(f"--group={self._name}-{self._table}")
            self._warn(
                f"the group {self._name} had the offsets of another copy of {topic}, and "
                "`raftlog doctor` sees only the sink that has committed last. "
                f"If the other sink still uses this group, start this one with `{option}`"
            )
