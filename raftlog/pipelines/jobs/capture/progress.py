"""Reports how a capture is doing, and notices that it is asked to stop."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.work import Link, OnReport, Stopped, WorkReport

REPORT_INTERVAL_S: Final = 2.0
PATIENCE_S: Final = 5.0  # A longer wait is reported as an error, and a stop interrupts it.


class Blocker(NamedTuple):
    """The transaction that a new slot waits for. The advice that ends it needs the `figures`."""

    text: str
    figures: Mapping[str, int | str]
    statement: str  # The SQL that undoes the transaction.

    @property
    def awaited(self) -> str:
        return f"{self.text} to end; only if it may be undone, run `{self.statement}`"

    def as_warning(self) -> Problem:
        detail = f"a snapshot waits for {self.awaited}"
        figures = {**self.figures, "system": "postgres"}
        return Problem(Cause.CAPTURE_WARNING, detail=detail, figures=figures)


class Progress:
    """What a capture reports. It lasts through all attempts."""

    def __init__(
        self, is_stopped: Callable[[], bool], report: OnReport, say: Callable[[str], object]
    ) -> None:
        self.is_stopped = is_stopped
        self.say = say
        # True once a start has passed its checks. A mistyped command must leave no job status.
        self.has_begun = False
        self.copied_count = 0
        self.retained_wal_bytes: int | None = None
        self.is_copying = False  # True while a table needs a snapshot.
        self.delivered_s: float | None = None  # All commits before this time are delivered.
        self.is_keeping_up = False  # True if the stream is less than a second behind.
        self.failure: Problem | None = None  # The error of the last attempt, or of a long wait.
        self.table_problems: Sequence[str] = ()
        self.warnings: Sequence[str] = ()
        self.blocker: Blocker | None = None  # Snapshots wait for it while the stream continues.
        self.differences: Sequence[Problem] = ()
        self.links: tuple[Link, ...] = ()
        self._report = report
        self._reported_s = 0.0

    def check_stop(self) -> None:
        if self.is_stopped():
            raise Stopped

    def note_commit(self, record_count: int) -> None:
        self.copied_count += record_count
        if record_count:
            self.failure = None

    def note_blocker(self, blocker: Blocker | None, waited_s: float) -> None:
        """Report a long wait for a transaction. Raises Stopped."""
        if blocker is None:
            self.note_wait("the open transactions to end", waited_s)
        else:
            self.note_wait(blocker.awaited, waited_s, Cause.TABLE_LOCKED, **blocker.figures)

    def note_wait(
        self, what: str, waited_s: float, cause: Cause = Cause.TABLE_LOCKED, /, **figures: int | str
    ) -> None:
        """Report a long wait as a failure. Raises Stopped."""
        if waited_s >= PATIENCE_S:
            self.check_stop()
            if cause is Cause.TABLE_LOCKED:
                figures["system"] = "postgres"
            self.failure = Problem(cause, detail=f"waiting for {what}", figures=figures)
        self.tick()

    def tick(self, *, is_moving: bool = False) -> None:
        if time.monotonic() - self._reported_s >= REPORT_INTERVAL_S:
            self.report(is_moving=is_moving)

    def report(self, *, is_moving: bool = False) -> None:
        """Send a report. `is_moving` means that the capture advances through WAL without events."""
        if not self.has_begun:
            return
        now_s = self._reported_s = time.monotonic()
        delivered_s = None if self.is_copying else self.delivered_s
        # The WAL does not tell how many events it holds, so any other lag is unknown.
        is_caught_up = self.is_keeping_up and not self.is_copying and self.failure is None
        failure = self.failure
        if failure is None and self.table_problems:
            failure = Problem(Cause.ERROR, detail="; ".join(self.table_problems))
        warnings = [self.blocker.as_warning()] if self.blocker else []
        warnings += (Problem(Cause.CAPTURE_WARNING, detail=each) for each in self.warnings)
        self._report(
            WorkReport(
                copied_count=self.copied_count,
                lag_records=0 if is_caught_up else None,
                lag_s=None if delivered_s is None else now_s - delivered_s,
                retained_wal_bytes=self.retained_wal_bytes,
                is_idle=is_moving,
                failure=failure,
                problems=(*self.differences, *warnings),
                links=self.links,
            )
        )
