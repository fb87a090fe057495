"""Chooses the Arrow type of a `numeric` whose digits no decimal type is sure to hold.

Delta, Iceberg and DuckDB have decimals of 38 digits with a fixed scale. A plain `numeric` has
neither limit: `1 / 3.0` has 20 digits after the point. Such an open column begins with the scale
18. It takes another scale if its values need that, and becomes text if no scale holds them all.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal, InvalidOperation
from typing import Any, Final

from raftlog.clients.records.captured.values import SPECIAL_DECIMALS

from ..formats.types import DECIMAL_DIGITS_MAX
from .change import Change
from .encodings import text_of
from .kinds import NUMERIC, parts_of
from .layout import ChangeLayout, Column

OPEN_SCALE: Final = 18
NUMERIC_TEXT: Final = "numeric text"  # The kind of a number that is held as PostgreSQL's text.
SPECIAL_TEXTS: Final = {name: text for text, name in SPECIAL_DECIMALS.items()}


def scale_of(kind: str) -> int:
    """Return the scale of the decimal type for a `numeric`."""
    digits, scale = parts_of(kind).sizes or (DECIMAL_DIGITS_MAX, OPEN_SCALE)
    return min(scale, OPEN_SCALE) if max(digits, scale) > DECIMAL_DIGITS_MAX else scale


def too_narrow(layout: ChangeLayout, changes: Sequence[Change]) -> dict[Column, list[Any]]:
    """Return the columns that `widened` must change for these changes, with their values."""
    values = {
        column: [change.row.get(column.field) for change in changes]
        for column in layout.columns
        if is_open(column) and column.field not in (layout.summaries or ())
    }
    return {column: each for column, each in values.items() if not holds(column, each)}


def is_open(column: Column) -> bool:
    """True if the column is a decimal that may have to take another scale, or become text."""
    base, sizes, _ = parts_of(column.kind)
    if base != NUMERIC or column.is_declared or column.held_as.startswith(NUMERIC_TEXT):
        return False
    return not sizes or max(sizes) > DECIMAL_DIGITS_MAX


def holds(column: Column, values: Iterable[Any]) -> bool:
    """True if a wider type would hold no more of these values than the column does."""
    scale = scale_of(column.arrow_kind)
    plain = re.compile(rf"-?[0-9]{{0,{DECIMAL_DIGITS_MAX - scale}}}(\.[0-9]{{0,{scale}}})?")
    others = [each for each in values if type(each) is not str or not plain.fullmatch(each)]
    return widened(column, others) == column


def widened(column: Column, values: Iterable[Any]) -> Column:
    """Return an open column in the type nearest to its own that holds all these values."""
    suffix = "[]" * parts_of(column.kind).is_array
    as_text = column._replace(held_as=NUMERIC_TEXT + suffix)
    scale_min = 0
    scale_max = DECIMAL_DIGITS_MAX
    for number in _numbers_in(values):
        if not number.is_finite():
            return as_text
        if number:
            scale_min = max(scale_min, fraction_digits(number))
            scale_max = min(scale_max, DECIMAL_DIGITS_MAX - 1 - number.adjusted())
        if scale_min > scale_max:
            return as_text
    scale = scale_of(column.arrow_kind)
    if scale_min <= scale <= scale_max:
        return column
    scale = scale_min if scale < scale_min else scale_max
    return column._replace(held_as=f"{NUMERIC}({DECIMAL_DIGITS_MAX},{scale}){suffix}")


def doubles_warning(topic: str, column: str) -> str:
    return (
        f"{topic}: no decimal type holds all values of {column}, "
        "so the query computes with doubles, which have 15 exact digits"
    )


def fraction_digits(number: Decimal) -> int:
    """Return the significant digits after the point of a number other than 0. 1200 has -2."""
    _, digits, exponent = number.as_tuple()
    significant = "".join(map(str, digits)).rstrip("0")
    return len(significant) - len(digits) - int(exponent)


def numeric_text(value: Any) -> str:
    """Return a value as PostgreSQL prints it. Raises ArithmeticError if it is not a number."""
    text = text_of(value)
    text = SPECIAL_TEXTS.get(text, text)
    Decimal(text)
    return text


def _numbers_in(values: Iterable[Any]) -> Iterator[Decimal]:
    """Yield the numbers among the values of records or of a table, and in their lists."""
    for value in values:
        if type(value) is list:
            yield from _numbers_in(value)
        elif type(value) is Decimal:
            yield value
        elif value is not None:
            try:
                yield Decimal(numeric_text(value))
            except InvalidOperation:
                continue  # No type of the column would hold it.
