"""Notices a condition that can't match: no record has its field, or a value of its kind.

JSON has no schema, so only the records can show that. A field may also be optional. So a condition
is refused only if the records point to a mistake, and otherwise gets a warning.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from raftlog.base.text import exact_json
from raftlog.base.text.display import counted
from raftlog.base.text.names import nearest
from raftlog.clients.records.text.field_paths import MISSING, field_of

from .comparisons import MONTH, OTHER_SPELLINGS, is_time
from .conditions import ORDERS, FieldCondition

# Nested names are collected from this many first documents, and then from one in this many.
SAMPLE: Final = 100
NAMES_MAX: Final = 1000
NAMES_SHOWN_MAX: Final = 10
CHARS_SHOWN_MAX: Final = 100
DEPTH_MAX: Final = 8
DAY: Final = re.compile(r"\d{4}-\d\d-\d\d")
DIGITS: Final = re.compile(r"\d+")


class Finding(NamedTuple):
    """Why a condition has selected nothing. A mistake is refused."""

    text: str
    is_mistake: bool


class FieldChecks:
    """Compares conditions with the fields of records, until each is known to be able to match.

    `without_json` is the advice if no record has fields. `is_group` says that the reader gets only
    the records since its last run, which may not show all kinds of values that a field has.
    """

    def __init__(self, *, without_json: str = "", is_group: bool = False) -> None:
        self.unsettled: list[FieldCondition] = []
        self.record_count = 0  # The records that were compared.
        self._without_json = without_json
        self._is_group = is_group
        self._has_json = False
        self._known: dict[str, None] = {}
        self._seen: set[str] = set()  # The paths of conditions that a record had.
        self._misfits: dict[FieldCondition, Finding] = {}
        # By path: the known name of which it is a misspelling, and how many names were compared.
        self._similar: dict[str, tuple[str | None, int]] = {}

    def expect(self, conditions: Iterable[FieldCondition]) -> None:
        self.unsettled = list(conditions)

    def compare(self, documents: Sequence[Any]) -> None:
        """Look at one record, given as its JSON documents. It has none if it is not JSON."""
        for document in documents:
            self.unsettled = [each for each in self.unsettled if not self._settle(each, document)]
            self._has_json |= isinstance(document, dict | list)
            room = NAMES_MAX - len(self._known)
            is_new = isinstance(document, dict) and not document.keys() <= self._known.keys()
            if room and (is_new or self.record_count < SAMPLE or not self.record_count % SAMPLE):
                self._known |= dict.fromkeys(islice(_paths_in(document, DEPTH_MAX), room))
        self.record_count += 1

    def finding(self) -> Finding | None:
        """Return what the records so far say against a condition. A mistake comes first."""
        if not self.record_count:
            return None
        findings = [
            self._misfits.get(each) if each.path in self._seen else self._absence_of(each.path)
            for each in self.unsettled
        ]
        return max(filter(None, findings), key=lambda each: each.is_mistake, default=None)

    def has_mistake(self) -> bool:
        return bool(self.unsettled) and (found := self.finding()) is not None and found.is_mistake

    def _settle(self, condition: FieldCondition, document: Any) -> bool:
        """Return True if the document shows that the condition can match. Note a misfit."""
        found = field_of(document, condition.path)
        if found is MISSING:
            return False
        self._seen.add(condition.path)
        if _fits(condition, found):
            return True
        earlier = self._misfits.get(condition)
        is_news = earlier is None or not (earlier.is_mistake or self._is_excused(condition, found))
        if is_news and (misfit := self._misfit_of(condition, found)):
            self._misfits[condition] = misfit
        return False

    def _misfit_of(self, condition: FieldCondition, found: Any) -> Finding | None:
        is_misspelt = condition.value.is_misspelt_for(found)
        # A null says nothing about the other values, and a string may be any word.
        may_be_word = isinstance(found, str) and not is_time(found)
        if not is_misspelt and (
            found is None or (may_be_word and condition.operator not in ORDERS)
        ):
            return None
        kind, advice = _kind_and_advice(condition, found)
        shown = exact_json.text_of(found)[:CHARS_SHOWN_MAX]
        example = repr(shown) if isinstance(found, str) else shown
        verdict = "is always true" if condition.operator == "!=" else "can't match"
        return Finding(
            f"{str(condition)!r} {verdict}, because {condition.path} has {kind} such as "
            f"{example}: {advice}",
            is_mistake=not self._is_excused(condition, found),
        )

    def _is_excused(self, condition: FieldCondition, found: Any) -> bool:
        """True if a condition makes sense although its field has had only values of another kind.

        For example, `error` is false until it is "timeout", and `total` is sometimes "n/a".
        A time that is not set may be 0.
        """
        if condition.value.is_misspelt_for(found):
            return False
        if condition.operator in ORDERS:
            is_word = isinstance(found, str) and not DIGITS.search(found)
            return self._is_group and (is_word or found in (0, False))
        return self._is_group or condition.operator == "!="

    def _absence_of(self, path: str) -> Finding:
        problem = f"no field {path!r} in the {counted(self.record_count, 'record')} read"
        if not self._has_json:
            return Finding(
                f"{problem}: the values are not JSON with fields. {self._without_json}", True
            )
        if similar := self._similar_to(path):
            return Finding(f"{problem}; did you mean {similar!r}?", True)
        names = [name[:CHARS_SHOWN_MAX] for name in islice(self._known, NAMES_SHOWN_MAX)]
        more = ", …" if len(self._known) > NAMES_SHOWN_MAX else ""
        return Finding(f"{problem}; the fields are {', '.join(names) or 'none'}{more}", False)

    def _similar_to(self, path: str) -> str | None:
        """A group asks before each commit, so only the new names are compared."""
        similar, compared = self._similar.get(path, (None, 0))
        if similar is None and compared < len(self._known):
            names = islice(self._known, compared, None)
            similar = next((name for name in names if _is_misspelling(path, name)), None)
            self._similar[path] = similar, len(self._known)
        return similar


def _fits(condition: FieldCondition, found: Any) -> bool:
    """True if the condition's value is of the same kind as this value of its field."""
    value = condition.value
    if condition.operator in ORDERS:
        return value.order(found) is not None
    if value.text == "null" or value.equals(found):
        return True
    if is_time(found):
        # A day is its midnight, which the times of that day do not equal. A month is its first day.
        is_day_for_time = DAY.fullmatch(value.text) and not DAY.fullmatch(found)
        return value.is_time and not is_day_for_time and not MONTH.fullmatch(value.text)
    if isinstance(found, str):
        return not value.may_be_misspelt
    if isinstance(found, bool):
        return value.text in ("true", "false")
    if isinstance(found, dict | list):
        return value.text.startswith("{" if isinstance(found, dict) else "[")
    return value.order(found) is not None and not _is_day_for_epoch(condition, found)


