"""Times and durations that people type, and times in the fields of their files.

A number is a time in milliseconds. A number in another unit is refused, because it would be a valid
time thousands of years away, or in 1970. So is a date that can be read in two ways. Each function
raises ValueError. The caller puts the name of the value before its message.
"""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final, NamedTuple

from raftlog.base.system.clocks import with_local_zone


class NumberUnit(NamedTuple):
    """A unit in which a number counts the time since 1970."""

    per_second: int
    # The smallest number that is taken for a time: March 1973. Smaller ones are counters.
    number_min: int


UNIT_MS: Final = {
    "ms": 1,
    "s": 1000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
    "w": 604_800_000,
}
DAYS_AGO: Final = {"today": 0, "yesterday": 1}
TIMESTAMP_MS_MAX: Final = 253_402_300_800_000  # The year 10000.
MILLISECONDS: Final = "milliseconds"
LIKELY_S_MAX: Final = 4_102_444_800  # The year 2100.
# Databases use the year 9999 to mean "never".
YEAR_9999_S: Final = range(253_370_764_800, TIMESTAMP_MS_MAX // 1000)
UNITS_OF_NUMBERS: Final = {
    "seconds": NumberUnit(1, 10**8),
    MILLISECONDS: NumberUnit(10**3, 10**11),
    "microseconds": NumberUnit(10**6, 10**14),
    "nanoseconds": NumberUnit(10**9, 10**17),
}
# The longest number, including its unit. Longer ones overflow a float, and take quadratic time.
NUMBER_LENGTH_MAX: Final = 200
EXAMPLES: Final = "2026-01-31T12:00:00, 12:30, -10m, yesterday or 1769860800000"
EVENT_EXAMPLES: Final = "2026-01-31T12:00:00Z or 1769860800000"

# The patterns are strings. Each is compiled on first use, so that this module imports quickly.
_TIME: Final = (
    r"(?P<hour>[0-9]{1,2})(?::?(?P<minute>[0-9]{2})(?::?(?P<second>[0-9]{2}(?:[.,][0-9]+)?))?)?"
)
_ABSOLUTE: Final = (
    r"(?i)(?P<date>[0-9]{8}|[0-9]{4}(?P<mark>[-/.])[0-9]{1,2}(?P=mark)[0-9]{1,2}"
    r"|[0-9]{4}-?W[0-9]{2}(?:-?[1-7])?)"
    rf"(?:[T_ ]\s*{_TIME}\s*(?P<zone>Z|UTC|GMT|[+-][0-9]{{2}}(?::?[0-9]{{2}})?)?)?"
)
# A part of _ABSOLUTE that `datetime.fromisoformat` takes as it is.
_USUAL: Final = (
    r"[12][0-9]{3}-[0-9]{2}-[0-9]{2}[T ][0-9]{2}:[0-9]{2}:[0-9]{2}(?:\.[0-9]{1,6})?"
    r"(?:Z|[+-][0-9]{2}:[0-9]{2})?"
)
MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH: Final = rf"(?:{'|'.join(MONTHS)})[a-z]*"
# As in mails and logs, and as `date` prints it: with the year after the time.
_WITH_MONTH_NAME: Final = (
    r"(?i)(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? +)?"
    rf"(?:(?P<day>[0-9]{{1,2}})[ /-](?P<month>{_MONTH})[ /-]|(?P<month_first>{_MONTH}) "
    rf"+(?P<day_second>[0-9]{{1,2}}),? +)"
    r"(?P<time>[0-9]{1,2}:[0-9:]+(?: +[a-z]+)? +)?(?P<year>[0-9]{4})(?:[ :](?P<rest>.*))?"
)
_TIME_OF_DAY: Final = r"[0-9]{1,2}:[0-9]{2}(?::[0-9]{2})?"
_BEFORE_NOW: Final = r"(?i)(?:now *)?-(.+)|(.+) ago"
_DIGITS: Final = "[0-9]+"
_COUNT: Final = r"([0-9]{1,30})(?:[.,]([0-9]+))?"
_FRACTION: Final = r"(?::[0-9]{2}|(?:^|[Tt_ ])[0-9]{6})[.,]([0-9]+)"
_DATE_AND_TIME_DIGITS: Final = (
    r"(?:19|20)[0-9]{2}(?:0[1-9]|1[0-2])[0-3][0-9]"
    r"(?:[01][0-9]|2[0-3])[0-5][0-9](?:[0-5][0-9](?:[0-9]{3})?)?"
)
_DAY_OR_MONTH_FIRST: Final = r"([0-9]{1,2})[-/.]([0-9]{1,2})[-/.]([0-9]{4}|[0-9]{2})(?!\d)"
_DOTTED_DATE: Final = r"([0-9]{1,2})\. ?(0?[1-9]|1[0-2])\. ?([0-9]{4})(?:,?( .*))?"

_UNIT_NAMES: Final = {
    "ms": ("ms", "millis", "milliseconds", "millisecond"),
    "s": ("s", "sec", "secs", "seconds", "second"),
    "m": ("m", "min", "mins", "minutes", "minute"),
    "h": ("h", "hr", "hrs", "hours", "hour"),
    "d": ("d", "days", "day"),
    "w": ("w", "weeks", "week"),
}
_UNITS: Final = {name: unit for unit, names in _UNIT_NAMES.items() for name in names}
_PART: Final = (
    rf"(?i)([0-9]+(?:\.[0-9]+)?) *({'|'.join(sorted(_UNITS, key=len, reverse=True))})(?![a-z]) *"
)
_ISO_DURATION: Final = (
    r"(?i)P(?=.)(?:(?P<w>[0-9]+)W)?(?:(?P<d>[0-9]+)D)?"
    r"(?:T(?=.)(?:(?P<h>[0-9]+)H)?(?:(?P<m>[0-9]+)M)?(?:(?P<s>[0-9]+(?:\.[0-9]+)?)S)?)?"
)


def parse_time(text: str, *, zone: tzinfo | None = None) -> int:
    """Return a time in milliseconds since 1970.

    It may be in milliseconds, a date with or without a time (local time if it has no time zone), a
    time of today (`12:30`), before now (`-10m`), or `now`, `today` or `yesterday`, which begin at
    midnight, local time. A `zone` takes the place of local time.
    """
    trimmed = text.strip()
    word = trimmed.lower()
    if word == "now":
        return time.time_ns() // 1_000_000
    if word in DAYS_AGO:
        midnight = datetime.now(zone).replace(hour=0, minute=0, second=0, microsecond=0)
        return _ms_of(midnight - timedelta(days=DAYS_AGO[word]))
    before_now = re.fullmatch(_BEFORE_NOW, trimmed)
    if before_now is not None:
        after_minus, before_ago = before_now.groups()
        return max(0, time.time_ns() // 1_000_000 - parse_duration(after_minus or before_ago))
    if re.fullmatch(_DIGITS, trimmed) and not _is_day(trimmed):
        return _of_number(trimmed)
    moment = parse_moment(
        f"{datetime.now(zone):%Y-%m-%d} {trimmed}" if re.fullmatch(_TIME_OF_DAY, trimmed) else text
    )
    try:
        return _ms_of(moment.replace(tzinfo=moment.tzinfo or zone))
    except ValueError, OverflowError, OSError:
        raise ValueError(_problem(text)) from None


def usual_moment(text: str) -> datetime | None:
    """Return what `parse_moment` does for a valid time in ISO 8601's usual form, and else None."""
    try:
        return datetime.fromisoformat(text) if re.fullmatch(_USUAL, text) else None
    except ValueError:
        return None


def parse_moment(text: str) -> datetime:
    """Return a date with or without a time, and with a time zone if it names one."""
    if usual := usual_moment(text):  # This takes a quarter of the time.
        return usual
    named = re.fullmatch(_WITH_MONTH_NAME, text.strip())
    found = re.fullmatch(_ABSOLUTE, text.strip() if named is None else _with_month_number(named))
    try:
        if found is not None:
            return datetime.fromisoformat(_in_iso(found))
    except ValueError:
        pass
    raise ValueError(_problem(text))


def with_year_first(text: str) -> str:
    """Return `31.01.2026 12:00` as `2026-01-31 12:00`, and other text unchanged.

    By convention, a date with dots has the day first. Dates with slashes have no such convention.
    """
    found = re.fullmatch(_DOTTED_DATE, text)
    if found is None:
        return text
    day, month, year, rest = found.groups(default="")
    return f"{year}-{month:0>2}-{day:0>2}{rest}"


def timestamp_of(value: object) -> int:
    """Return the timestamp in a field of a file: milliseconds, or a string for `parse_time`."""
    if isinstance(value, str):
        return parse_time(value)
    if type(value) is not int:  # A bool is an int too.
        raise ValueError(f"is not an integer: {value}")
    check_unit(value)
    return value


def event_time_ms(text: str) -> int:
    """Return the milliseconds of a field that says when something happened.

    It is a date, in local time if it has no time zone, or a number whose size shows its unit.
    """
    trimmed = text.strip()
    if not trimmed:
        raise ValueError("it is empty")
    number = re.fullmatch(_COUNT, trimmed)
    if number is None or _is_day(trimmed):
        try:
            time_ms = _ms_of(usual_moment(trimmed) or parse_moment(with_year_first(trimmed)))
        except ValueError, OverflowError, OSError:
            raise ValueError(_problem(text).replace(EXAMPLES, EVENT_EXAMPLES)) from None
    elif re.fullmatch(_DATE_AND_TIME_DIGITS, trimmed):
        raise ValueError(
            f"{trimmed} may be a date or a number: write {trimmed[:8]}T{trimmed[8:14]}"
        )
    elif unit := _unit_of(int(number[1])):
        fraction_ms = int(f"{number[2] or ''}000"[:3])
        time_ms = (int(number[1]) * 1000 + fraction_ms) // UNITS_OF_NUMBERS[unit].per_second
    else:
        raise ValueError(f"{trimmed} is too small for a time like {EVENT_EXAMPLES}")
    if not 0 < time_ms < TIMESTAMP_MS_MAX:
        raise ValueError(f"{text!r} is not between 1970 and 9999, as the time of a record must be")
    return time_ms


def moment_or_number(value: str | int, unit: str) -> datetime | int:
    """Return the value of a time field: a date from a string, or a number in `unit`.

    The number may also be a string, as in CSV.
    """
    if isinstance(value, str) and (
        not re.fullmatch(_DIGITS, value.strip()) or _is_day(value.strip())
    ):
        return parse_moment(value)
    number = int(value)
    digits = str(value).strip()
    if re.fullmatch(_DATE_AND_TIME_DIGITS, digits) and (isinstance(value, str) or len(digits) > 12):
        raise ValueError(
            f"{digits} may be a date or a number: write {digits[:8]}T{digits[8:14]}, "
            "or a time like 2026-01-31T12:00:00Z"
        )

    seconds = number // UNITS_OF_NUMBERS[unit].per_second
    apparent_unit = _unit_of(number) or unit
    apparent_seconds = number // UNITS_OF_NUMBERS[apparent_unit].per_second
    # The given unit is the likelier one if the number's apparent unit gives a time after 2100.
    is_likelier = seconds < YEAR_9999_S.start and apparent_seconds > LIKELY_S_MAX
    if not (is_likelier or seconds in YEAR_9999_S or number == 2**63 - 1):
        check_unit(number, unit)
    return number


def fraction_of(text: str) -> str:
    """Return the digits after the point of the seconds in a time, without zeros at the end.

    A `datetime` keeps only six.
    """
    found = re.search(_FRACTION, text)
    return "" if found is None else found[1].rstrip("0")


def check_unit(number: int, wanted: str = MILLISECONDS) -> None:
    """Raise ValueError if a time since 1970 is in another unit than it should be.

    Numbers that are small in any unit are accepted.
    """
    found = _unit_of(number)
    if found is None or found == wanted:
        return
    # Milliseconds after the year 5138 look like microseconds, but are valid up to the year 9999.
    if wanted == MILLISECONDS and found == "microseconds" and number < TIMESTAMP_MS_MAX:
        return
    per_second = UNITS_OF_NUMBERS[found].per_second
    try:
        moment = datetime.fromtimestamp(number / per_second, UTC)
    except ValueError, OverflowError, OSError:
        raise ValueError(f"{number} is not a time in {wanted}: it is after the year 9999") from None
    converted = number * UNITS_OF_NUMBERS[wanted].per_second // per_second
    raise ValueError(
        f"{number} is in {found} ({moment:%Y-%m-%dT%H:%M:%SZ}): give {wanted}, {converted}"
    )


def parse_duration(text: str) -> int:
    """Return the milliseconds of `90s`, `1h30m`, `2d`, `10 minutes` or ISO 8601's `P1DT2H`."""
    trimmed = text.strip()
    if len(trimmed) > NUMBER_LENGTH_MAX:
        raise ValueError(_not_a_duration(f"{trimmed[:20]}…"))
    iso = re.fullmatch(_ISO_DURATION, trimmed)
    if iso is not None:
        parts = [(number, unit) for unit, number in iso.groupdict().items() if number is not None]
    else:
        parts = [(number, _UNITS[unit.lower()]) for number, unit in re.findall(_PART, trimmed)]
        # 1M may be a month.
        if not parts or re.sub(_PART, "", trimmed) or re.search("[0-9] *M(?![a-zA-Z])", trimmed):
            unit_missing = re.fullmatch("[0-9.]+", trimmed)
            raise ValueError(
                f"{text!r} has no unit: write {trimmed}ms, {trimmed}s or {trimmed}m"
                if unit_missing
                else _not_a_duration(text)
            )
    total_ms = sum(round(float(number) * UNIT_MS[unit]) for number, unit in parts)
    if total_ms >= TIMESTAMP_MS_MAX:
        raise ValueError(f"{text!r} is longer than 8000 years")
    return total_ms


def _not_a_duration(text: str) -> str:
    return f"{text!r} is not like 90s, 1h30m, 2d or P1DT2H"


def _ms_of(moment: datetime) -> int:
    """Return the milliseconds since 1970, and 0 for an earlier time.

    Kafka's protocol gives negative numbers other meanings: -1 is the end of a partition.
    """
    with_zone = moment if moment.tzinfo else with_local_zone(moment)
    return max(0, round(with_zone.timestamp() * 1000))


def _with_month_number(found: re.Match[str]) -> str:
    month = MONTHS.index((found["month"] or found["month_first"])[:3].lower()) + 1
    return (
        f"{found['year']}-{month}-{found['day'] or found['day_second']} "
        f"{found['time'] or ''}{found['rest'] or ''}"
    ).strip()


def _in_iso(found: re.Match[str]) -> str:
    """Return a match of _ABSOLUTE in the one form that is given to `datetime.fromisoformat`.

    That function accepts fewer forms, and they differ between versions of Python.
    """
    date = found["date"].upper()
    zone = (found["zone"] or "").upper()
    if found["mark"]:
        year, month, day = date.split(found["mark"])
        date = f"{year}-{month:0>2}-{day:0>2}"
    if zone in ("UTC", "GMT"):
        zone = "Z"
    hour = found["hour"] or "00"
    minute = found["minute"] or "00"
    second = found["second"] or "00"
    return f"{date}T{hour:0>2}:{minute}:{second}{zone}"


def _is_day(digits: str) -> bool:
    """True for a date like 20260131. As a number, this would be a time in 1970 in any unit."""
    return len(digits) == 8 and digits[:2] in ("19", "20")


def _unit_of(number: int) -> str | None:
    """Return the unit in which a number is a time from 1973 to 5138, or None if it is too small."""
    for name, unit in reversed(UNITS_OF_NUMBERS.items()):
        if number >= unit.number_min:
            return name
    return None


def _of_number(digits: str) -> int:
    number = int(digits[:30])  # Limit the length, because `int` takes quadratic time.
    if re.fullmatch(_DATE_AND_TIME_DIGITS, digits):
        raise ValueError(
            f"{digits} may be a date or a number: write {digits[:8]}T{digits[8:14]}, "
            f"or a time like {EXAMPLES}"
        )
    check_unit(number)
    if 0 < number < UNITS_OF_NUMBERS["seconds"].number_min:
        raise ValueError(f"{digits} would be in 1970: write a time like {EXAMPLES}")
    return number


def _problem(text: str) -> str:
    """Return why a text is not a time, with advice."""
    trimmed = text.strip()
    found = re.match(_DAY_OR_MONTH_FIRST, trimmed)
    if found is not None:
        first, second, year = found.groups()
        year = year if len(year) == 4 else f"20{year}"
        readings = [
            f"{year}-{month:0>2}-{day:0>2}"
            for day, month in ((first, second), (second, first))
            if 1 <= int(month) <= 12
        ]
        return (
            f"{text!r} may have the day or the month first: "
            f"write {' or '.join(dict.fromkeys(readings)) or '2026-01-31'}"
        )
    if re.fullmatch(r"[0-9]{9,11}[.,][0-9]+", trimmed):
        return f"{text!r} is in seconds: give whole milliseconds, or a time like {EXAMPLES}"
    if re.match(_PART, trimmed) and not re.sub(_PART, "", trimmed):
        return f"{text!r} is a duration: write -{trimmed} for a time before now"
    return f"{text!r} is not a time like {EXAMPLES}"
