"""Regular expressions that people type, in Python's syntax, for searching bytes.

A search takes linear time, or has a time limit where a timer is available.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from functools import partial
from typing import AnyStr, Final

from raftlog.base.system import signals

from .linear_regex import bytes_searcher, name_matcher

SEARCH_S_MAX: Final = 0.5  # CPU time for one string and an expression that needs backtracking.
READ_OTHERWISE: Final = ("{,", "[:")  # RE2 accepts these, with another meaning.
SPECIAL: Final = re.compile(rb"[.^$*+?{}\[\]\\|()]")


class TooSlow(ValueError):
    """A search has exceeded its time limit."""


def searcher(pattern: bytes, *, may_signal: bool = True) -> Callable[[bytes], bool]:
    """Return a function that is true for the bytes that contain a match.

    UTF-8 is searched both as bytes and as characters, so that `.` also matches `é`.

    RE2 searches in linear time, but has no backreferences and no lookarounds. Python's `re` handles
    those, with a timer where the system has one. The timer needs a signal handler, so it is used
    only if `may_signal`.

    Raises ValueError for an invalid pattern. The returned function raises TooSlow.
    """
    if not SPECIAL.search(pattern):  # A call of RE2 takes longer than this whole search.
        return lambda data: data.find(pattern) >= 0
    in_bytes = _searcher(pattern, bytes_searcher, may_signal=may_signal)
    try:
        in_string = _searcher(
            pattern.decode(), partial(name_matcher, is_whole=False), may_signal=may_signal
        )
    except ValueError:
        return in_bytes
    is_ascii = pattern.isascii()

    def is_in(data: bytes) -> bool:
        is_found = in_bytes(data)
        if is_found or (is_ascii and data.isascii()):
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
            # These warn of syntax that later versions of Python may read differently.
            warnings.simplefilter("ignore")
            slow = re.compile(pattern)
    except (re.error, OverflowError, ValueError) as error:
        raise ValueError(str(error)) from None
    except RecursionError:
        raise ValueError("it is nested too deeply") from None

    source = pattern if isinstance(pattern, str) else pattern.decode("latin-1")
    line_break = "\n" if isinstance(pattern, str) else b"\n"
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
