"""Compares and converts the types that are held as text: char, citext, enums, times, intervals."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

from ...changes.letter_case import ASCII_LOWER, ASCII_UPPER
from ...changes.meanings import TRAILING_ZERO, UNSORTABLE, Meaning
from ...query_uses import Node, constant_of
from ..scopes import Traced
from ..text import quoted_string
from . import collations, literals
from .editor import Editor, Value, derived, meaning_of, meanings_in

TIMES: Final = ("time", "timetz", "interval")
# The usual collations sort two characters of one of these groups as their code points do.
SORTED_ALIKE: Final = re.compile("[a-z0-9]*|[A-Z0-9]*")
TEMPLATES: Final = {
    "char": "rtrim(_0::varchar, ' ')",
    "citext": "lower(_0::varchar)",
    "time": "_0::time",
    # DuckDB needs the seconds, which a literal may leave out.
    "timetz": r"regexp_replace(_0, '^(\d+:\d+)([+-])', '\1:00\2')::timetz",
    # Events have ISO 8601, which DuckDB does not read.
    "interval": r"regexp_replace(_0, '^P(.+)Y(.+)M(.+)DT(.+)H(.+)M(.+)S$', "
    r"'\1 years \2 months \3 days \4 hours \5 minutes \6 seconds')::interval",
}
# A cast to text shows the mask of a single address, which its events leave out.
INET_AS_TEXT: Final = "_0 || if(contains(_0, '/'), '', if(contains(_0, ':'), '/128', '/32'))"
# Equal values of these types can have several spellings. The expressions give them one.
GROUP_KEYS: Final = {"citext": "lower({})", "interval": "extract(epoch from {})"}
# The first alternative keeps the strings of a JSON text as they are.
ZEROS: Final = r'("(?:[^"\\]|\\.)*")|\.0+\b|(\.\d*[1-9])0+\b'
WITHOUT_ZEROS: Final = rf"regexp_replace({{}}::text, '{ZEROS}', '\1\2', 'g')"


def key_of(meaning: Meaning) -> str:
    """Return SQL for `_0` that compares and sorts as the value does in PostgreSQL."""
    if not meaning.is_text:
        return "_0"
    if meaning.labels:
        labels = (*meaning.labels, *meaning.new_labels)
        return f"_0::enum({', '.join(map(quoted_string, labels))})"
    return TEMPLATES.get(meaning.name, "_0")


def needs_keys(meanings: Sequence[Meaning]) -> bool:
    """True if equal values of these columns may have different texts."""
    if any(each.has_trailing_zeros for each in meanings):
        return True
    names = {each.name for each in meanings if each.is_text} & TEMPLATES.keys()
    are_alike = len({(each.name, each.size, each.is_text) for each in meanings}) == 1
    are_alike &= not any(each.is_uneven for each in meanings)
    return bool(names & GROUP_KEYS.keys() if are_alike else names)


def has_other_text(own: Meaning, values: Sequence[Value]) -> bool:
    """True if an enum or a time is mixed with other text, as in `coalesce(state, 'none')`.

    PostgreSQL refuses that without a cast to text, so the result is text.
    """

    def fits(value: Value) -> bool:
        literal = constant_of(value.node, "STRING")
        if literal is not None:
            labels = (*own.labels, *own.new_labels)
            return literal in labels if labels else any(map(str.isdigit, literal))
        return value.meaning.name in (own.name, "")

    return own.is_text and own.name in ("enum", *TIMES) and not all(map(fits, values))


def with_new_labels(own: Meaning, meanings: Sequence[Meaning]) -> Meaning:
    """Return `own` with the labels that only the other columns of its enum have so far."""
    every = {label for each in meanings for label in (*each.labels, *each.new_labels)}
    return replace(own, new_labels=tuple(sorted(every - {*own.labels}))) if own.labels else own


def collation_as_text(editor: Editor, meaning: Meaning) -> str:
    """Return the collation of a value's text. Collations agree on that of a number or a date."""
    has_words = meaning.name in ("enum", "jsonb")
    return editor.default_collation if has_words else meaning.collation


