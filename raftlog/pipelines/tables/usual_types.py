"""The type that most values of a field have, in a column that also keeps the other values."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from typing import Final, Literal

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.schemas.declared_types import Place, text_of_place

from .formats.misfits import declaration_of
from .formats.types import DECIMAL_DIGITS_MAX, JSON, Type

JSON_INTEGER: Final = r"\s*-?(0|[1-9][0-9]*)\s*"
JSON_NUMBER: Final = r'\s*(-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?|"NaN"|"-?Infinity")\s*'


@dataclass(eq=False)
class UsualType:
    """How SQL computes with a field of text or JSON, and whether a query has done so."""

    name: str  # DuckDB's name for the type.
    is_json: bool = False
    pattern: str | None = None  # The values of this type. A cast alone would round others.
    # A field that can't be traced through the query has one type in all its uses.
    form: Literal["traced", "number", "text"] = "traced"
    is_compared: bool = False  # The query seems to sort a column of this name, or compute with it.
    is_filled: bool = False  # This stands for the default of a `coalesce`, and not for a field.
    refusal: str | None = None  # Why a query must not compute with the field.
    is_computed: bool = False
    is_sorted: bool = False
    is_in_result: bool = False

    @property
    def needs_tracing(self) -> bool:
        """False if no conversion depends on it, so that a tracer may lose track of it."""
        return True

    @classmethod
    def of(cls, kind: Type, *, is_json: bool, may_quote: bool = False) -> UsualType:
        """With `may_quote`, a number in a string counts too. For a decimal it always does."""
        name, pattern = {
            pa.bool_(): ("boolean", "true|false"),
            pa.int64(): ("bigint", JSON_INTEGER),
        }.get(kind, ("double", JSON_NUMBER))
        if types.is_decimal(kind):
            name = f"decimal({kind.precision},{kind.scale})"
            pattern = JSON_NUMBER if kind.scale else JSON_INTEGER
            may_quote = True
        return cls(name, is_json, f'"?({pattern})"?' if may_quote else pattern)

    def stop_tracing(self) -> None:
        self.form = "number" if self.is_json or self.is_compared else "text"

    def check(self) -> None:
        """Raise InvalidArgument if the converted query must not run."""

    def forget_uses(self) -> None:
        self.is_computed = self.form == "number"
        self.is_sorted = self.is_in_result = False

    def warning_for_copy(self, place: Place, option: Callable[[str], str]) -> str:
        kind = {"bigint": pa.int64(), "boolean": pa.bool_()}.get(self.name, pa.float64())
        state = "has values of several types, so it is JSON" if self.is_json else "is text"
        fix = option(declaration_of(place, kind))
        return f"{text_of_place(place)} {state} in the result; choose a type, as with {fix}"

    @property
    def has_spellings(self) -> bool:
        """True if the JSON of equal numbers may differ, as in `10` and `10.0`."""
        may_differ = self.name != "boolean" and self.pattern != JSON_INTEGER
        return self.is_json and self.form == "traced" and may_differ

    def spelling_of(self, text: str) -> str:
        """Return the JSON of a number as this type writes it. Other values stay as they are."""
        if not re.fullmatch(self.pattern or "", text):
            return text
        try:
            number = Decimal(text.strip('"'))
        except InvalidOperation:
            return text
        if self.name == "double" or abs(number.adjusted()) > DECIMAL_DIGITS_MAX:
            spelling = repr(float(number))
        else:
            scale = self.name.partition(",")[2].rstrip(")") or 0
            spelling = f"{number:.{scale}f}"
        return spelling if number.is_finite() and Decimal(spelling) == number else text

    @property
    def as_text(self) -> str:
        """SQL for the value `_0` without quotes."""
        return "json_extract_string(_0, '$')" if self.is_json else "_0"

    @property
    def as_computed(self) -> str:
        """SQL for the value `_0` where a query computes with it."""
        return self.as_usual

    @property
    def as_usual(self) -> str:
        """SQL for the value `_0` in this type. It is null for a value of another type."""
        if self.pattern is None:
            return f"try_cast(_0 as {self.name})"
        cast = f"""try_cast(trim(_0::varchar, '"') as {self.name})"""
        fits = f"regexp_full_match(_0::varchar, '{self.pattern}')"
        if self.name == "double":  # The cast makes 1e400 infinite.
            fits += f""" and (isfinite({cast}) or contains(_0::varchar, '"'))"""
        return f"case when {fits} then {cast} end"


def fall_back(fields: Sequence[UsualType]) -> bool:
    """Choose other forms after DuckDB has refused a query. Return False if none are left."""
    traced = [each for each in fields if each.form == "traced"]
    for usual in [each for each in traced if each.is_json] or traced:
        usual.stop_tracing()
    if traced:
        return True
    texts = [each for each in fields if each.form == "number" and not each.is_json]
    for usual in texts:
        usual.form = "text"
    return bool(texts)


def respelled(array: pa.Array, place: Place, usual: UsualType) -> pa.Array:
    """Give equal numbers at a place the same JSON, so that they are one group."""
    if not place:
        coded = array.storage.dictionary_encode()
        texts = pa.array(map(usual.spelling_of, coded.dictionary.to_pylist()), pa.string())
        return texts.take(coded.indices).cast(JSON)
    if types.is_struct(array.type):
        parts = array.flatten()
        index = array.type.get_field_index(place[0])
        parts[index] = respelled(parts[index], place[1:], usual)
        return pa.StructArray.from_arrays(parts, fields=list(array.type), mask=array.is_null())
    if not types.is_list(array.type):
        return array
    items = respelled(array.values, place[1:], usual)
    return pa.Array.from_buffers(
        array.type, len(array), array.buffers()[:2], offset=array.offset, children=[items]
    )
