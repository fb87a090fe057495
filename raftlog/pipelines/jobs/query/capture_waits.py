"""Decides whether the records of a stream must wait for a capture, and explains long waits."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotAuthorized
from raftlog.clients.records.captured.checkpoints import Heartbeat
from raftlog.pipelines.job_state.reports import WORKING_STATES, JobState
from raftlog.pipelines.job_state.status import has_job_topic, read_status
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.tables.scan import Offsets

from .common_point import Awaited

USUAL_WAIT_S: Final = 5.0  # A shorter wait is not worth a message.
STATE_INTERVAL_S: Final = 2.0  # How often a long wait reads the state of its capture.
# The first new heartbeat may have begun before a record was written. The second has begun after it.
HEARTBEATS_TO_PASS: Final = 2


class CaptureClock:
    """PURE: tells whether one capture has passed records of the stream.

    It has if its time is after theirs. It also has after two more heartbeats, whatever the clocks
    say. So a record from the future does not block the stream.
    """

    def __init__(self) -> None:
        self._passed: Offsets = {}
        self._awaited: Offsets = {}
        self._heartbeats: set[Heartbeat] = set()  # Those seen since `_awaited` was.

    def has_passed(
        self, heartbeat: Heartbeat, *, time_ms: int, now_ms: int, offsets: Offsets, seen: Offsets
    ) -> bool:
        """Judge the records at `offsets`. The stream had `seen` before the heartbeat was read."""
        if not _covers(self._awaited, offsets):
            self._awaited = seen
            self._heartbeats.clear()
        # A delayed write or a fenced capture can add an old heartbeat, which must not count as new.
        if any(heartbeat.time_ms < each.time_ms for each in self._heartbeats):
            self._heartbeats.clear()
        self._heartbeats.add(heartbeat)
        if len(self._heartbeats) > HEARTBEATS_TO_PASS:
            self._passed = self._awaited
            self._awaited = seen
            self._heartbeats = {heartbeat}
        # A heartbeat from the future proves nothing, and neither does a missing timestamp.
        return 0 <= time_ms < heartbeat.time_ms <= now_ms or _covers(self._passed, offsets)


def _covers(known: Offsets, offsets: Offsets) -> bool:
    return all(each.stop <= known.get(n, range(0)).stop for n, each in offsets.items())


class CaptureWait:
    """One kind of wait, as the log and the job's status show it."""

    def __init__(self, brokers: Brokers, warn: Callable[[str], None]) -> None:
        self.note: str | None = None  # None unless the wait is unusual.
        self._state: JobState | None = None  # The capture's, if it reports in this cluster.
        self._state_due_s = 0.0
        self._brokers = brokers
        self._warn = warn
        self._since_s: float | None = None

    @property
    def is_explained(self) -> bool:
        """True if the capture is at work, or has a problem that the query need not repeat."""
        return self._state not in (None, "ended", "paused")

    @property
    def has_running_capture(self) -> bool:
        return self._state in WORKING_STATES

    @property
    def waited_s(self) -> float:
        return 0.0 if self._since_s is None else time.monotonic() - self._since_s

    def end(self) -> None:
        self.note = None
        self._state = None
        self._state_due_s = 0.0
        self._since_s = None

    def continue_for(self, awaited: Awaited) -> None:
        """Begin the wait, or note that it lasts. Raises ClientError."""
        if self._since_s is None:
            self._since_s = time.monotonic()
        if awaited.is_usual and time.monotonic() - self._since_s < USUAL_WAIT_S:
            return
        note = f"it waits until the capture {awaited.capture} has sent {awaited.what}"
        if note != self.note:
            self.note = note
            self._warn(
                LogOnly(f"waiting until the capture {awaited.capture} has sent {awaited.what}")
            )
        if time.monotonic() >= self._state_due_s:
            self._state_due_s = time.monotonic() + STATE_INTERVAL_S
            self._state = self._state_of(awaited.capture)

    def _state_of(self, capture: str) -> JobState | None:
        with suppress(NotAuthorized):
            if has_job_topic(self._brokers, capture):
                status = read_status(self._brokers, capture)
                return status.state if status.kind == "capture" else None
        return None
