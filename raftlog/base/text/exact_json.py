"""JSON that keeps the digits of its numbers.

`10.00`, `12345678901234567.5` and `1e400` are read and written as they are.
"""

from __future__ import annotations

import json
import math
import re
import struct
from collections import deque
from collections.abc import Iterable, Sequence
from decimal import Context, Decimal
from functools import lru_cache
from itertools import accumulate
from typing import Any, Final

import msgspec

DOUBLE_DIGITS: Final = 17
LEADING_ZEROS_MAX: Final = 5
DIGITS_MAX: Final = 40
WHOLE_MAX: Final = 2**63
SINGLE_WHOLE_MAX: Final = 2**24
DOUBLE_WHOLE_MAX: Final = 2**53
SINGLE_DIGITS: Final = range(6, 10)  # Nine digits distinguish all 32-bit floats.
# Indenting may add this many bytes, plus BLANKS_PER_BYTE for each byte of the text.
BLANKS_FREE: Final = 4096
BLANKS_PER_BYTE: Final = 16
ESCAPES_KEPT_MAX: Final = 4096
_SINGLE: Final = struct.Struct("<f")
_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_STEPS: Final = dict(zip(b"[{,]}", (1, 1, 0, -1, -1), strict=True))
_NO_SIGNS: Final = bytes(byte for byte in range(256) if byte not in _STEPS)
_ESCAPE: Final = re.compile(
    r"\\(?:u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|.)"
)
_SHORT_ESCAPE: Final = re.compile(rb'\\(?:(["\\])|[nrt])')
_ESCAPED_COLON: Final = re.compile(rb"\\u003[aA]")
_FRACTION: Final = re.compile(r"(-?)(\d+)(?:\.(\d+))?(?:[eE]([+-]?\d+))?")


class LostDigits(Exception):
    """Storing a number as a float would change its value."""


def _as_written(digits: str) -> msgspec.Raw:
    return msgspec.Raw(digits.encode())


_DECODER: Final = msgspec.json.Decoder(float_hook=msgspec.Raw)  # Like `_as_written`, but faster.
_encode: Final = msgspec.json.encode
_format: Final = msgspec.json.format
_skip: Final = msgspec.json.Decoder(msgspec.Raw).decode


def loads(text: bytes | str) -> Any:
    """Parse JSON.

    Numbers with a fraction or an exponent become `msgspec.Raw`, which `text_of` and `dumps` write
    as they were.

    NaN and Infinity, which many programs write, are accepted. Of fields with the same name, the
    last one counts. Raises ValueError, RecursionError.
    """
    try:
        return _DECODER.decode(text)
    except ValueError:  # The standard library accepts more, and its errors are clearer.
        return json.loads(text, parse_float=_as_written, parse_constant=_as_written)


def is_plain_json(text: bytes) -> bool:
    """True for one document of standard JSON. This is fast, but `loads` accepts more."""
    return are_plain_json((text,))


def are_plain_json(texts: Iterable[bytes]) -> bool:
    """True if `is_plain_json` is true for all texts."""
    try:
        deque(map(_skip, texts), maxlen=0)
    except ValueError, RecursionError:
        return False
    return True


def loads_strictly(text: bytes | str) -> Any:
    """Parse like `loads`, but refuse NaN, Infinity, and an object with a repeated field name."""
    if isinstance(text, bytes):
        # This is how `json.loads` decodes, which builds a new decoder for each call.
        encoding = "utf-8" if text.startswith(b'{"') else json.detect_encoding(text)
        text = text.decode(encoding, "surrogatepass")
    return _STRICT_DECODER.decode(text)


def load_all_strictly(texts: Sequence[bytes]) -> list[Any] | None:
    """Return what `loads_strictly` returns for each text, several times faster.

    The result is None if a text needs that function, which may still accept it.
    """
    try:
        values = list(map(_DECODER.decode, texts))
        kept = _encode(values)
    except ValueError, RecursionError:
        return None
    # msgspec drops a repeated field, and with it a colon. Only an escaped colon could hide that.
    given = b"".join(texts)
    is_complete = kept.count(b":") == given.count(b":") and not _ESCAPED_COLON.search(given)
    return values if is_complete else None


def dumps(value: Any) -> bytes:
    """Write a value of `loads` in one line. Raises ValueError if it has a NaN."""
    return _format(_encode(value), indent=0)


def dump_all(values: Iterable[Any]) -> list[bytes]:
    """Return what `dumps` returns for each value."""
    return [_format(text, indent=0) for text in map(_encode, values)]


def in_one_line(text: bytes) -> bytes:
    """Lay out JSON in one line, with a space after each comma and colon.

    Raises ValueError, RecursionError.
    """
    return _format(text, indent=0)


def text_of(value: Any) -> str:
    """Return a value of `loads` for display: a string without quotes, anything else as JSON."""
    if isinstance(value, str):
        return value
    if type(value) is int:
        return str(value)
    return (bytes(value) if isinstance(value, msgspec.Raw) else dumps(value)).decode()


def number_in(text: str) -> Decimal | None:
    """Return the number that a text spells, or None."""
    try:
        number = Decimal(text)
    except ArithmeticError:
        return None
    return None if number.is_nan() else number


def as_int(number: Decimal) -> int | None:
    """Return a whole number of at most 64 bits as an int, or else None."""
    # Unlike `abs`, a comparison can't overflow.
    return int(number) if -WHOLE_MAX < number < WHOLE_MAX and number == int(number) else None


