"""PURE: the header that says when a job may run. Clusters store it: never change it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

NOT_BEFORE: Final = "raftlog.not_before"  # Milliseconds since 1970, as decimal digits.
DELAY_S_MAX: Final = 30 * 86_400
DIGITS_MAX: Final = 15
SECONDS_DIGITS: Final = 10  # Such a number counts seconds, so its job would run at once.


def due_ms_in(headers: Iterable[tuple[str, bytes | None]]) -> int | None:
    """Return the time before which a job must not run. Raises ValueError for a wrong header."""
    for name, value in headers:
        if name == NOT_BEFORE:
            if value is None or not value.isdigit() or len(value) > DIGITS_MAX:
                raise ValueError(f"the header {NOT_BEFORE} must have milliseconds since 1970")
            if len(value) == SECONDS_DIGITS:
                raise ValueError(f"the header {NOT_BEFORE} must have milliseconds, not seconds")
            return int(value)
    return None
