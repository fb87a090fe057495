"""The type that most values of a field have, in a column that also keeps the other values."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import pyarrow as pa
from pyarrow import types

from .formats.types import Type

JSON_INTEGER: Final = r"\s*-?(0|[1-9][0-9]*)\s*"
JSON_NUMBER: Final = r'\s*(-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?|"NaN"|"-?Infinity")\s*'


@dataclass(eq=False)
class UsualType:
    """How SQL computes with a field of text or JSON, and whether a query has done so."""

    name: str  # DuckDB's name for the type.
    is_json: bool = False
    pattern: str | None = None  # The values of this type. A cast alone would round others.
    is_computed: bool = False
    is_sorted: bool = False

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

    @property
    def as_text(self) -> str:
        """SQL for the value `_0` without quotes."""
        return "json_extract_string(_0, '$')" if self.is_json else "_0"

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
