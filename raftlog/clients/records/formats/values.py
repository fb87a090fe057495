"""Numbers and other simple values, from JSON and from the cells of a CSV.

Each function raises Mismatch.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final

from msgspec import Raw

from raftlog.base.text import exact_json
from raftlog.base.text.decimal_marks import DecimalMarks
from raftlog.base.text.times import with_year_first

from .problems import Mismatch, NotJson, UnclearNumber, is_not, quoted, too_deep

NULL_CELLS: Final = ("", "\\N")  # PostgreSQL and MySQL write the second.
# These words mean null only if they are not a valid value of the type.
# They include those of pandas.
NULL_WORDS: Final = frozenset(
    {"", "\\n", "null", "none", "na", "n/a", "<na>", "#na", "#n/a", "#n/a n/a", "nat"}
    | {"nan", "-nan", "1.#ind", "-1.#ind", "1.#qnan", "-1.#qnan"}
)
TRUTH: Final = {
    **dict.fromkeys(("true", "t", "yes", "y", "1", "1.0"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0", "0.0"), False),
}
NUMBER: Final = re.compile(r"[+-]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][+-]?[0-9]{1,9})?")
NOT_FINITE: Final = re.compile(r"(?i)[+-]?(?:nan|inf|infinity)")
# The strings of `name_of_float`.
NOT_FINITE_NAMES: Final = frozenset({"NaN", "Infinity", "-Infinity"})
# PostgreSQL writes bytes in the first way, MySQL and SQL Server in the second.
HEX: Final = re.compile(r"(?:\\x|0x)((?:[0-9a-fA-F]{2})*+)")
# Spreadsheets show such numbers as 1.23457E+11, and export what they show.
SHORTENED_DIGITS_MIN: Final = 12
NUMBER_CHARS_MAX: Final = 4000
INTEGER_DIGITS_MAX: Final = 20
SINGLE_END: Final = 2.0**128 - 2.0**103  # From here on, a number of 32 bits is infinite.


def is_null_word(value: object) -> bool:
    """True for a usual spelling of "no value", in any case, and for a blank string."""
    return isinstance(value, str) and value.strip().lower() in NULL_WORDS


class Cell(str):
    """The text of a cell of a CSV.

    Only the schema says whether it is a string, a number or null.
    """

    marks: DecimalMarks | None = None  # Reads the numbers of its file.

    @property
    def is_null(self) -> bool:
        return self in NULL_CELLS

    @property
    def may_be_null(self) -> bool:
        return not self.is_null and is_null_word(self)

    @property
    def from_hex(self) -> bytes | None:
        found = HEX.fullmatch(self)
        return None if found is None else bytes.fromhex(found[1])


def cell_of(text: str, marks: DecimalMarks | None) -> Cell:
    cell = Cell(text)
    if not text.isalnum():  # Plain digits are the same with each decimal mark.
        cell.marks = marks
    return cell


def cells_of(row: Mapping[str, str], marks: DecimalMarks | None) -> dict[str, Cell]:
    return {name: cell_of(text, marks) for name, text in row.items()}


def time_text_of(value: str) -> str:
    """Return the text of a date or a time. Only a cell may have a date such as 31.01.2026."""
    return with_year_first(value.strip()) if type(value) is Cell else value.strip()


def parsed(text: bytes | str) -> Any:
    """Parse JSON with `exact_json`. Raises NotJson and BeyondLimit."""
    try:
        return exact_json.loads(text)
    except json.JSONDecodeError as error:
        raise NotJson(f"it is not JSON: {error.msg} at column {error.colno}") from None
    except ValueError as error:
        is_encoding = isinstance(error, UnicodeError)
        reason = "it is not UTF-8" if is_encoding else "a number has too many digits"
        raise NotJson(f"it is not JSON: {reason}") from None
    except RecursionError:
        raise too_deep() from None


def structure_of(value: Any, wanted: type, kind: str) -> Any:
    """Return a value that must be a dict or a list. A cell has it as JSON."""
    try:
        found = parsed(str(value)) if type(value) is Cell else value
    except NotJson:
        raise Mismatch(f"{quoted(value)} is not of type {kind}, which a cell has as JSON") from None
    if not isinstance(found, wanted):
        raise is_not(value, kind)
    return found


def decimal_of(value: Any, kind: str, *, is_integer: bool = False) -> Decimal:
    """Return a number, which may be given as text. `kind` is the name of the type."""
    if isinstance(value, (str, Raw)) or type(value) in (int, float):
        text = exact_json.text_of(value).strip()
        if type(value) is Cell and value.marks is not None:
            try:
                text = value.marks.plain(text.replace("\N{MINUS SIGN}", "-"), is_integer=is_integer)
            except ValueError as error:
                raise UnclearNumber(str(error)) from None
        if len(text) <= NUMBER_CHARS_MAX and NUMBER.fullmatch(text):
            return Decimal(text)
    raise is_not(value, kind)


def exact_of(value: Any, kind: str, *, is_integer: bool = False) -> Decimal:
    """Return a number for a type that keeps each digit."""
    found = decimal_of(value, kind, is_integer=is_integer)
    if (
        type(value) is Cell
        and found
        and int(found.as_tuple().exponent) > 0
        and SHORTENED_DIGITS_MIN <= found.adjusted() + 1 <= INTEGER_DIGITS_MAX
    ):
        raise Mismatch(
            f"{quoted(value)} is not of type {kind}: its last digits are missing; "
            "export the column with all digits"
        )
    return found


def integer_of(value: Any, allowed: range, kind: str) -> int:
    """Return an integer. `12.0` is accepted, because spreadsheets and pandas write integers so."""
    found = value
    if type(value) is not int:
        exact = exact_of(value, kind, is_integer=True)
        if exact != exact.to_integral_value():
            raise Mismatch(f"{quoted(value)} is not of type {kind}: it has a fraction")
        # A huge number is not converted, but replaced by one that is just out of range.
        found = int(exact) if not exact or exact.adjusted() < INTEGER_DIGITS_MAX else allowed.stop
    if found not in allowed:
        raise Mismatch(
            f"{quoted(value)} is not of type {kind}, "
            f"which goes from {allowed.start} to {allowed.stop - 1}"
        )
    return int(found)


def float_of(value: Any, kind: str, *, may_round: bool = False, is_exact: bool = False) -> float:
    """Return a number for the type `float` or `double`.

    Digits before the point are rounded only if it `may_round`.

    With `is_exact`, a fraction is not rounded either.
    """
    if type(value) is float and not math.isfinite(value):
        return value
    if isinstance(value, (str, Raw)):
        text = exact_json.text_of(value).strip()
        if NOT_FINITE.fullmatch(text):
            return float(text)

    exact = decimal_of(value, kind)
    try:
        found = exact_json.nearest(str(exact), is_single=kind == "float")
        if may_round or not is_exact or exact in (Decimal(repr(found)), Decimal(found)):
            return found
        if kind == "float" and exact == Decimal(repr(exact_json.shortest_single(found))):
            return found
    except exact_json.LostDigits:
        if may_round:
            found = float(exact)
            limit = SINGLE_END if kind == "float" else math.inf
            if abs(found) < limit:
                return found
    raise Mismatch(f"the type {kind} can't keep the digits of {quoted(value)}")


def boolean_of(value: Any, kind: str) -> bool:
    found = TRUTH.get(value.strip().lower()) if type(value) is Cell else value
    if not isinstance(found, bool):
        raise is_not(value, kind)
    return found


def utf_8_of(value: Any) -> bytes:
    if not isinstance(value, str):
        raise is_not(value, "string")
    try:
        return value.encode()
    except UnicodeEncodeError:
        raise Mismatch(
            f"{quoted(value)} has half of a surrogate pair, which is no character"
        ) from None


def string_of(data: bytes | memoryview) -> str:
    try:
        return str(data, "utf-8")
    except UnicodeDecodeError:
        raise Mismatch("a string is not UTF-8") from None


def json_of(value: Any) -> bytes:
    """Return a decoded value as JSON."""
    return json.dumps(value, ensure_ascii=False, check_circular=False).encode()


def name_of_float(value: float) -> float | str:
    """Return the number, or its name if it is NaN or infinite. JSON has no such numbers."""
    return value if math.isfinite(value) else json.dumps(value)


def varint(number: int) -> bytes:
    """Encode a number that is not negative, with seven bits in each byte."""
    found = bytearray()
    while number > 0x7F:
        found.append(number & 0x7F | 0x80)
        number >>= 7
    found.append(number)
    return bytes(found)


def varint_at(data: bytes | memoryview, place: int) -> tuple[int, int]:
    """Return a varint and the place after it. Raises IndexError at the end of the data."""
    number = data[place]
    if number < 0x80:
        return number, place + 1
    number &= 0x7F
    for shift in range(7, 70, 7):
        place += 1
        byte = data[place]
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, place + 1
    raise Mismatch("a number has more than 10 bytes")


def zigzag(number: int) -> int:
    return number << 1 if number >= 0 else ~(number << 1)


def unzigzag(number: int) -> int:
    return (number >> 1) ^ -(number & 1)


def size_of(cells: Mapping[str, Cell]) -> int:
    return sum(len(name) + len(cell) for name, cell in cells.items())