def _is_day_for_epoch(condition: FieldCondition, found: Any) -> bool:
    """True if a day is compared with a count since 1970. A date such as 20260131 is shorter."""
    value = condition.value
    is_day = DAY.fullmatch(value.text) is not None
    return is_day and value.order(found) is not None and len(exact_json.text_of(found)) > 8


def _kind_and_advice(condition: FieldCondition, found: Any) -> tuple[str, str]:
    path = condition.path
    text = condition.value.text
    if text in OTHER_SPELLINGS and condition.value.is_misspelt_for(found):
        return "values", f"write {OTHER_SPELLINGS[text]}"
    if isinstance(found, bool):
        return "values", f"write {path}=true or {path}=false"
    if isinstance(found, dict):
        return "objects", f"name one of their fields, as in {path}.{next(iter(found), 'id')}"
    if isinstance(found, list):
        return "lists", f"name one of their items, as in {path}.0"
    if is_time(found) or _is_day_for_epoch(condition, found):
        if DAY.fullmatch(text) and condition.value.is_time:
            return "times", f"select a day with {path}>={text} and {path}< the next day"
        return "times", "write a time like 2026-01-31T12:00:00Z or -10m"
    if isinstance(found, str) and exact_json.number_in(found) is None:
        if condition.value.is_time and DIGITS.search(found):
            return "text", "if that is a time, read it with strptime in `raftlog sql`"
        return "text", "compare it with text, or with = or !="
    return "numbers", "write a number like 1000 or 2.5"


def _is_misspelling(path: str, name: str) -> bool:
    """True if `path` is probably meant to be the field `name`, and not another, optional one."""
    wanted, known = (each.lower().replace("-", "_").split(".") for each in (path, name))
    if known[-len(wanted) :] == wanted:  # The case differs, or the field is nested more deeply.
        return True
    # What both share does not make them similar: `user.error` is not like `user.email`.
    while wanted and known and wanted[0] == known[0]:
        del wanted[0], known[0]
    while wanted and known and wanted[-1] == known[-1]:
        del wanted[-1], known[-1]
    ours, theirs = ("".join(parts).replace("_", "") for parts in (wanted, known))
    if not ours or not theirs:
        return False
    if ours != theirs and DIGITS.sub("", ours) == DIGITS.sub("", theirs):
        return False  # Numbered fields, or the items of a list.
    return sorted(ours) == sorted(theirs) or nearest(ours, [theirs]) is not None


def _paths_in(document: Any, depth: int) -> Iterator[str]:
    """Yield the paths of the fields. The first item of a list stands for all."""
    fields: Iterable[tuple[Any, Any]] = ()
    if isinstance(document, dict):
        fields = document.items()
    elif isinstance(document, list):
        fields = enumerate(document[:1])
    for name, value in fields:
        yield str(name)
        if depth and isinstance(value, dict | list):
            yield from (f"{name}.{path}" for path in _paths_in(value, depth - 1))
