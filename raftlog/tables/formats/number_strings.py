"""Tells strings that are quantities, such as prices, from codes and from other text."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from raftlog.records.formats.values import Cell

from .simple_values import PLAIN_NUMBER

VOTERS_MAX: Final = 100  # So many strings of each batch decide whether most are numbers.
NUMBER_CHARS_MAX: Final = 100
WITH_LEADING_ZERO: Final = re.compile(r"0[0-9]+")


def _is_number(text: str) -> bool:
    return len(text) <= NUMBER_CHARS_MAX and PLAIN_NUMBER.fullmatch(text) is not None


def _means_null(text: str) -> bool:
    cell = Cell(text)
    return cell.is_null or cell.may_be_null


class NumberStrings:
    """A summary of the strings of one field. Its size does not depend on their number."""

    def __init__(self) -> None:
        self.other_text: str | None = None  # A string that is no number, and no word for null.
        self._votes = 0  # The strings that are numbers, less the other ones.
        self._lengths: set[int] = set()
        self._has_leading_zero = False
        self._has_only_digits = True  # No number has a sign, a point or an exponent.

    @property
    def are_numbers(self) -> bool:
        """True if most strings are numbers without a leading zero."""
        return self._votes > 0

    @property
    def are_padded(self) -> bool:
        """True for whole numbers of which one has a leading zero. They are surely codes."""
        return self._has_only_digits and self._has_leading_zero

    @property
    def are_quantities(self) -> bool:
        """True if the order of the text is the wrong one. Digits of one length are in order."""
        is_in_order = self._has_only_digits and len(self._lengths) <= 1
        return self.are_numbers and not is_in_order and not self.are_padded

    def add(self, texts: Sequence[str]) -> list[str]:
        """Return the different numbers among these strings, or none if most are other text."""
        voters = [text for text in texts[:VOTERS_MAX] if text]
        number_count = sum(map(_is_number, voters))
        if not number_count:  # This is usual, so it must be fast.
            self._has_leading_zero |= any(map(WITH_LEADING_ZERO.fullmatch, voters))
        self._votes += 2 * number_count - sum(not _means_null(text) for text in voters)
        if voters and not number_count and not self.are_numbers:
            return []
        numbers = []
        for text in dict.fromkeys(texts):
            if _is_number(text):
                numbers.append(text)
                self._lengths.add(len(text))
                self._has_only_digits &= text.isdecimal()
            elif WITH_LEADING_ZERO.fullmatch(text):
                self._has_leading_zero = True
            elif self.other_text is None and not _means_null(text):
                self.other_text = text
        return numbers
