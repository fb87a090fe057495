"""Regular expressions that people type, in Python's syntax, for searching bytes.

Each search has a time limit, on every system and in every thread.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import AnyStr, Final

import regex

SEARCH_S_MAX: Final = 0.5  # For one attempt at one string.
# `regex` compiles `x{100}` to 100 copies of `x`, and its time limit does not cover that.
COPIES_MAX: Final = 100_000
LEAST_COUNT: Final = regex.compile(rb"(\)?)\{([0-9]+)(?:,[0-9]*)?\}")
SPECIAL: Final = regex.compile(rb"[.^$*+?{}\[\]\\|()]")


class TooSlow(ValueError):
    """A search has exceeded its time limit."""


def searcher(pattern: bytes) -> Callable[[bytes], bool]:
    """Return a function that is true for the bytes that contain a match.

    UTF-8 is searched both as bytes and as characters, so that `.` also matches `é`.

    Raises ValueError for an invalid pattern. The returned function raises TooSlow.
    """
    if not SPECIAL.search(pattern):  # Starting the timer takes longer than this whole search.
        return lambda data: data.find(pattern) >= 0
    if _copies_in(pattern) > COPIES_MAX:
        raise ValueError("its repetition counts are too large; use + or * instead")
    in_bytes = _searcher(pattern)
    try:
        in_string = _searcher(pattern.decode())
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


def _copies_in(pattern: bytes) -> int:
    """Estimate how often compiling copies one part, as if all repeated groups were nested."""
    counts = [(bracket, int(digits) or 1) for bracket, digits in LEAST_COUNT.findall(pattern)]
    of_groups = math.prod(count for bracket, count in counts if bracket)
    return of_groups * max((count for bracket, count in counts if not bracket), default=1)


def _searcher[AnyStr: (bytes, str)](pattern: AnyStr) -> Callable[[AnyStr], bool]:
    try:
        search = regex.compile(pattern).search
    except regex.error as error:
        raise ValueError(str(error)) from None
    except RecursionError:
        raise ValueError("it is nested too deeply") from None

    def is_in(text: AnyStr) -> bool:
        # The limit may count elapsed time, so a search that Ctrl-Z has paused gets another attempt.
        for _ in range(2):
            try:
                return search(text, timeout=SEARCH_S_MAX) is not None
            except TimeoutError:
                continue
        raise TooSlow(
            f"the search takes more than {SEARCH_S_MAX} s; give the repetitions in the expression "
            "a limit, such as .{0,100} instead of .*"
        )

    return is_in
