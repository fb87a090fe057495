"""Compares the value of a JSON field with the value that a user has typed in a condition.

Numbers are compared as numbers, times as times, and other strings by their characters. Values of
different kinds can't be compared.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from typing import Any, Final

import msgspec

from raftlog.base.system.clocks import with_local_zone
from raftlog.base.text import exact_json
from raftlog.base.text.numbers import plain_number
from raftlog.base.text.times import (
    UNITS_OF_NUMBERS,
    fraction_of,
    parse_moment,
    parse_time,
    with_year_first,
)

# A time, and the digits of its second beyond the six that a `datetime` keeps.
type Instant = tuple[datetime, str]

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
TIME_CHARS_MAX: Final = 80
# The usual form of a time. Java and Go add the name of the zone after its offset.
ISO_TIME: Final = re.compile(
    r"\d{4}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:\.\d{1,6}(\d*))?)?"
    r"(?:Z|[+-]\d\d(?::?\d\d)?(?:\[[\w/+-]+\])?| [+-]\d{4} [\w+-]+)?)?",
    re.ASCII,
)
DIGIT: Final = re.compile(r"\d")
ZONE_NAME: Final = re.compile(r"\[.*|(?<=[+-]\d{4}) .*")
MONTH: Final = re.compile(r"\d{4}-\d\d")
DAY_DIGITS: Final = range(19_000_101, 21_000_101)  # Dates such as 20260131.
TIME_OF_DAY: Final = re.compile(r"(\d{1,2}):(\d\d)(?::(\d\d(?:\.\d{1,9})?))?", re.ASCII)
# The values that Python, SQL and spreadsheets spell in another way than JSON.
OTHER_SPELLINGS: Final = {
    "True": "true",
    "TRUE": "true",
    "False": "false",
    "FALSE": "false",
    "None": "null",
    "NULL": "null",
}
# An id such as `00ff` or `A100`. Other ids of its kind may have only digits. `10k` is not one.
CODE: Final = re.compile(r"(?=.*\d)(?:[\da-fA-F-]+|[A-Za-z][\w-]*)", re.ASCII)
WITH_COMMA: Final = re.compile(r"[+-]?[\d.]+,[\d,.]+")


class Operand:
    """The value of a condition, in each kind that its text can stand for.

    A time without a zone is in `zone`, or local if that is None. This also applies to fields.
    """

    def __init__(self, text: str, zone: tzinfo | None = None) -> None:
        self.text = text
        self._zone = zone
        self.number = _typed_number(text)
        self._time_of_day = _time_of_day(text)
        date = self._instant_of(text)
        self._instant = date or _relative_instant(text, zone)
        self.is_time = self.number is None and (self._instant, self._time_of_day) != (None, None)
        # `now` may also be a word, and `2026-01` a code.
        is_month = bool(MONTH.fullmatch(text))
        self._is_word = self.number is None and (
            is_month or not (self.is_time and DIGIT.search(text))
        )
        self._may_be_time_word = self.is_time and not is_month
        self._is_code = self._is_word and CODE.fullmatch(text) is not None
        self.may_be_misspelt = text in OTHER_SPELLINGS or (
            self.number is None and WITH_COMMA.fullmatch(text) is not None
        )
        self._json = text
        with suppress(ValueError, RecursionError):
            self._json = exact_json.text_of(exact_json.loads(text))

    def equals(self, found: Any) -> bool:
        """True if a value of `exact_json.loads` is this one. 10, 10.0 and 1e1 are equal."""
        if isinstance(found, str):
            if found == self.text:
                return True
            # The strings "7" and "007" are different ids.
            return self.is_time and self.order(found) == 0
        if type(found) is int and self.number is not None:
            return found == self.number
        if isinstance(found, dict | list):
            return exact_json.text_of(found) == self._json
        return exact_json.text_of(found) == self.text or self.order(found) == 0

    def order(self, found: Any) -> int | None:
        """Return -1 if a value of `exact_json.loads` is less, 0 if equal, and 1 if greater.

        Return None if the two can't be compared. A string may hold a number, as a cell of CSV does.
        """
        if type(found) is int and self.number is not None:
            return (found > self.number) - (found < self.number)
        if type(found) is not int and not isinstance(found, (str, msgspec.Raw)):
            return None
        text = exact_json.text_of(found)
        if self.number is not None and (number := exact_json.number_in(text)) is not None:
            return _order(number, self.number)
        if self._time_of_day is not None and (seconds := _time_of_day(text)) is not None:
            return _order(seconds, self._time_of_day)
        if self._instant is not None and (instant := self._instant_of(text)) is not None:
            return _order(instant, self._instant)
        if self._may_be_time_word and DIGIT.search(text):  # This may be a date in another form.
            return None
        is_word = self._is_code or exact_json.number_in(text) is None
        if self._is_word and is_word and not is_time(text):
            return _order(text, self.text) if isinstance(found, str) else None
        return None

    def is_misspelt_for(self, found: Any) -> bool:
        """True if this is meant as a value of the same kind, which JSON spells in another way."""
        if not self.may_be_misspelt or isinstance(found, str | dict | list):
            return False
        spelling = OTHER_SPELLINGS.get(self.text)
        if found is None:
            return spelling == "null"
        return spelling in ("true", "false") if isinstance(found, bool) else spelling is None

    def _instant_of(self, text: str) -> Instant | None:
        """Return the time of a date, or of a number whose size shows its unit."""
        if len(text) > TIME_CHARS_MAX:
            return None
        try:
            if iso := ISO_TIME.fullmatch(text):  # This is several times faster than `parse_moment`.
                moment = datetime.fromisoformat(ZONE_NAME.sub("", text))
                digits = (iso[1] or "").rstrip("0")
            elif (number := exact_json.number_in(text)) is not None and not _is_day(number):
                return _instant_of_number(number)
            else:
                date = f"{text}-01" if MONTH.fullmatch(text) else with_year_first(text)
                moment = parse_moment(date)
                digits = fraction_of(text)[6:]
            if moment.tzinfo is None:
                zone = self._zone
                moment = with_local_zone(moment) if zone is None else moment.replace(tzinfo=zone)
        except ValueError, ArithmeticError, OSError:
            return None
        return moment, digits


def is_time(found: Any) -> bool:
    """True for a string that is clearly a date, with or without a time of day."""
    return isinstance(found, str) and ISO_TIME.fullmatch(found) is not None


def _order(found: Any, wanted: Any) -> int:
    return int(found > wanted) - int(found < wanted)


def _typed_number(text: str) -> int | Decimal | None:
    try:
        number = exact_json.number_in(plain_number(text))
    except ValueError:
        return None
    whole = None if number is None else exact_json.as_int(number)
    return number if whole is None else whole  # A comparison with an int is faster.


def _time_of_day(text: str) -> Decimal | None:
    """Return the seconds since midnight."""
    if (found := TIME_OF_DAY.fullmatch(text)) is None:
        return None
    hours, minutes, seconds = found.groups(default="0")
    return 3600 * int(hours) + 60 * int(minutes) + Decimal(seconds)


def _relative_instant(text: str, zone: tzinfo | None) -> Instant | None:
    """Return the time of a text such as `-10m`, `12:30` or `yesterday`."""
    try:
        return EPOCH + timedelta(milliseconds=parse_time(text, zone=zone)), ""
    except ValueError, OverflowError:
        return None


def _is_day(number: Decimal) -> bool:
    return DAY_DIGITS.start <= number < DAY_DIGITS.stop


def _instant_of_number(number: Decimal) -> Instant | None:
    """Raises ArithmeticError for a number after the year 9999."""
    units = [unit for unit in UNITS_OF_NUMBERS.values() if number >= unit.number_min]
    if not units:
        return None
    microseconds, nanoseconds = divmod(number * 10**9 // units[-1].per_second, 1000)
    return EPOCH + timedelta(microseconds=int(microseconds)), f"{int(nanoseconds):03}".rstrip("0")
