"""The letters whose case DuckDB changes differently from PostgreSQL."""

from __future__ import annotations

from string import ascii_lowercase, ascii_uppercase
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.records.captured.definitions import ColumnDefinition


class CaseRule(NamedTuple):
    """In the templates, `{}` stands for the text."""

    function: str
    pattern: str  # Finds the letters that the function treats differently.
    argument: str = "{}"  # Replaces these letters before the call.
    call: str = ""  # Takes the place of the call.


def _replacing(function: str, letter: str, result: str) -> CaseRule:
    return CaseRule(function, letter, argument=f"replace({{}}, '{letter}', '{result}')")


FINAL_SIGMA: Final = r"(\pL)Σ(\PL|$)"
ASCII_UPPER: Final = f"translate({{}}, '{ascii_lowercase}', '{ascii_uppercase}')"
ASCII_LOWER: Final = f"translate({{}}, '{ascii_uppercase}', '{ascii_lowercase}')"
KEEPING_SHARP_S: Final = (
    "array_to_string(list_transform(string_split({}, 'ß'), lambda _part: upper(_part)), 'ß')"
)
# By `ColumnDefinition.casing`.
RULES: Final = {
    "": (CaseRule("upper", "ß", call=KEEPING_SHARP_S),),
    "ascii": (
        CaseRule("upper", r"[^\P{Ll}a-z]", call=ASCII_UPPER),
        CaseRule("lower", r"[^\P{Lu}A-Z]", call=ASCII_LOWER),
    ),
    "full": (
        *(_replacing("upper", letter, letter.upper()) for letter in "ßﬀﬁﬂﬃﬄŉΐΰև"),
        _replacing("lower", "İ", "İ".lower()),
        CaseRule("lower", FINAL_SIGMA, rf"regexp_replace({{}}, '{FINAL_SIGMA}', '\1ς\2', 'g')"),
    ),
}
# This is no rule of case, but it also matters only once a column has such a character.
OTHER_SPACES: Final = CaseRule("trim", r"[^\P{Zs} ]")
TURKISH: Final = (
    _replacing("upper", "i", "İ"),
    _replacing("lower", "I", "\N{LATIN SMALL LETTER DOTLESS I}"),
)


def case_rules_for(column: ColumnDefinition, texts: pa.ChunkedArray) -> frozenset[CaseRule]:
    """Return the rules that apply to at least one of these texts."""
    rules = [*RULES.get(column.casing, ()), OTHER_SPACES]
    if column.collation.replace("_", "-").partition("-")[0] in ("tr", "az"):
        rules = [*TURKISH, *(each for each in rules if each.pattern != "İ")]
    else:
        texts = texts.filter(pc.invert(pc.string_is_ascii(texts)))
    if len(texts) and len(rules) > 2:  # One pass is cheaper than one for each rule.
        any_rule = "|".join(each.pattern for each in rules)
        texts = texts.filter(pc.match_substring_regex(texts, any_rule))
    return frozenset(each for each in rules if has_match(texts, each.pattern))


def has_match(texts: pa.ChunkedArray, pattern: str) -> bool:
    return bool(len(texts) and pc.any(pc.match_substring_regex(texts, pattern)).as_py())
