"""Runs a capture, and starts it again from its committed state after each error.

Invariant: the topics hold exactly the events before the committed position, and the slot holds all
changes after it. These rules keep it true:
- Events are committed in one Kafka transaction with the position (writer.py).
- The slot is confirmed only up to a committed position (stream.py).
- Each start fences the earlier writers, and then checks both halves of the invariant (start.py).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Final

from raftlog.backoff import Backoff
from raftlog.client.brokers import Brokers, is_retriable
from raftlog.client.errors import ClientError, InvalidArgument
from raftlog.client.session import Session
from raftlog.extras import needed_for
from raftlog.jobs.runtime.work import OnReport, PossibleLoss

from .attempt import Attempt
from .connections import database_errors
from .database import Database
from .encodings import Encodings, JsonEncodings
from .losses import Loss
from .options import CaptureOptions
from .progress import Progress, Stopped
from .start import Starter, TakenOver

RETRY_MS_FIRST: Final = 200
RETRY_MS_MAX: Final = 5000
OUTAGE_S_MAX: Final = 30.0  # With `until_end`, it gives up after failing for this long.
POLL_S: Final = 0.1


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
        progress = Progress(is_stopped, report, self._say)
        try:
            self._keep_running(progress)
        except Stopped:
            progress.report()
            return False
        return True

    def _keep_running(self, progress: Progress) -> None:
        starter = Starter(self._options, progress)
        backoff = Backoff(first_ms=RETRY_MS_FIRST, max_ms=RETRY_MS_MAX)
        while True:
            try:
                self._attempt(starter, progress)
                return
            except Loss as loss:
                if not self._options.accepts_loss:
                    raise
                self._say(f"accepting a loss: {loss.problem}")
                starter.accepted.append(loss)
            except ClientError as error:
                if progress.failure is None:
                    backoff.reset()
                progress.failure = str(error)
                progress.is_keeping_up = False
                if not (progress.has_begun and self._may_retry(error, progress)):
                    raise
                progress.report()
            _pause(progress, backoff.next_pause_ms() / 1000)

    def _may_retry(self, error: ClientError, progress: Progress) -> bool:
        if isinstance(error, PossibleLoss | InvalidArgument | TakenOver):
            return False
        if self._options.until_end:
            return is_retriable(error) and time.monotonic() - progress.moved_s < OUTAGE_S_MAX
        # The slot retains WAL whether the capture runs or not, so it keeps trying.
        return True

    def _attempt(self, starter: Starter, progress: Progress) -> None:
        options = self._options
        with database_errors(), ExitStack() as stack:
            brokers = stack.enter_context(Brokers(self._session))
            database = stack.enter_context(closing(Database(options)))
            encodings = stack.enter_context(closing(self._encodings()))
            attempt = Attempt(options, brokers, database, encodings, starter, progress)
            stack.enter_context(closing(attempt)).run()

    def _encodings(self) -> Encodings:
        if self._options.format == "json":
            return JsonEncodings()
        with needed_for("--format avro", extra="registry"):
            from .avro_encoding import AvroEncodings
        return AvroEncodings(self._session, self._options.registry, self._options.prefix)


def _pause(progress: Progress, duration_s: float) -> None:
    deadline_s = time.monotonic() + duration_s
    while time.monotonic() < deadline_s:
        progress.check_stop()
        time.sleep(POLL_S)
