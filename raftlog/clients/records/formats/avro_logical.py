"""Avro's logical types as text: `2026-01-31T12:00:00Z`, `12.50`.

Years outside 1 to 9999 have a sign, as in ISO 8601.

These stay as they are stored: a uuid, a timestamp in nanoseconds, and a logical type that is not
valid for its underlying type.
"""

from __future__ import annotations

import re
import struct
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, Protocol

from raftlog.base.system.clocks import with_local_zone
from raftlog.base.text.times import EXAMPLES, fraction_of, moment_or_number, parse_moment
from raftlog.clients.registry.formats.avro_types import AvroType

from .problems import BeyondLimit, Mismatch, is_not, lacks_zone, quoted
from .time_digits import check_days, check_time_of_day, check_timestamp
from .values import NUMBER, Cell, exact_of, integer_of, time_text_of

RANGES: Final = {"int": range(-(2**31), 2**31), "long": range(-(2**63), 2**63)}
DECIMAL_DIGITS_MAX: Final = 2400
# So many bytes hold about DECIMAL_DIGITS_MAX digits. The time to convert a number grows with the
# square of its size.
DECIMAL_BYTES_MAX: Final = 1000
SCALE_MAX: Final = 10**8
PLAIN_SCALE_MAX: Final = 100  # With more digits after the point, small numbers have an exponent.
EPOCH: Final = datetime(1970, 1, 1)
MICROSECOND: Final = timedelta(microseconds=1)
DAY_US: Final = 86_400_000_000
CYCLE_YEARS: Final = 400  # The Gregorian calendar repeats after this many years.
CYCLE_US: Final = 146_097 * DAY_US
USUAL_US: Final = range(
    (datetime.min - EPOCH) // MICROSECOND, (datetime.max - EPOCH) // MICROSECOND + 1
)
SIGNED_YEAR: Final = re.compile(r"([+-][0-9]{4,9})(-[0-9]{2}-[0-9]{2}.*)")
TEXT_CHARS_MAX: Final = 100
DAY_DIGITS: Final = re.compile(r"(?:19|20)[0-9]{6}")
END_OF_DAY: Final = re.compile(r"24:00(?::00(?:\.0+)?)?")
DURATION: Final = re.compile(
    r"P(?:([0-9]{1,10})M)?(?:([0-9]{1,10})D)?(?:T([0-9]{1,7})(?:\.([0-9]{1,3}))?S)?"
)


class Logical(Protocol):
    """Converts a logical type between its stored value and its value in JSON."""

    def shown(self, stored: Any) -> str | int:
        """Return the value for JSON."""

    def stored(self, value: Any) -> Any:
        """Return the number or the bytes. Raises Mismatch."""


def logical_of(avro: AvroType) -> Logical | None:
    name: Any = avro.properties.get("logicalType")
    match avro.kind, name:
        case (
            "long",
            "timestamp-millis"
            | "timestamp-micros"
            | "local-timestamp-millis"
            | "local-timestamp-micros",
        ):
            return Timestamp(name)
        case ("int", "time-millis") | ("long", "time-micros"):
            return TimeOfDay(name, avro.kind)
        case "int", "date":
            return Date()
        case "fixed", "duration" if avro.size == 12:
            return Duration()
        case "bytes" | "fixed", "decimal":
            precision = avro.properties.get("precision")
            scale = avro.properties.get("scale", 0)
            if (
                type(precision) is int
                and type(scale) is int
                and precision > 0
                and 0 <= scale <= min(precision, SCALE_MAX)
            ):
                return ExactNumber(precision, scale, avro.size if avro.kind == "fixed" else None)
    return None


def _iso(since_us: int) -> str:
    """Return the date and time in ISO 8601, without a time zone."""
    if since_us in USUAL_US:
        return (EPOCH + since_us * MICROSECOND).isoformat()
    cycles, rest_us = divmod(since_us, CYCLE_US)
    moment = EPOCH + rest_us * MICROSECOND
    return f"{moment.year + cycles * CYCLE_YEARS:+05d}{moment.isoformat()[4:]}"


