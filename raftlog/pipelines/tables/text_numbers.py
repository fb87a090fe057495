"""The numbers in a column of text or JSON, as after `produce --csv`.

The column keeps all values, and each use that needs a number gets one. Whatever spells a number
computes as that number, a word for no value is null, and any other word fails the query.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.values import NULL_WORDS, parsed
from raftlog.clients.records.schemas.declared_types import Place, text_of_place

from .formats.misfits import declaration_of
from .formats.respelling import text_of_scalar
from .formats.rule import AMONG_NUMBERS, number_type
from .formats.simple_values import SPELLED_NUMBER
from .formats.summary import NOTHING, NUMBERS, SPELLING_NUMBERS, STRINGS, Form, Summary
from .formats.types import DECIMAL_DIGITS_MAX, JSON, MIXED, Type
from .query_uses import TableUses, name_in_query
from .traced_types import TracedType

DOUBLE: Final = f"{SPELLED_NUMBER.pattern}|NaN|-?Infinity"
AMONG_FLAGS: Final = frozenset({Form.BOOLEAN, Form.INTEGER, Form.QUOTED_INTEGER, Form.NULL_WORD})


class NumbersInText(InvalidArgument):
    def __init__(self, topic: str, place: Place, option: Callable[[str], str]) -> None:
        """`option` formats the declaration of a type."""
        super().__init__(
            f"{topic}: {text_of_place(place)} has numbers in strings, which would be compared as "
            f"text. For numbers, give {option(declaration_of(place, pa.float64()))}; "
            f"for codes or versions, give {option(declaration_of(place, pa.string()))}"
        )


def as_text_warning(table: str, place: Place) -> str:
    return (
        f"{table}: {text_of_place(place)} has numbers and other values, "
        "which this query compares as text; try_cast takes the numbers"
    )


@dataclass(eq=False)
class TextNumber(TracedType):
    """A field of text or JSON whose summary has numbers."""

    problem: str = ""  # The refusal of a query that would compare its numbers as text.
    misfit: str = ""  # What follows a value that is no number, in its error.

    @classmethod
    def at(
        cls,
        topic: str,
        place: Place,
        summary: Summary,
        option: Callable[[str], str],
        *,
        is_json: bool = False,
    ) -> TextNumber:
        name, has_words, is_text = traits_of(summary)
        advice = (
            "use try_cast to leave such values out, "
            f"or give {option(declaration_of(place, pa.string()))} for text"
        )
        if Form.BOOLEAN in summary.forms <= AMONG_FLAGS and summary.whole_digits <= 1:
            advice = f"for true, false, 1 and 0, give {option(declaration_of(place, pa.bool_()))}"
        return cls(
            name,
            is_json,
            _pattern_of(name),
            has_words,
            is_text,
            problem=str(NumbersInText(topic, place, option)),
            misfit=f" in {text_of_place(place)} of {topic} is no number; {advice}",
        )

    @classmethod
    def in_file(cls, file: str, place: Place, summary: Summary, *, is_json: bool) -> TextNumber:
        """Like `at`, for a local file. No option declares its types."""
        name = text_of_place(place)
        return replace(
            cls.at(file, place, summary, str, is_json=is_json),
            may_narrow=True,
            problem=as_text_warning(file, place),
            misfit=f" in {name} of {file} is no number; use try_cast to leave such values out",
        )

    @property
    def as_computed(self) -> str:
        words = ", ".join(f"'{word}'" for word in sorted(NULL_WORDS))
        misfit = self.misfit.replace("'", "''")
        text = self.as_text
        is_number = f"regexp_full_match({text}, '{self.pattern}')"
        if self.name == "double":  # The cast makes 1e400 infinite.
            is_number += f" and (isfinite(try_cast({text} as double)) or {text} !~ '.*[0-9].*')"
        return (
            f"case when {is_number} then {text}::{self.name} "
            f"when lower(trim({text}, E' \\t\\r\\n')) not in ({words}) "
            f"then error(to_json(left({text}, 100)) || '{misfit}') end"
        )

    def stop_tracing(self) -> None:
        """A word must not fail a query that needs no number, such as SUMMARIZE."""
        needs_numbers = self.is_compared or not self.has_words
        self.form = "number" if needs_numbers and not self.is_text else "text"

    def check(self) -> None:
        is_lost = self.form == "text" and self.is_compared and not self.is_text
        if is_lost or (self.form == "number" and not self.may_narrow):
            raise InvalidArgument(self.problem)

    @property
    def is_used(self) -> bool:
        return self.is_computed or self.is_sorted


def traits_of(summary: Summary) -> tuple[str, bool, bool]:
    """Return all that a query takes from a summary: `name`, `has_words` and `is_text`."""
    forms = summary.forms
    scale = summary.scale
    kind = number_type(summary)
    if forms & {Form.FRACTION, Form.NOT_FINITE} and kind in (None, pa.float64()):
        name = "double"
    elif Form.INTEGER in forms and kind == pa.int64():
        name = "bigint"
    elif summary.whole_digits + scale > DECIMAL_DIGITS_MAX:
        name = "double"
    else:  # Strings often hold money, and sums of doubles are not exact.
        name = f"decimal({DECIMAL_DIGITS_MAX},{scale})" if scale else "hugeint"
    has_words = not forms <= AMONG_NUMBERS | {Form.CODE}
    return name, has_words, not forms & NUMBERS and not forms <= AMONG_NUMBERS


def _pattern_of(name: str) -> str:
    """Return the numbers that a cast does not round. The summary vouches for an exponent."""
    if name == "double":
        return DOUBLE
    scale = int(name.partition(",")[2].rstrip(")") or 0)
    digits = f"[0-9]{{1,{scale}}}0*" if scale else "0+"
    return rf" *[+-]?([0-9]+\.?|[0-9]*\.{digits}|([0-9]+\.?[0-9]*|\.[0-9]+)[eE][+-]?[0-9]{{1,9}}) *"


def is_traced(place: Place, kind: Type, summary: Summary, uses: TableUses) -> bool:
    """True if a query must convert a field for each of its uses.

    Strings that spell numbers may be ids, so they count only if the query compares them.
    """
    if kind == JSON:
        return bool(summary.forms & (NUMBERS | STRINGS))
    forms = SPELLING_NUMBERS if uses.may_compare(name_in_query(place)) else NUMBERS
    return kind in (pa.string(), MIXED) and bool(summary.forms & forms)


def news_in(cells: pa.Array, known: Summary) -> Summary:
    """Summarise the cells of text or JSON that may change how a query computes with their field."""
    if cells.type == pa.string() and not known.forms <= AMONG_NUMBERS | {Form.CODE}:
        # After the first word, only numbers matter. This makes ordinary text cheap.
        cells = cells.filter(pc.match_substring_regex(cells, f"^(?:{DOUBLE})$"))
    return NOTHING.with_cells(cells)


def with_one_spelling(array: pa.Array, place: Place) -> pa.Array:
    """Give equal numbers in a field of JSON the same text, so that they are one group."""
    if not place:
        coded = array.storage.dictionary_encode()
        texts = [
            text_of_scalar(parsed(text)) if text[0] in "-0123456789" else text
            for text in coded.dictionary.to_pylist()
        ]
        return pa.array(texts, pa.string()).take(coded.indices).cast(JSON)
    if types.is_struct(array.type):
        parts = array.flatten()
        index = array.type.get_field_index(place[0])
        parts[index] = with_one_spelling(parts[index], place[1:])
        return pa.StructArray.from_arrays(parts, fields=list(array.type), mask=array.is_null())
    if not types.is_list(array.type):
        return array
    items = with_one_spelling(array.values, place[1:])
    return pa.Array.from_buffers(
        array.type, len(array), array.buffers()[:2], offset=array.offset, children=[items]
    )
