"""Marks the rows, and lists the advice that has no row in this folder."""

from __future__ import annotations

from collections.abc import Callable


def row[Test: Callable[..., None]](*codes: str) -> Callable[[Test], Test]:
    """Make a test a row of these problem codes. It fails unless it follows the advice of each."""

    def mark(test: Test) -> Test:
        test.codes = codes
        return test

    return mark
