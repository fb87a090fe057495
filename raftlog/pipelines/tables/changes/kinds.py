"""The kinds of fields, which are PostgreSQL's names of types, and the common kind of two kinds.

Kinds are put into SQL unquoted. That is safe because each has passed `known`, or is built here.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any, Final, NamedTuple

import pyarrow as pa
from pyarrow import types

from raftlog.clients.connection.errors import InvalidArgument

from ..formats.types import JSON, Type

TEXT: Final = "text"
BIGINT: Final = "bigint"
NUMERIC: Final = "numeric"
DOUBLE: Final = "double precision"
JSONB: Final = "jsonb"
TIMESTAMP: Final = "timestamp without time zone"
TIMESTAMPTZ: Final = "timestamp with time zone"
TIME: Final = "time without time zone"
NUMBER: Final = "number"  # A fraction in plain JSON: numeric in PostgreSQL, and double in Arrow.
INTEGER_DIGITS: Final = {"smallint": 5, "integer": 10, "oid": 10, BIGINT: 19}
FLOATS: Final = ("real", DOUBLE)
FRACTION_DIGITS: Final = {"s": 0, "ms": 3, "us": 6, "ns": 9}
NUMERIC_DIGITS_MAX: Final = 1000
KNOWN: Final = re.compile(
    r"(?:boolean|smallint|integer|bigint|oid|real|double precision|money|text|bytea|uuid|jsonb?|xml"
    r"|date|interval|inet|cidr|macaddr8?|point|line|lseg|box|path|polygon|circle|tsvector|tsquery"
    r"|pg_lsn|(?:int4|int8|num|ts|tstz|date)(?:multi)?range"
    r"|numeric(?:\([1-9][0-9]{0,2},[0-9]{1,3}\))?"
    r"|(?:character|bit) varying(?:\([1-9][0-9]{0,5}\))?|(?:character|bit)\([1-9][0-9]{0,5}\)"
    r"|time(?:stamp)?(?:\([0-6]\))? with(?:out)? time zone)(?:\[\])?"
)
MODIFIER: Final = re.compile(r"\(([0-9,-]+)\)")
DECLARED: Final = {
    pa.bool_(): "boolean",
    pa.string(): TEXT,
    pa.binary(): "bytea",
    pa.date32(): "date",
}


class Parts(NamedTuple):
    """`numeric(12,2)[]` has the base `numeric` and the sizes 12 and 2, and is an array."""

    base: str
    sizes: tuple[int, ...]
    is_array: bool


@lru_cache(1024)
def parts_of(kind: str) -> Parts:
    found = MODIFIER.search(kind)
    sizes = tuple(map(int, found[1].split(","))) if found else ()
    return Parts(MODIFIER.sub("", kind).removesuffix("[]"), sizes, kind.endswith("[]"))


def item_of(kind: str) -> str:
    return kind.removesuffix("[]")


def known(name: Any) -> str:
    """Return the kind for a name from a record. Any value can be kept as text."""
    if not isinstance(name, str):
        return TEXT
    if KNOWN.fullmatch(name):
        return name
    base = next((each for each in (NUMERIC, "interval") if name.startswith(each)), TEXT)
    return f"{base}[]" if name.endswith("[]") else base


def common_kind(first: str, second: str) -> str:
    """Return the kind that holds the values of both."""
    if first == second:
        return first
    both = (parts_of(first), parts_of(second))
    if all(each.is_array for each in both):
        return f"{common_kind(item_of(first), item_of(second))}[]"
    if any(each.is_array for each in both):
        return TEXT
    bases = {each.base for each in both}
    if bases <= INTEGER_DIGITS.keys():
        return BIGINT if bases & {BIGINT, "oid"} else "integer"
    if bases <= {*INTEGER_DIGITS, NUMERIC}:
        return _common_numeric(both)
    if bases <= {*FLOATS, "smallint", "integer"}:
        return DOUBLE
    if bases <= {*FLOATS, *INTEGER_DIGITS, NUMERIC, NUMBER}:
        return NUMERIC if NUMERIC in bases else NUMBER
    if bases <= {"json", JSONB}:
        return "json"
    if bases == {TIMESTAMP, TIMESTAMPTZ}:
        return TIMESTAMPTZ
    return both[0].base if len(bases) == 1 and both[0].base.startswith("time") else TEXT


def _common_numeric(both: tuple[Parts, Parts]) -> str:
    if any(each.base == NUMERIC and not each.sizes for each in both):
        return NUMERIC
    sizes = [each.sizes or (INTEGER_DIGITS[each.base], 0) for each in both]
    scale = max(scale for _, scale in sizes)
    digits = scale + max(digits - scale for digits, scale in sizes)
    return f"numeric({digits},{scale})" if digits < NUMERIC_DIGITS_MAX else NUMERIC


def declared_kind(kind: Type) -> str:
    """Return the kind for a type that the user has declared. Raises InvalidArgument."""
    if types.is_list(kind) and not types.is_nested(kind.value_type):
        return f"{declared_kind(kind.value_type)}[]"
    if kind == JSON or types.is_nested(kind):
        return JSONB
    if types.is_integer(kind):
        return BIGINT
    if types.is_floating(kind):
        return DOUBLE
    if types.is_decimal(kind):
        return f"numeric({kind.precision},{kind.scale})"
    if types.is_timestamp(kind):
        return f"timestamp({FRACTION_DIGITS[kind.unit]}) with time zone"
    if kind not in DECLARED:
        raise InvalidArgument(f"a column of changed rows can't be declared with the type {kind}")
    return DECLARED[kind]
