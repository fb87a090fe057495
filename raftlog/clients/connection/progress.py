"""Progress reports of long operations. The library prints nothing itself."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Progress:
    """One report of a long operation. `str()` is its text, so `print` works as a callback.

    A report with `completed` is a measurement, which the next one replaces; `total` is None if it
    is unknown. Any other report is an event.
    """

    text: str
    completed: float | None = None
    total: float | None = None

    def __str__(self) -> str:
        return self.text


type OnProgress = Callable[[Progress], object]


class Status:
    """A status line that says what a client is waiting for. This base class shows nothing."""

    def show(self, text: str) -> None:
        """Replace the status. It is called repeatedly during a wait."""

    def clear(self) -> None:
        """End the wait."""
