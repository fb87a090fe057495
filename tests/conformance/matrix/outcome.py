"""The result of a check: it works, it fails with a reason, or the client lacks the feature."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from tests.waiting import WAIT_S, GaveUp, eventually

WORKS: Final = "works"
FAILS: Final = "FAILS"
MISSING: Final = "not offered"
POLL_S: Final = 0.02


class NotOffered(Exception):
    """The client does not have this feature."""


class Failure(Exception):
    """The client has the feature, but the result is wrong."""


class Skipped(Exception):
    """The program is not available on this machine."""


class Cell(NamedTuple):
    """One cell of the table. `why` is set only for failures."""

    shown: str
    why: str = ""
    took_s: float = 0.0


def attempt(check: Callable[[], None]) -> Cell:
    """Return the result of a check. Raises Skipped."""
    started_s = time.monotonic()
    shown = WORKS
    why = ""
    try:
        check()
    except NotOffered:
        shown = MISSING
    except Skipped:
        raise
    except Failure as failure:
        shown = FAILS
        why = str(failure)
    except Exception as error:
        # Any error of the check or the client goes into the table, and the other checks continue.
        shown = FAILS
        why = f"{type(error).__name__}: {error}"
    return Cell(shown, " ".join(why.split())[:300], time.monotonic() - started_s)


def expect(found: object, wanted: object, what: str = "found") -> None:
    """Raise Failure unless the values are equal."""
    if found != wanted:
        raise Failure(f"{what}: {found!r:.120} instead of {wanted!r:.120}")


def expect_error(error: str | None, pattern: str) -> None:
    """Raise Failure unless the error matches the regular expression, in any case."""
    if error is None:
        raise Failure(f"it was accepted, expected was an error with {pattern}")
    if not re.search(pattern, error, re.IGNORECASE):
        raise Failure(f"refused with {error!r:.150}, expected was {pattern}")


def wait_for[Found](condition: Callable[[], Found], what: str, timeout_s: float = WAIT_S) -> Found:
    """Wait as `eventually` does, but raise Failure, which goes into the table."""
    try:
        return eventually(condition, what, timeout_s=timeout_s)
    except GaveUp as error:
        raise Failure(str(error)) from None
