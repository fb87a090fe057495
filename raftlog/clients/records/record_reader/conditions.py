"""Parses conditions for the fields of JSON values, such as `status="paid" and amount>400`.

A text that can be read in two ways is refused, because a wrong guess would select the wrong records
without any sign.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from datetime import tzinfo
from typing import Any, Final, NamedTuple

from raftlog.base.text.numbers import plain_number
from raftlog.base.text.times import parse_moment
from raftlog.clients.records.text.field_paths import MISSING, field_of

from .comparisons import Operand

OPERATOR: Final = re.compile(r"\s*+(==|!=|<>|>=|<=|=|>|<)\s*")
SYNONYMS: Final = {"==": "=", "<>": "!="}
# The results of comparing field and value that satisfy each operator.
ORDERS: Final = {">": (1,), ">=": (0, 1), "<": (-1,), "<=": (-1, 0)}
# Phones replace straight quotes with curly ones.
QUOTES: Final = ('"', "'", "\u201c", "\u2018")
QUOTED: Final = re.compile(
    r'"(?:[^"\\]|\\.)*"' "|'[^']*'|\u201c[^\u201d]*\u201d|\u2018[^\u2019]*\u2019", re.DOTALL
)
BARE_PATH: Final = re.compile(r"(?:[^!=<>]|!(?!=))+")
# What follows a value: the word that joins it to the next condition, or the end.
JOINT: Final = re.compile(r"(?i)(?<!\s)(?:\s++(and|or)(?![^\s(])|\s*+(&&|\|\||\Z))\s*")
# A value without quotes that continues the operator, or seems to contain another condition.
UNCLEAR_VALUE: Final = re.compile(r"[=<>~!]|[^\s,;&|]*+[\s,;&|].*[=<>]", re.DOTALL)
DAY_OR_MONTH_FIRST: Final = re.compile(r"\d{1,2}([/-])\d{1,2}\1\d{4}(?!\d)")


class FieldCondition(NamedTuple):
    """A condition for a field of a JSON value, such as `amount>400`."""

    path: str
    operator: str
    value: Operand

    def __str__(self) -> str:
        return f"{self.path}{self.operator}{self.value.text}"

    def is_met_in(self, documents: Sequence[Any]) -> bool:
        """True if the condition holds for a value, given as its current and its earlier JSON.

        One matching document is enough. For `!=`, the field must differ in each that has it.
        """
        is_met = False
        for document in documents:
            if (found := field_of(document, self.path)) is MISSING:
                continue
            if self._is_met(found):
                is_met = True
            elif self.operator == "!=":
                return False
        return is_met

    def _is_met(self, found: Any) -> bool:
        if self.operator == "=":
            return self.value.equals(found)
        if self.operator == "!=":
            # Otherwise `ok!=True` would select all records before it is refused.
            return not self.value.equals(found) and not self.value.is_misspelt_for(found)
        return self.value.order(found) in ORDERS[self.operator]


# A record must meet all conditions of one of the inner lists.
type Alternatives = list[list[FieldCondition]]


def parse_conditions(text: str, *, zone: tzinfo | None = None) -> Alternatives:
    """Parse conditions that are joined by `and` and `or`. As in SQL, `and` binds more tightly.

    For `zone`, see `Operand`. Raises ValueError. The caller puts the name of the input before its
    message.
    """
    alternatives: Alternatives = [[]]
    rest = text.strip()
    while True:
        path, operator, rest = _split_at_operator(rest)
        value, joint = _split_at_joint(path, operator, rest)
        if operator in ORDERS:
            _check_has_order(value)
        alternatives[-1].append(FieldCondition(path, operator, Operand(value, zone)))
        word = (joint[1] or joint[2]).lower()
        if not word:
            return alternatives

        following = rest[joint.end() :]
        if not OPERATOR.search(following):
            raise ValueError(
                f"{text!r} has no condition after {word!r}: name a field in each condition, "
                f"or {_advice_to_quote(path, operator, rest)}"
            )
        if word in ("or", "||"):
            alternatives.append([])
        rest = following


def _check_has_order(value: str) -> None:
    """Raise ValueError for a number or a date that would be compared as text."""
    plain_number(value)
    if DAY_OR_MONTH_FIRST.match(value):
        parse_moment(value)


def _split_at_operator(text: str) -> tuple[str, str, str]:
    """Return the path and the operator with which a text begins, and the rest."""
    if text.startswith("("):
        raise ValueError(
            f"{text!r} has parentheses, which are not supported: "
            "write a=1 and b=2 or a=1 and b=3 for a=1 and (b=2 or b=3)"
        )
    quoted = QUOTED.match(text)
    path = quoted or BARE_PATH.match(text)
    operator = path and OPERATOR.match(text, path.end())
    if not path or not operator:
        raise ValueError(f"{text!r} is not like user.id=7, status!=paid or 'amount>400'")
    name = _unquoted(path[0]) if quoted else path[0].rstrip()
    return name, SYNONYMS.get(operator[1], operator[1]), text[operator.end() :]


def _split_at_joint(path: str, operator: str, text: str) -> tuple[str, re.Match[str]]:
    """Return the value with which a text begins, and the match of JOINT after it."""
    if text.startswith(QUOTES):
        quoted = QUOTED.match(text)
        joint = quoted and JOINT.match(text, quoted.end())
        if not quoted or not joint:
            raise ValueError(
                f"{text!r} is not one value in quotes: join conditions with 'and' or 'or', "
                f"or {_advice_to_quote(path, operator, text)}"
            )
        return _unquoted(quoted[0]), joint

    joint = JOINT.search(text)
    assert joint is not None  # The pattern also matches the end.
    value = text[: joint.start()]
    if operator in ORDERS and not value:
        raise ValueError(f"{path + operator!r} has no value: write it like 'amount>400'")
    if UNCLEAR_VALUE.match(value) or (operator in ORDERS and OPERATOR.search(value)):
        raise ValueError(
            f"{path + operator + value!r} is unclear: compare with =, !=, <, <=, > or >=, "
            f"and join conditions with 'and' or 'or', or {_advice_to_quote(path, operator, value)}"
        )
    return value, joint


def _unquoted(text: str) -> str:
    """Return the content of a match of QUOTED. Double quotes have the escapes of JSON."""
    if not text.startswith('"'):
        return text[1:-1]
    try:
        return str(json.loads(text, strict=False))
    except ValueError:
        raise ValueError(f"{text} has an unknown escape: write \\\\ for a backslash") from None


def _advice_to_quote(path: str, operator: str, value: str) -> str:
    return f"put the value in quotes: {path}{operator}{json.dumps(value, ensure_ascii=False)}"
