"""The numbers of a CSV file, with a decimal point or a decimal comma.

Without an option, a number is accepted if it has only one meaning: `9,50`, `1.234,56`, `1,234.56`.
`1,234` has two, and is refused. `1.234` has a decimal point, unless the file has decimal commas.
"""

from __future__ import annotations

import re
from typing import Final

from .spelling import Spelling

COMMA: Final = "comma"
POINT: Final = "point"
CHARS_MAX: Final = 4000
_SPACES: Final = " \u00a0\u202f'\u2019"  # These group digits, whatever the decimal mark is.
_TWO_MEANINGS: Final = re.compile(r"[+-]?[1-9][0-9]{0,2}[.,][0-9]{3}")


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

    def __init__(self, mark: str | None, spell: Spelling) -> None:
        """`mark` is COMMA or POINT if the user has named it."""
        self._mark = mark
        self._option = spell("decimal_mark")
        self._examples: dict[str, str] = {}  # By mark: the first number that certainly has it.
        self._assumed = ""  # The first number like 1.234, whose point was taken as decimal.

    def plain(self, text: str) -> str:
        """Return a number with a decimal point and without grouping, and other text unchanged.

        Raises ValueError if the number has two meanings, or not the named mark.
        """
        plain = self._converted(text) if len(text) <= CHARS_MAX else text
        if self.conflict:
            raise ValueError(self.conflict)
        return plain

    def _converted(self, text: str) -> str:
        if self._mark is None and _TWO_MEANINGS.fullmatch(text):
            if "," in text:
                raise ValueError(self._two_meanings(text))
            self._assumed = self._assumed or text
            return text

        for mark in (COMMA, POINT) if self._mark == COMMA else (POINT, COMMA):
            found = PATTERNS[mark].fullmatch(text)
            if found is None:
                continue
            if self._mark not in (None, mark):
                raise ValueError(f"{text!r} does not fit {self._option} {self._mark}")
            if found["fraction"] or found["gap"] in (".", ","):
                self._examples.setdefault(mark, text)
            digits = text.replace(found["gap"], "") if found["gap"] else text
            return digits.replace(",", ".")
        return text

    @property
    def conflict(self) -> str | None:
        """The reason to stop, if the file has both a number like 1.234 and decimal commas."""
        if self._assumed and COMMA in self._examples:
            return f"next to {self._examples[COMMA]!r}, {self._two_meanings(self._assumed)}"
        return None

    @property
    def doubt(self) -> str | None:
        """A warning, if each point in the numbers so far could also separate thousands."""
        if self._assumed and POINT not in self._examples:
            return (
                f"{self._assumed!r} is read with a decimal point; if it means "
                f"{self._assumed.replace('.', '')}, add {self._option} {COMMA}"
            )
        return None

    def _two_meanings(self, text: str) -> str:
        with_comma = text.replace(".", "").replace(",", ".")
        with_point = text.replace(",", "")
        return (
            f"{text!r} has two meanings: add {self._option} {COMMA} for {with_comma}, "
            f"or {self._option} {POINT} for {with_point}"
        )