def whole(value: Any) -> Any:
    """Return a number like 2.0 as an integer, and anything else as it is.

    Many programs write whole numbers with a decimal point.
    """
    if not isinstance(value, msgspec.Raw) or len(bytes(value)) >= DIGITS_MAX:
        return value
    number = number_in(text_of(value))
    found = None if number is None else as_int(number)
    return value if found is None else found


def nearest(digits: str, *, is_single: bool = False) -> float:
    """Return the nearest floating-point number, of 32 bits if `is_single`.

    A fraction may be rounded. The digits before the point may not, because they are often ids.
    Raises LostDigits if they would change.
    """
    found = _single(float(digits)) if is_single else float(digits)
    whole_max = SINGLE_WHOLE_MAX if is_single else DOUBLE_WHOLE_MAX
    if abs(found) < whole_max and not found.is_integer():
        return found
    exact = Decimal(digits)
    if digits.endswith(".0"):  # 8.999999e9 is often written as 8999999000.0. The zeros only pad it.
        exact = exact.normalize(Context(prec=len(digits), traps=[]))
    if not math.isinf(found):
        prints_the_same = Decimal(repr(shortest_single(found) if is_single else found)) == exact
        if (
            prints_the_same
            or int(found) == int(exact)
            or Decimal(f"{found:.{len(exact.as_tuple().digits) - 1}e}") == exact
        ):
            return found
    raise LostDigits(
        f"a floating-point number of {32 if is_single else 64} bits can't keep the "
        f"digits of {digits}"
    )


def shortest_single(value: float) -> float:
    """Return the shortest form of a 32-bit float: 0.1 instead of 0.10000000149011612."""
    for digits in SINGLE_DIGITS:
        found = float(f"{value:.{digits}g}")
        if _single(found) == value:
            return found
    return value


def _single(value: float) -> float:
    try:
        found: float = _SINGLE.unpack(_SINGLE.pack(value))[0]
    except OverflowError:
        return math.inf
    return found


def indented(text: bytes) -> bytes:
    r"""Lay out JSON on several lines.

    Numbers, the order of fields and repeated fields stay, and `\u00e9` becomes `é`.

    JSON that is so deep that most of the result would be blanks is laid out in one line. Raises
    ValueError, RecursionError.
    """
    found: bytes = msgspec.json.format(text, indent=0)
    signs = _STRING.sub(b"", found).translate(None, _NO_SIGNS)  # A line begins at each of them.
    depths = accumulate(map(_STEPS.__getitem__, signs))
    blanks = 2 * sum(depths)
    if blanks <= BLANKS_FREE + BLANKS_PER_BYTE * len(text):
        found = msgspec.json.format(text, indent=2)
    return with_fewest_escapes(found)


def with_fewest_escapes(text: bytes) -> bytes:
    r"""Return the same JSON with `é` for `\u00e9`, and `/` for `\/`. Raises ValueError."""
    if b"\\u" in text or b"\\/" in text:
        return _ESCAPE.sub(_unescaped, text.decode()).encode()
    return text


def without_escapes(text: bytes) -> bytes:
    """Return a result of `with_fewest_escapes` as people read its strings, for a search.

    Line breaks and tabs become spaces, so the result is still one line.
    """
    return _SHORT_ESCAPE.sub(lambda found: found[1] or b" ", text)


def canonical(text: bytes | str) -> bytes:
    """Return a text that is the same for equal JSON.

    The order of fields and the spelling of numbers do not matter. Raises ValueError.
    """
    value = json.loads(text, parse_float=_shortest, parse_constant=_as_written)
    return in_one_line(msgspec.json.encode(value, order="sorted"))


def _shortest(digits: str) -> msgspec.Raw:
    """Return one spelling for all forms of the same number, such as 1.50 and 15e-1.

    The result always differs from that of an integer: 1.0 is not 1.
    """
    found = _FRACTION.fullmatch(digits)
    assert found is not None, digits
    sign, whole, fraction, exponent = found.groups(default="")
    significant = (whole + fraction).lstrip("0")
    kept = significant.rstrip("0")
    power = int(exponent or 0) - len(fraction) + len(significant) - len(kept)
    point = len(kept) + power  # The place of the decimal point in `kept`.
    if not kept:
        return _as_written(f"{sign}0.0")
    if not -LEADING_ZEROS_MAX < point <= DOUBLE_DIGITS:
        return _as_written(f"{sign}{kept}e{power}")
    whole = kept[: max(point, 0)].ljust(point, "0")
    fraction = "0" * -point + kept[max(point, 0) :]
    return _as_written(f"{sign}{whole or 0}.{fraction or 0}")


def _unescaped(found: re.Match[str]) -> str:
    """Return the character of an escape, if JSON allows it without the escape."""
    return _shortest_escape(found[0])


@lru_cache(ESCAPES_KEPT_MAX)
def _shortest_escape(escape: str) -> str:
    if not escape.startswith(("\\u", "\\/")):
        return escape
    character = json.loads(f'"{escape}"')
    if "\ud800" <= character <= "\udfff":  # UTF-8 can't encode a lone surrogate.
        return escape
    return json.dumps(character, ensure_ascii=False)[1:-1]


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("an object has the same field twice")
    return fields


def _refuse_constant(text: str) -> None:
    raise ValueError(f"{text} is not JSON")


_STRICT_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_unique_fields, parse_float=_as_written, parse_constant=_refuse_constant
)