def with_collation_of_choice(editor: Editor, traced: Traced, choices: Sequence[Value]) -> Traced:
    """Add the collation to the result of a CASE, a UNION or the like."""
    traced = collations.result_of(editor, traced, choices)
    collation = max(each.meaning.collation for each in choices)
    strings: set[str] = set()
    if editor.default_collation and not meaning_of(traced).name:
        strings.update(filter(None, (constant_of(each.node, "STRING") for each in choices)))
        strings.update(string for each in choices for string in each.meaning.strings)
    if not _sort_alike(strings):
        collation = collation or editor.default_collation
    if not (collation or strings) or (traced and () not in traced):
        return traced
    return {(): (replace(meaning_of(traced), collation=collation, strings=frozenset(strings)),)}


def _sort_alike(strings: set[str]) -> bool:
    """True if the usual collations sort these strings by their code points."""
    for earlier, later in pairwise(sorted(strings)):
        differences = (a + b for a, b in zip(earlier, later, strict=False) if a != b)
        if not SORTED_ALIKE.fullmatch(next(differences, "")):
            return False
    return True


def compare(editor: Editor, values: Sequence[Value], *, is_ordered: bool) -> None:
    """Edit the operands of a comparison."""
    meanings = [each.meaning for each in values]
    check_text(editor, values, is_ordered=is_ordered)
    collations.mix(editor, values)
    names = {each.name for each in meanings}
    literals.respell(editor, values)
    has_zeros = "jsonb" in names and any(map(_has_trailing_zeros, values))
    if any(each.name == "jsonb" and not each.is_text for each in meanings):
        # DuckDB's `->` leaves out the spaces that PostgreSQL prints.
        for value in values:
            if value.meaning.is_text or " " in (constant_of(value.node, "STRING") or ""):
                editor.replace(value.node, "json(_0)", value, *values)
    if has_zeros and not is_ordered:
        for value in values:
            editor.replace(value.node, WITHOUT_ZEROS.format("_0"), value, *values)
    own = next((each for each in meanings if key_of(each) != "_0"), None)
    if own is None or not (is_ordered or needs_keys(meanings)):
        return
    own = with_new_labels(own, meanings)
    # PostgreSQL converts the other operand to `text` if one has that type.
    is_plain = "text" in names or {"citext", "varchar"} <= names
    for value in values:
        is_literal = constant_of(value.node, "STRING") is not None
        if is_plain or (own.name in TIMES and not is_literal):
            as_argument(editor, value)
        else:
            editor.wrap(value, key_of(own))


def _has_trailing_zeros(value: Value) -> bool:
    literal = constant_of(value.node, "STRING") or ""
    return value.meaning.has_trailing_zeros or bool(re.search(TRAILING_ZERO, literal))


def change_case(editor: Editor, node: Node, function: str, value: Value) -> None:
    """Edit `upper` or `lower`, if the text has a letter that PostgreSQL treats differently."""
    if rules := sorted(each for each in value.meaning.case_rules if each.function == function):
        text = "_0" + "::text" * value.meaning.is_text
        for rule in rules:
            text = rule.argument.format(text)
        call = next((each.call for each in rules if each.call), f"{function}({{}})")
        editor.replace(node, call.format(text), value)
    elif function == "upper" and "ß" in (constant_of(value.node, "STRING") or ""):
        editor.refuse([value], "`upper` of ß depends on the locale; write the literal in capitals")


