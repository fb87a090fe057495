"""Refuses digits that may be a date or a time of day.

They would otherwise be stored as a number of days or milliseconds.

Spreadsheets and pandas drop leading zeros and add `.0`: 08:30:00 arrives as `83000`, and 01.02.26
as `10226.0`.
"""

from __future__ import annotations

import re
from typing import Any, Final

from .problems import Mismatch, quoted
from .values import Cell

# Spreadsheets count days since 1900. These are the years from 1970 to 2099.
SPREADSHEET_DAYS: Final = range(25_569, 73_051)
YEARS: Final = range(1900, 2100)
DAYS_END: Final = 100_000  # In the year 2243.
# The days from 2024 to 2030. A few of these numbers look like dates, but are accepted: a file with
# such dates usually has others, too, which are refused.
USUAL_DAYS: Final = range(20_000, 22_000)
# The milliseconds from 2001 to 2099. They are accepted even if they look like dates.
USUAL_MS: Final = range(10**12, 4_102_444_800_000)
USUAL_SECONDS: Final = range(10**8, 10**11)  # From 1973 to 5138.
CLOCK_MAX: Final = 240_000  # 24:00:00.
DAY_S: Final = 86_400

_DAY = "(?:0[1-9]|[12][0-9]|3[01])"
_MONTH = "(?:0[1-9]|1[0-2])"
_YEAR = "(?:19|20)[0-9]{2}"
_HOUR = "(?:[01][0-9]|2[0-3])"
_SIXTY = "[0-5][0-9]"
_CLOCK: Final = f"{_HOUR}{_SIXTY}(?:{_SIXTY})?"


def _date(year: str) -> str:
    return f"(?:{_DAY}{_MONTH}{year}|{_MONTH}{_DAY}{year}|{year}{_MONTH}{_DAY})"


SHORT_DATE: Final = re.compile(_date("[0-9]{2}"))
LONG_DATE: Final = re.compile(
    f"{_YEAR}{_MONTH}"
    f"|{_MONTH}{_YEAR}"
    f"|{_YEAR}[0-3][0-9]{{2}}"
    f"|{_date(_YEAR)}(?:{_HOUR}|{_CLOCK})?"
    f"|{_date('[12][0-9]')}{_CLOCK}"
)
CLOCK_WITH_FRACTION: Final = re.compile(f"{_HOUR}{_SIXTY}{_SIXTY}(?:[0-9]{{3}}){{1,2}}")


def check_days(value: Any, number: int) -> None:
    """Raise Mismatch unless `value`, which is this number, clearly counts days since 1970."""
    if isinstance(value, str) and number > 0:
        _check_no_spreadsheet_day(value, number, "date")
        if number >= DAYS_END or (
            _may_be_date(value, number) and (number not in USUAL_DAYS or _has_leading_zero(value))
        ):
            raise Mismatch(
                f"{quoted(value)} may be a date, a year or a number of days: "
                "write a date such as 2026-01-31 (the type is date)"
            )


def check_timestamp(value: Any, number: int, name: str) -> None:
    """Raise Mismatch if `value`, which is this number, may be a date.

    `name` is that of the type.
    """
    if (
        isinstance(value, str)
        and number > 0
        and not (number in USUAL_MS and name.endswith("millis"))
    ):
        _check_no_spreadsheet_day(value, number, name)
        if _may_be_date(value, number):
            instead = (
                "the nanoseconds since 1970"
                if name.endswith("nanos")
                else "a time such as 2026-01-31T12:00:00Z"
            )
            raise Mismatch(
                f"{quoted(value)} may be a date or a number: write {instead} (the type is {name})"
            )


def is_usual_count(count: int, *, per_second: int) -> bool:
    """True if a number since 1970 probably has the unit that it was declared with."""
    seconds = abs(count) // per_second
    if per_second == 1 and DAYS_END <= seconds < USUAL_SECONDS.start:
        # No unit is coarser than seconds, so only a date such as 20260131 can be mistaken for them.
        return count < 0 or not _may_be_date(str(count), count)
    return count == 0 or seconds in USUAL_SECONDS


def check_time_of_day(value: Any, number: int, name: str) -> None:
    """Raise Mismatch if `value`, which is this number, may be a time such as 083000.

    Also raise it if the number may have a coarser unit than its type.
    """
    if isinstance(value, str) and number > 0:
        per_ms = 1 if name.endswith("millis") else 1000
        is_long_clock = number > DAY_S * 1000 * per_ms and CLOCK_WITH_FRACTION.fullmatch(
            str(number)
        )
        if number <= CLOCK_MAX * per_ms or is_long_clock or _has_leading_zero(value):
            raise Mismatch(
                f"{quoted(value)} may be a time of day or a number: "
                f"write a time such as 08:30:00 (the type is {name})"
            )


def _check_no_spreadsheet_day(value: str, number: int, name: str) -> None:
    if type(value) is Cell and number in SPREADSHEET_DAYS and not name.endswith("nanos"):
        raise Mismatch(
            f"{quoted(value)} may be a day as spreadsheets count them: "
            f"write a date such as 2026-01-31 (the type is {name})"
        )


def _may_be_date(value: str, number: int) -> bool:
    is_written_out = (
        SHORT_DATE.fullmatch(f"{number:06}")
        or LONG_DATE.fullmatch(str(number))
        or LONG_DATE.fullmatch(f"0{number}")
    )
    return bool(is_written_out) or number in YEARS or _has_leading_zero(value)


def _has_leading_zero(value: str) -> bool:
    return re.match("0[0-9]", value.strip()) is not None
