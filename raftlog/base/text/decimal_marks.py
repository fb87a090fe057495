"""The numbers of a CSV file, with a decimal point or a decimal comma.

A file has one decimal mark. Without an option, a number is accepted if it has only one meaning:
`9,50`, `1.234,56`, `1,234.56`. `1,234` has two, and is refused. `1.234` has a decimal point.
Between semicolons, another number such as `9.50` must show that.
"""

from __future__ import annotations

import re
from typing import Final, NoReturn

from .spelling import Spelling

COMMA: Final = "comma"
POINT: Final = "point"
SEMICOLON: Final = ";"  # Separates the columns in spreadsheets that write decimal commas.
CHARS_MAX: Final = 4000
_SPACES: Final = " \u00a0\u202f'\u2019"  # These group digits, whatever the decimal mark is.
TWO_MEANINGS: Final = re.compile(r"[+-]?[1-9][0-9]{0,2}[.,][0-9]{3}")


def _number_pattern(*, mark: str, grouping: str) -> re.Pattern[str]:
    grouped = rf"[1-9][0-9]{{0,2}}(?P<gap>[{grouping}{_SPACES}])[0-9]{{3}}(?:(?P=gap)[0-9]{{3}})*"
    return re.compile(
        rf"[+-]?(?:[0-9]*+|{grouped})(?P<fraction>[{mark}][0-9]++)?(?:[eE][+-]?[0-9]+)?"
    )


PATTERNS: Final = {
    POINT: _number_pattern(mark=".", grouping=","),
    COMMA: _number_pattern(mark=",", grouping="."),
}


class DecimalMarks:
    """Reads the numbers of one file, and remembers how they were written."""

    def __init__(
        self, mark: str | None, spell: Spelling, *, separator: str = ",", is_checked: bool = False
    ) -> None:
        """`mark` is COMMA or POINT if the user has named it.

        `is_checked` means that nothing is sent until the whole file is read without a `doubt`.
        Then a later number can show what an earlier one means.
        """
        self._mark = mark
        self._option = spell("decimal_mark")
        self.separator = separator
        self._is_checked = is_checked
        self._examples: dict[str, str] = {}  # By mark: the first number that certainly has it.
        self._assumed = ""  # The first number like 1.234, whose point was taken as decimal.
        self._has_refused = False
        self.conflict = ""  # The reason to stop the import, and not only to refuse a row.

    def plain(self, text: str, *, is_integer: bool = False) -> str:
        """Return a number with a decimal point and without grouping, and other text unchanged.

        Raises ValueError if the number has two meanings, or not the mark of its file.
        """
        try:
            if self._mark is None and TWO_MEANINGS.fullmatch(text):
                self._assume_point(text, is_integer=is_integer)
                return text
            return self._converted(text) if len(text) <= CHARS_MAX else text
        except ValueError:
            self._has_refused = True
            raise

    def _assume_point(self, text: str, *, is_integer: bool) -> None:
        if "," in text or (is_integer and self.separator == SEMICOLON):
            raise ValueError(self._two_meanings(text))
        if COMMA in self._examples or not (self._has_points or self._is_checked):
            self._stop(self._two_meanings(text))
        self._assumed = self._assumed or text

    def _converted(self, text: str) -> str:
        for mark in (COMMA, POINT) if self._mark == COMMA else (POINT, COMMA):
            found = PATTERNS[mark].fullmatch(text)
            if found is None:
                continue
            if self._mark not in (None, mark):
                raise ValueError(f"{text!r} does not fit {self._option} {self._mark}")
            if found["fraction"] or found["gap"] in (".", ","):
                self._add_example(mark, text)
            digits = text.replace(found["gap"], "") if found["gap"] else text
            return digits.replace(",", ".")
        return text

    def _add_example(self, mark: str, text: str) -> None:
        self._examples.setdefault(mark, text)
        if len(self._examples) > 1:
            self._stop(
                f"{self._examples[POINT]!r} and {self._examples[COMMA]!r} have different decimal "
                f"marks: correct one, or name the valid mark with {self._option}"
            )
        if mark == COMMA and self._assumed:
            self._stop(f"next to {text!r}, {self._two_meanings(self._assumed)}")

    def _stop(self, reason: str) -> NoReturn:
        self.conflict = reason
        raise ValueError(reason)

    @property
    def _has_points(self) -> bool:
        return self.separator != SEMICOLON or POINT in self._examples

    @property
    def doubt(self) -> str:
        """The reason to refuse a whole file, if each of its points could separate thousands."""
        return self._two_meanings(self._assumed) if self._assumed and not self._has_points else ""

    @property
    def misread(self) -> str:
        """An accepted number like 1.234 that a later number has put in doubt, if any."""
        return self._assumed if self._has_refused else ""

    def _two_meanings(self, text: str) -> str:
        with_comma = text.replace(".", "").replace(",", ".")
        with_point = text.replace(",", "")
        return (
            f"{text!r} has two meanings: add {self._option} {COMMA} for {with_comma}, "
            f"or {self._option} {POINT} for {with_point}"
        )