def like(editor: Editor, node: Node, function: str, values: Sequence[Value]) -> None:
    """Edit LIKE or ILIKE. PostgreSQL escapes with a backslash, and ignores case by the locale."""
    text, pattern, *escape = values
    literal = constant_of(pattern.node, "STRING")
    is_caseless = "*" in function or "ilike" in function
    is_c_locale = any(each.call in (ASCII_LOWER, ASCII_UPPER) for each in text.meaning.case_rules)
    has_other_letters = pattern.meaning.case_rules or not (literal or "").isascii()
    is_ascii = is_caseless and is_c_locale and has_other_letters
    is_captured = text.meaning.columns or pattern.meaning.columns
    may_escape = not escape and is_captured and (literal is None or "\\" in literal)
    if not (is_ascii or may_escape):
        return
    left, right = (ASCII_LOWER.format(each) if is_ascii else each for each in ("_0", "_1"))
    operator = "ilike" if is_caseless and not is_ascii else "like"
    negation = "not" if function.startswith(("!", "not")) else ""
    character = "_2" if escape else "'\\'"
    editor.convert(node, f"{left} {negation} {operator} {right} escape {character}", *values)


def after_replacing(traced: Traced, searched: Value) -> Traced:
    """Return the meaning of a text that no longer has the searched letters."""
    meaning = meaning_of(traced)
    pattern = constant_of(searched.node, "STRING")
    rules = frozenset(each for each in meaning.case_rules if each.pattern != pattern)
    return {(): (replace(meaning, case_rules=rules),)}


def as_argument(editor: Editor, value: Value) -> Value:
    """Convert a value to what PostgreSQL gives to a function."""
    meaning = value.meaning
    if not meaning.is_text or meaning.name not in ("char", *TIMES):
        return value
    editor.wrap(value, key_of(meaning))
    name = "text" if meaning.name == "char" else meaning.name
    return Value(value.node, derived(Meaning(name, collation=meaning.collation), [value]))


def check_text(editor: Editor, values: Sequence[Value], *, is_ordered: bool) -> None:
    """Refuse the compared values that have no conversion."""
    for value in values:
        names = {each.name for each in meanings_in([value.traced]) if each.is_text}
        if not is_ordered:
            names -= {"enum", *UNSORTABLE}
        if names and () not in value.traced:
            editor.refuse([value], "the items are held as text here; unnest them first")
        elif is_ordered and value.meaning.name == "jsonb":
            key = editor.trees.text_of(value.node)
            advice = f"use `->>` for strings, and for numbers `{key}::numeric(38,12)`"
            editor.refuse([value], f"JSON sorts as text; {advice}")
        elif is_ordered and value.meaning.new_labels:
            editor.warn([value], "a new label sorts last until the capture has published its place")
    if is_ordered:
        collations.sort(editor, values)


def lacks_padding(own: Meaning, value: Value) -> bool:
    """True if a value in a choice or a UNION is not padded like the `char` beside it."""
    if (literal := constant_of(value.node, "STRING")) is not None:
        return literal != literal.rstrip(" ").ljust(own.size)
    is_null = constant_of(value.node, "NULL_LITERAL") is not None
    return value.meaning.is_uneven or not (is_null or value.meaning.size == own.size)


def check_groups(editor: Editor, value: Value) -> None:
    """Refuse a key of GROUP BY or the like. PostgreSQL would show any one of its spellings."""
    for meaning in meanings_in([value.traced]):
        if meaning.is_uneven:
            problem = "a padded value differs from the same literal"
            editor.refuse([value], problem, f"{meaning.columns[0]}::text")
        elif meaning.has_trailing_zeros:
            problem = "equal numbers in JSON stay apart if their decimals differ"
            key = meaning.written or meaning.columns[0]
            editor.refuse([value], problem, WITHOUT_ZEROS.format(key))
        elif meaning.is_text and meaning.name in GROUP_KEYS:
            problem = f"equal values of {meaning.name} stay apart if their spelling differs"
            spelling = GROUP_KEYS[meaning.name].format(meaning.columns[0])
            editor.refuse([value], problem, spelling if () in value.traced else "")