def _in_usual_year(text: str) -> tuple[str, int]:
    """Move a date with a signed year by whole calendar cycles into the range of `datetime`.

    Return the moved date, and the microseconds to add to get the original.
    """
    found = SIGNED_YEAR.fullmatch(text)
    if found is None:
        return text, 0
    signed_year, rest = found.groups()
    cycles, year = divmod(int(signed_year) - 2000, CYCLE_YEARS)
    return f"{2000 + year}{rest}", cycles * CYCLE_US


def _text_or_number(value: Any, kind: str, name: str) -> str | int:
    if not isinstance(value, str) or NUMBER.fullmatch(value.strip()):
        return integer_of(value, RANGES[kind], name)
    if len(value) > TEXT_CHARS_MAX:
        raise is_not(value, name)
    return time_text_of(value)


def _check_digits(text: str, name: str) -> None:
    """Raise Mismatch if the seconds have more digits than the type can keep."""
    count = 3 if name.endswith("millis") else 6
    if len(fraction_of(text)) > count:
        raise Mismatch(
            f"{quoted(text)} is not of type {name}: "
            f"its seconds have more than {count} digits after the point"
        )


def _has_zone(value: Any, name: str) -> Mismatch:
    return Mismatch(f"{quoted(value)} is not of type {name}, which has no time zone")


class Timestamp:
    """Avro's timestamps.

    An input without a time zone is in local time, unless the type itself has no time zone.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_local = name.startswith("local")
        is_millis = name.endswith("millis")
        self._unit = "milliseconds" if is_millis else "microseconds"
        self._unit_us = 1000 if is_millis else 1

    def shown(self, stored: int) -> str:
        return _iso(stored * self._unit_us) + ("" if self._is_local else "Z")

    def stored(self, value: Any, *, is_exact: bool = False) -> int:
        given = _text_or_number(value, "long", self._name)
        text, shift_us = _in_usual_year(str(given)) if isinstance(value, str) else (None, 0)
        if isinstance(given, int):
            if not DAY_DIGITS.fullmatch(str(given)):
                check_timestamp(value, given, self._name)
        elif is_exact or isinstance(value, Cell):
            # Other JSON may be rounded, because Python writes microseconds whatever the schema has.
            _check_digits(given, self._name)

        try:
            found: datetime | int
            if text is not None and text.startswith("-"):
                found = int(text)
            else:
                found = moment_or_number(given if text is None else text, self._unit)
            if isinstance(found, datetime):
                moment = self._with_zone(found, value, is_exact=is_exact)
                since_us = (moment - EPOCH.replace(tzinfo=UTC)) // MICROSECOND + shift_us
                found = since_us // self._unit_us
        except Mismatch:
            raise
        except (ValueError, OverflowError, OSError) as error:
            # The usual examples include relative times, which only options accept.
            reason = str(error).replace(EXAMPLES, "2026-01-31T12:00:00Z")
            raise Mismatch(f"{reason} (the type is {self._name})") from None
        if found not in RANGES["long"]:
            raise Mismatch(f"{quoted(value)} is outside the range of {self._name}")
        return found

    def _with_zone(self, moment: datetime, value: Any, *, is_exact: bool) -> datetime:
        """Return the moment with the time zone that it is stored in. Raises Mismatch."""
        if self._is_local:
            if moment.utcoffset():
                raise _has_zone(value, self._name)
            return moment.replace(tzinfo=UTC)
        if moment.tzinfo:
            return moment
        if is_exact:
            raise lacks_zone(value, self._name)
        return with_local_zone(moment)


class Date:
    """Avro's date, which is stored as days since 1970."""

    def shown(self, stored: int) -> str:
        return _iso(stored * DAY_US).partition("T")[0]

    def stored(self, value: Any, *, is_exact: bool = False) -> int:
        given = _text_or_number(value, "int", "date")
        if isinstance(given, int) and not DAY_DIGITS.fullmatch(str(given)):
            check_days(value, given)
            return given
        text, shift_us = _in_usual_year(str(given))
        try:
            moment = parse_moment(text)
        except ValueError:
            raise Mismatch(f"{quoted(value)} is not of type date, such as 2026-01-31") from None
        if moment.time() != time() or (is_exact and fraction_of(text)):
            raise Mismatch(f"{quoted(value)} is not of type date: it has a time of day")
        days = (moment.date() - date(1970, 1, 1)).days + shift_us // DAY_US
        if days not in RANGES["int"]:
            raise Mismatch(f"{quoted(value)} is outside the range of date")
        return days


