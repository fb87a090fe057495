"""Decides whether and when work is tried again after an error, for commands and jobs alike.

| error | is retried |
|---|---|
| a loss, a rival, a wrong argument | never |
| one that stale metadata could explain | for RETRY_S_MAX; after that it is a lasting one |
| a transient one, such as an outage | for ever, but for RETRY_S_MAX with `until_end` |
| a wait that was interrupted only to report it | for ever |
| a lasting one, such as a missing right | only by persistent work, and with longer pauses |
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from raftlog.base.backoff import Backoff
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    NotAuthorized,
    NotFound,
    Refused,
    Transient,
    Unreachable,
)
from raftlog.pipelines.job_state.problems import Problem

from .failures import failure_of
from .logged import LogOnly
from .work import Fenced, PossibleLoss, PossiblyStale, Stopped
from .writer import LASTING_CODES

RETRY_S_MAX: Final = 30.0
PAUSE_MS_FIRST: Final = 200
TRANSIENT_PAUSE_S_MAX: Final = 2.0
PAUSE_MS_MAX: Final = 30_000
POLL_S: Final = 0.1


class StillWaiting(Unreachable):
    """Work has interrupted a wait, such as for a lock, only to report it."""


def is_transient(error: Exception) -> bool:
    """True for an error that may end without the help of a person."""
    if isinstance(error, Refused):
        return not isinstance(error, NotAuthorized) and error.code not in LASTING_CODES
    return isinstance(error, Transient | Unreachable)


def pause(duration_s: float, is_stopped: Callable[[], object]) -> None:
    """Sleep, and raise Stopped as soon as `is_stopped` returns True."""
    end_s = time.monotonic() + duration_s
    while (left_s := end_s - time.monotonic()) > 0:
        if is_stopped():
            raise Stopped
        time.sleep(min(left_s, POLL_S))


class Retries:
    """The errors of some work since its last progress.

    Work `is_persistent` if it should wait until a person has removed the cause of an error.
    """

    def __init__(self, *, until_end: bool = False, is_persistent: bool = False) -> None:
        self._until_end = until_end
        self._is_persistent = is_persistent
        self.note_progress()

    def note_progress(self) -> None:
        self.failure: Problem | None = None  # The last error.
        self._since_s: float | None = None
        self._stale_since_s: float | None = None
        self._backoff = Backoff(first_ms=PAUSE_MS_FIRST, max_ms=PAUSE_MS_MAX)

    def pause_after(self, error: Exception) -> float | None:
        """Note an error. Return the seconds until the next attempt, or None to give up."""
        now_s = time.monotonic()
        self.failure = failure_of(error)
        if self._since_s is None or isinstance(error, StillWaiting):
            self._since_s = now_s
        if isinstance(error, PossiblyStale | NotFound):
            self._stale_since_s = self._stale_since_s or now_s
            may_end = now_s - self._stale_since_s <= RETRY_S_MAX
        else:
            self._stale_since_s = None
            is_late = self._until_end and now_s - self._since_s > RETRY_S_MAX
            may_end = is_transient(error) and not is_late
        pause_s = self._backoff.next_pause_ms() / 1000
        if may_end:
            return min(pause_s, TRANSIENT_PAUSE_S_MAX)
        is_final = self._until_end or isinstance(error, PossibleLoss | Fenced | InvalidArgument)
        return pause_s if self._is_persistent and not is_final else None

    def run[T](
        self,
        attempt: Callable[[], T | None],
        is_stopped: Callable[[], object],
        *,
        warn: Callable[[str], object] = lambda _text: None,
        on_retry: Callable[[ClientError], object] = lambda _error: None,
    ) -> T:
        """Repeat `attempt` until it returns a result. Raises Stopped, and the final ClientError.

        An attempt opens what it needs, takes steps from the stored position, and closes all again.
        It calls `note_progress` after each step, and returns None to start again without a pause.
        `warn` gets the first error of each series. `on_retry` is called before each pause.
        """
        while True:
            try:
                if (result := attempt()) is not None:
                    return result
                continue
            except ClientError as error:
                is_first = self.failure is None
                if (pause_s := self.pause_after(error)) is None:
                    raise
                if is_first:
                    warn(LogOnly(f"{str(error).removesuffix(';')}; trying again"))
                on_retry(error)
            pause(pause_s, is_stopped)  # By now, the error no longer holds the attempt's memory.
