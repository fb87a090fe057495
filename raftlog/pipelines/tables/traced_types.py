"""The type of the numbers in a column of text or JSON, with which SQL computes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal


@dataclass(eq=False)
class TracedType:
    """How SQL computes with a field of text or JSON, and whether a query has done so."""

    name: str  # DuckDB's name for the type.
    is_json: bool = False
    pattern: str | None = None  # The values of this type. A cast alone would round others.
    has_words: bool = False  # Some values are neither numbers nor words for no value.
    is_text: bool = False  # All values are strings, and `min` and `max` must return one of them.
    # A field that can't be traced through the query has one type in all its uses.
    form: Literal["traced", "number", "text"] = "traced"
    is_compared: bool = False  # The query seems to sort a column of this name, or compute with it.
    is_filled: bool = False  # This stands for the default of a `coalesce`, and not for a field.
    refusal: str | None = None  # Why a query must not compute with the field.
    may_narrow: bool = False  # True if the reader can make it a number in the whole query.
    is_computed: bool = False
    is_sorted: bool = False
    is_in_result: bool = False

    @property
    def needs_tracing(self) -> bool:
        """False if no conversion depends on it, so that a tracer may lose track of it."""
        return True

    def stop_tracing(self) -> None:
        self.form = "number" if self.is_json or self.is_compared else "text"

    def check(self) -> None:
        """Raise InvalidArgument if the converted query must not run."""

    def forget_uses(self) -> None:
        self.is_computed = self.form == "number"
        self.is_sorted = self.is_in_result = False

    @property
    def as_text(self) -> str:
        """SQL for the value `_0` without quotes."""
        return "json_extract_string(_0, '$')" if self.is_json else "_0"

    @property
    def as_computed(self) -> str:
        """SQL for the value `_0` where a query computes with it."""
        return self.as_number

    @property
    def as_number(self) -> str:
        """SQL for the value `_0` in this type. It is null for a value of another type."""
        if self.pattern is None:
            return f"try_cast(_0 as {self.name})"
        is_number = f"regexp_full_match({self.as_text}, '{self.pattern}')"
        return f"case when {is_number} then try_cast({self.as_text} as {self.name}) end"


def fall_back(fields: Sequence[TracedType]) -> bool:
    """Choose other forms after DuckDB has refused a query. Return False if none are left."""
    traced = [each for each in fields if each.form == "traced"]
    for field in [each for each in traced if each.is_json] or traced:
        field.stop_tracing()
    if traced:
        return True
    texts = [each for each in fields if each.form == "number" and not each.is_json]
    for field in texts:
        field.form = "text"
    return bool(texts)
