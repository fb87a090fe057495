"""Exponential backoff for loops that retry or poll."""

from __future__ import annotations


class Backoff:
    """The pauses of one loop. Each is twice as long as the one before it, up to a maximum.

    The caller does the waiting, so it can add jitter or wake up early.
    """

    def __init__(self, *, first_ms: int, max_ms: int) -> None:
        self._first_ms = first_ms
        self._max_ms = max_ms
        self._next_ms = first_ms

    def next_pause_ms(self) -> int:
        """Return the pause before the next attempt, and double the one after it."""
        pause_ms = self._next_ms
        self._next_ms = min(2 * pause_ms, self._max_ms)
        return pause_ms

    def reset(self) -> None:
        """Begin again with the first pause, as after a success."""
        self._next_ms = self._first_ms

    def pause_once(self, pause_ms: int) -> None:
        """Set the next pause. It may exceed the maximum; the pauses after it do not."""
        self._next_ms = pause_ms
