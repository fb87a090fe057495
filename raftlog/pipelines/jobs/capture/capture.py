"""Runs a capture, and starts it again from its committed state after each error.

Invariant: the topics hold exactly the events before the committed position, and the slot holds all
changes after it. These rules keep it true:
- Events are committed in one Kafka transaction with the position (writer.py).
- The slot is confirmed only up to a committed position (stream.py).
- Each start fences the earlier writers, and then checks both halves of the invariant (start.py).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Final

from raftlog.base.extras import needed_for
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.runtime.failures import failure_of
from raftlog.pipelines.jobs.runtime.retries import Retries, pause
from raftlog.pipelines.jobs.runtime.work import OnReport, Stopped

from .attempt import Attempt
from .connections import database_errors
from .database import Database
from .encodings import Encodings, JsonEncodings
from .losses import Loss
from .options import CaptureOptions
from .progress import Progress
from .start import Starter

LOSS_PAUSE_S: Final = 0.2  # The next start may find the same loss again.


class Capture:
    """One run of a capture. `say` gets a line for each step that the user should know of."""

    def __init__(
        self, session: Session, options: CaptureOptions, *, say: Callable[[str], object]
    ) -> None:
        self._session = session
        self._options = options
        self._say = say

    def run(
        self,
        is_stopped: Callable[[], bool] = lambda: False,
        report: OnReport = lambda _report: None,
    ) -> bool:
        """Return True at the end, with `until_end`, and False if the capture was stopped.

        Raises PossibleLoss, and ClientError if it can't start.
        """
        progress = self._progress = Progress(is_stopped, report, self._say)
        self._starter = Starter(self._options, progress)
        # The slot retains WAL whether the capture runs or not, so it keeps trying.
        self._retries = Retries(until_end=self._options.until_end, is_persistent=True)
        try:
            return self._retries.run(self._attempt, is_stopped, on_retry=self._note_failure)
        except Stopped:
            progress.report()
            return False

    def _note_failure(self, error: ClientError) -> None:
        if not self._progress.has_begun:  # The command may be mistyped.
            raise error
        self._progress.failure = failure_of(error)
        self._progress.is_keeping_up = False
        self._progress.report()

    def _attempt(self) -> bool | None:
        """Return True at the end, or None to start again after an accepted loss."""
        options = self._options
        progress = self._progress
        copied_count = progress.copied_count
        try:
            with ExitStack() as stack:
                brokers = stack.enter_context(Brokers(self._session))
                stack.enter_context(self._starter.announcing_loss())
                stack.enter_context(database_errors())
                database = stack.enter_context(closing(Database(options)))
                encodings = stack.enter_context(closing(self._encodings()))
                attempt = Attempt(options, brokers, database, encodings, self._starter, progress)
                stack.enter_context(closing(attempt)).run()
        except Loss as loss:  # `announcing_loss` has replaced those that are not accepted.
            self._say(f"accepting a loss: {loss.problem}")
            self._starter.accepted.append(loss)
            pause(LOSS_PAUSE_S, progress.is_stopped)
            return None
        finally:
            # With `until_end`, only records count. Otherwise it might never give up.
            if progress.copied_count > copied_count or not (progress.failure or options.until_end):
                self._retries.note_progress()
        return True

    def _encodings(self) -> Encodings:
        if self._options.format == "json":
            return JsonEncodings()
        with needed_for("--format avro", extra="registry"):
            from .avro_encoding import AvroEncodings
        return AvroEncodings(self._session, self._options.registry, self._options.prefix)
