"""Numbers that records hold in strings, as after `produce --csv`.

The column stays text, and each use that needs a size gets an exact number. A query is refused
where the strings may also be codes or versions, because only the user can tell.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.values import NULL_WORDS
from raftlog.clients.records.schemas.declared_types import Place, text_of_place

from .declared import Wanted
from .formats.inference import Guess
from .formats.misfits import declaration_of
from .formats.types import DECIMAL_DIGITS_MAX
from .query_uses import name_in_query
from .usual_types import UsualType

SCALE_MAX: Final = 24  # It leaves 14 digits before the point.
OPEN_SCALE: Final = 9  # The least scale for a table that gets further rows.
WHOLE: Final = r"-?(0|[1-9][0-9]*)"


class NumbersInText(InvalidArgument):
    def __init__(self, topic: str, place: Place, option: Callable[[str], str]) -> None:
        """`option` formats the declaration of a type."""
        super().__init__(
            f"{topic}: {text_of_place(place)} has numbers in strings, which would be compared as "
            f"text. For numbers, give {option(declaration_of(place, pa.float64()))}; "
            f"for codes or versions, give {option(declaration_of(place, pa.string()))}"
        )


@dataclass(eq=False)
class TextNumber(UsualType):
    """A field of strings that a query may compare as numbers."""

    scale: int = 0
    is_certain: bool = True  # If False, a query that needs the numbers is refused.
    may_narrow: bool = False  # True if the reader can make it a number in the whole query.
    problem: str = ""  # The text of that refusal.
    misfit: str = ""  # What follows a value that is no number, in its error.

    @classmethod
    def at(
        cls,
        topic: str,
        place: Place,
        scale: int | None,
        option: Callable[[str], str],
        *,
        is_open: bool = False,
    ) -> TextNumber:
        """`scale` is None if the strings may be codes. `is_open` leaves room for more digits."""
        digits = min(max(scale or 0, OPEN_SCALE * is_open), SCALE_MAX)
        return cls(
            f"decimal({DECIMAL_DIGITS_MAX},{digits})" if digits else "hugeint",
            pattern=rf"\s*{WHOLE}(\.[0-9]{{0,{digits}}}0*)?\s*",
            scale=digits,
            is_certain=scale is not None,
            problem=str(NumbersInText(topic, place, option)),
            misfit=(
                f" in {text_of_place(place)} of {topic} is no plain number like the other values; "
                f"use try_cast, or give {option(declaration_of(place, pa.string()))} for text"
            ),
        )

    @property
    def as_computed(self) -> str:
        return self.number_of("_0")

    def number_of(self, value: str) -> str:
        """Return SQL for the number. It is null for a word such as `n/a`, and fails for others."""
        words = ", ".join(f"'{word}'" for word in sorted(NULL_WORDS))
        misfit = self.misfit.replace("'", "''")
        return (
            f"case when regexp_full_match({value}, '{self.pattern}') then {value}::{self.name} "
            f"when lower(trim({value})) not in ({words}) "
            f"then error(to_json(left({value}, 100)) || '{misfit}') end"
        )

    def stop_tracing(self) -> None:
        self.form = "number"

    def check(self) -> None:
        is_possible = self.form == "traced" or (self.form == "number" and self.may_narrow)
        if not is_possible or (self.is_used and not self.is_certain):
            raise InvalidArgument(self.problem)

    @property
    def is_used(self) -> bool:
        return self.is_computed or self.is_sorted

    def scale_for(self, texts: pa.Array) -> int:
        """Return the scale that also holds the numbers among these strings."""
        if texts.type != pa.string():
            return self.scale
        pattern = rf"^\s*{WHOLE}\.[0-9]{{{self.scale},{SCALE_MAX - 1}}}[1-9]0*\s*$"
        longer = texts.filter(pc.match_substring_regex(texts, pattern)).to_pylist()
        fractions = (text.strip().partition(".")[2].rstrip("0") for text in longer)
        return min(max(map(len, fractions), default=self.scale), SCALE_MAX)


def text_numbers_of(
    topic: str, rows: pa.Table, guessed: Set[str], wanted: Wanted, *, is_open: bool = False
) -> dict[Place, TextNumber]:
    """Return those of the `guessed` columns that have numbers which the query may compare."""
    found: dict[Place, TextNumber] = {}
    for name in sorted(guessed & {*rows.column_names}):
        if rows[name].type == pa.string() and wanted.uses.may_compare(name_in_query((name,))):
            guess = Guess()
            guess.add(rows[name].drop_null().to_pylist())
            if guess.has_numbers_in_strings(()):
                found[name,] = TextNumber.at(
                    topic, (name,), guess.text_scale(()), wanted.option, is_open=is_open
                )
    return found
