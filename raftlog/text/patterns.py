"""Regular expressions that people type, in Python's syntax, for searching bytes.

None of them makes a search run without end.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from functools import partial
from typing import AnyStr, Final

from raftlog.system import signals

from .linear_regex import bytes_searcher, name_matcher

SEARCH_S_MAX: Final = 0.5  # CPU time for one string and an expression that needs backtracking.
READ_OTHERWISE: Final = ("{,", "[:")  # RE2 accepts these, with another meaning.


class TooSlow(ValueError):
    """A search was stopped."""


def searcher(pattern: bytes, *, may_signal: bool = True) -> Callable[[bytes], bool]:
    """Return a function that is true for the texts with a match.

    Raises ValueError; the function raises TooSlow.

    UTF-8 is searched both as bytes and as characters, so that `.` also matches `é`.

    RE2 searches in linear time. It has no backreferences and no lookarounds: Python searches for
    those, with a timer where the system has one. The timer needs a signal handler, so there is none
    unless the search `may_signal`.
    """
    in_bytes = _searcher(pattern, bytes_searcher, may_signal=may_signal)
    try:
        in_string = _searcher(
            pattern.decode(), partial(name_matcher, is_whole=False), may_signal=may_signal
        )
    except ValueError:
        return in_bytes
    is_ascii = pattern.isascii()

    def is_in(data: bytes) -> bool:
        if (is_found := in_bytes(data)) or (is_ascii and data.isascii()):
            return is_found
        try:
            return in_string(data.decode())
        except UnicodeDecodeError:
            return False

    return is_in


def _searcher(
    pattern: AnyStr,
    compile_linear: Callable[[AnyStr], Callable[[AnyStr], bool]],
    *,
    may_signal: bool,
) -> Callable[[AnyStr], bool]:
    try:
        with warnings.catch_warnings():
            # About what later versions of Python may read differently.
            warnings.simplefilter("ignore")
            slow = re.compile(pattern)
    except (re.error, OverflowError, ValueError) as error:
        raise ValueError(str(error)) from None
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    source, line_break = (
        (pattern, "\n") if isinstance(pattern, str) else (pattern.decode("latin-1"), b"\n")
    )
    try:
        fast = None if any(part in source for part in READ_OTHERWISE) else compile_linear(pattern)
    except ValueError:
        fast = None
    if fast is None:
        return lambda text: (
            _search_in_time(slow, text) if may_signal else slow.search(text) is not None
        )
    if "$" in source:  # In Python, it also matches before the last line break.
        return lambda text: fast(text) or (text[-1:] == line_break and fast(text[:-1]))
    return fast


def _search_in_time(pattern: re.Pattern[AnyStr], text: AnyStr) -> bool:
    signals.set_cpu_alarm(_stop, SEARCH_S_MAX)
    try:
        return pattern.search(text) is not None
    finally:
        signals.set_cpu_alarm(_stop, 0)


def _stop(*_: object) -> None:
    raise TooSlow(
        f"the search takes more than {SEARCH_S_MAX} s; without backreferences and lookarounds, "
        "any expression is fast"
    )