class TimeOfDay:
    """Avro's time of day.

    A value outside the day stays a number: PostgreSQL has 24:00, and MySQL has negative times.
    """

    def __init__(self, name: str, kind: str) -> None:
        self._name = name
        self._kind = kind
        self._unit_us = 1000 if kind == "int" else 1

    def shown(self, stored: int) -> str | int:
        since_us = stored * self._unit_us
        if not 0 <= since_us < DAY_US:
            return stored
        return (EPOCH + since_us * MICROSECOND).time().isoformat()

    def stored(self, value: Any, *, is_exact: bool = False) -> int:
        text = _text_or_number(value, self._kind, self._name)
        if isinstance(text, int):
            check_time_of_day(value, text, self._name)
            return text
        if END_OF_DAY.fullmatch(text):
            return DAY_US // self._unit_us
        if is_exact or isinstance(value, Cell):
            _check_digits(text, self._name)
        try:
            found = time.fromisoformat(f"0{text}" if text[1:2] == ":" else text)
        except ValueError:
            raise Mismatch(
                f"{quoted(value)} is not of type {self._name}, such as 12:30:00"
            ) from None
        if found.utcoffset():
            raise _has_zone(value, self._name)
        return (datetime.combine(EPOCH, found, None) - EPOCH) // MICROSECOND // self._unit_us


class Duration:
    """Months, days and milliseconds, which can't be converted to each other: `P1M2DT3.004S`."""

    def shown(self, stored: bytes) -> str:
        months, days, milliseconds = struct.unpack("<III", stored)
        return f"P{months}M{days}DT{milliseconds // 1000}.{milliseconds % 1000:03}S"

    def stored(self, value: Any) -> bytes:
        try:
            if isinstance(value, str) and (found := DURATION.fullmatch(value)):
                months, days, seconds, fraction = found.groups(default="0")
                return struct.pack(
                    "<III", int(months), int(days), int(seconds + fraction.ljust(3, "0"))
                )
            # The twelve stored bytes are accepted, too.
            if isinstance(value, str) and len(value) == 12 and not value.isprintable():
                return value.encode("latin-1")
        except struct.error, UnicodeEncodeError:
            pass
        raise Mismatch(f"{quoted(value)} is not of type duration, such as P1M2DT3.004S")


class ExactNumber:
    """Avro's decimal. Nothing is rounded."""

    def __init__(self, precision: int, scale: int, size: int | None) -> None:
        self._precision = precision
        self._scale = scale
        self._size = size
        self._name = f"decimal({precision}, {scale})"

    def shown(self, stored: bytes) -> str:
        if len(stored) > DECIMAL_BYTES_MAX:
            raise BeyondLimit(f"a decimal has more than {DECIMAL_BYTES_MAX:,} bytes")
        number = Decimal(f"{int.from_bytes(stored, signed=True)}e-{self._scale}")
        return f"{number:f}" if self._scale <= PLAIN_SCALE_MAX else str(number)

    def stored(self, value: Any) -> bytes:
        sign, digits, exponent = exact_of(value, self._name).as_tuple()
        significant = "".join(map(str, digits)).rstrip("0")
        # The number of zeros that follow the significant digits in the unscaled integer.
        zeros = len(digits) - len(significant) + int(exponent) + self._scale if significant else 0
        if zeros < 0:
            raise Mismatch(
                f"{quoted(value)} is not of type {self._name}: "
                f"it has more than {self._scale} digits after the point"
            )
        if len(significant) + zeros > self._precision:
            raise Mismatch(
                f"{quoted(value)} is not of type {self._name}: "
                f"it has more than {self._precision - self._scale} digits before the point"
            )
        if len(significant) + zeros > DECIMAL_DIGITS_MAX or (self._size or 0) > DECIMAL_BYTES_MAX:
            raise BeyondLimit(
                f"a decimal has more than {DECIMAL_DIGITS_MAX:,} digits or "
                f"{DECIMAL_BYTES_MAX:,} bytes"
            )
        number: int = int(significant or 0) * 10**zeros * (-1 if sign else 1)
        size = (number if number >= 0 else ~number).bit_length() // 8 + 1
        if self._size is not None and size > self._size:
            raise Mismatch(f"{quoted(value)} does not fit the {self._size} bytes of {self._name}")
        return number.to_bytes(self._size or size, signed=True)
