"""Rewrites JSON values that a column holds only in another form. Their rows keep their bytes.

Among numbers, `n/a` is null and `"12.50"` is a number. Among strings, a number is its digits.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Any

import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.base.text.exact_json import dumps, text_of
from raftlog.clients.records.formats.problems import BeyondLimit, Mismatch
from raftlog.clients.records.formats.values import (
    NOT_FINITE_NAMES,
    decimal_of,
    is_null_word,
    parsed,
)
from raftlog.clients.records.schemas.declared_types import ITEM

from .places import Places, parts_of, within
from .simple_values import DOUBLE_WHOLE_MAX, SPELLED_NUMBER, exact_double
from .types import DECIMAL_DIGITS_MAX, Type, is_number


def respeller(kind: Type, declared: Places) -> Callable[[Any], Any]:
    """Return the function that rewrites a value for a type. It leaves all else as it is.

    At the `declared` places, it only makes words null, because their parsers take other forms.
    """
    if types.is_nested(kind):
        parts = {
            step: respeller(part, within(declared, step)) for step, part in parts_of(kind).items()
        }
        item = _same if types.is_struct(kind) else parts[ITEM]

        def nested(value: Any) -> Any:
            if type(value) is dict:
                return {name: parts.get(name, item)(each) for name, each in value.items()}
            return list(map(item, value)) if type(value) is list else value

        return nested

    is_declared = () in declared
    if kind == pa.string() and not is_declared:
        return lambda value: text_of_scalar(value) if type(value) in (int, Raw, bool) else value
    if not is_number(kind) and kind != pa.bool_():
        return _same
    is_floating = types.is_floating(kind)
    is_kept = is_declared or kind == pa.bool_()

    def simple(value: Any) -> Any:
        if is_null_word(value):
            return value if is_floating and value in NOT_FINITE_NAMES else None
        is_spelled = type(value) is Raw or (type(value) is str and SPELLED_NUMBER.fullmatch(value))
        if is_spelled and not is_kept:
            with suppress(Mismatch):
                return _number(text_of(value).strip(), is_floating=is_floating)
        return value

    return simple


def _same(value: Any) -> Any:
    return value


def _number(text: str, *, is_floating: bool) -> int | Raw:
    exact = decimal_of(text, "number")
    if is_floating:
        number = int(exact) if text.lstrip("+-").isdecimal() else Raw(text.encode())
        return Raw(repr(exact_double(number)).encode())
    is_whole = exact.adjusted() < DECIMAL_DIGITS_MAX and exact == exact.to_integral_value()
    return int(exact) if is_whole else Raw(text.encode())


def text_of_scalar(value: int | Raw | bool) -> str:
    """Return the one spelling of a number or a boolean in a column of text: 12.50 is `12.5`.

    So the text is the same whether or not the value has passed through a column of numbers.
    """
    text = text_of(value)
    if type(value) is bool or (type(value) is int and len(text) <= DECIMAL_DIGITS_MAX):
        return text
    try:
        exact = decimal_of(text, "number")
    except Mismatch:
        return text
    sign, digits, exponent = exact.as_tuple()
    significant = "".join(map(str, digits)).rstrip("0")
    if not significant:
        return "0"
    zeros = len(digits) - len(significant) + int(exponent)
    shortest = Decimal(f"{'-' * sign}{significant}e{zeros}")
    return format(shortest, "e" if max(zeros, -exact.adjusted()) > DECIMAL_DIGITS_MAX else "f")


def corrected(record: bytes, cells: bytes) -> bytes | None:
    """Return the record that a row has kept, with the changes that its cells have had since.

    `cells` is the row as JSON. So a value that somebody has masked, erased or corrected never comes
    back. Return None unless both are JSON objects.
    """
    try:
        values = parsed(record)
        row = parsed(cells)
    except Mismatch, BeyondLimit:
        return None
    if type(values) is not dict or type(row) is not dict:
        return None
    found = _as_written(row, values)
    return record if found == values else dumps(found)


def _as_written(cell: Any, value: Any) -> Any:
    """Return the value if the cell is another form of it, and otherwise the cell."""
    if type(cell) is type(value) is dict:
        found = {name: _as_written(cell.get(name), value.get(name)) for name in value | cell}
        return {
            name: each
            for name, each in found.items()
            if each is not None or (name in value and value[name] is None)
        }
    if type(cell) is type(value) is list and len(cell) == len(value):
        return list(map(_as_written, cell, value, strict=True))
    if cell is None:
        return value if is_null_word(value) else None
    if type(value) is type(cell) is str or {type(value), type(cell)} - {str, int, Raw, bool}:
        return cell
    return value if _spellings_of(value) & _spellings_of(cell) else cell


def _spellings_of(value: str | int | Raw) -> set[str]:
    """Return the texts of a value in a column of text, and in one of doubles."""
    text = text_of(value)
    if not SPELLED_NUMBER.fullmatch(text):
        return {text}
    texts = [text, repr(float(text))] if abs(float(text)) < DOUBLE_WHOLE_MAX else [text]
    return {text_of_scalar(Raw(each.strip().encode())) for each in texts}
