"""Summarises the forms of the JSON values that a field has had.

Summaries merge with `|`, which is associative, commutative and idempotent. They have no counts, so
the order of the records, their batches and their majority can't change a summary. Only the order of
the fields is that of their arrival, and so is the choice among more than FIELDS_MAX of them.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from enum import StrEnum, auto
from functools import reduce
from itertools import chain
from operator import or_
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec import Raw
from msgspec.structs import replace
from pyarrow import types

from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.formats.values import (
    NOT_FINITE_NAMES,
    NULL_WORDS,
    decimal_of,
    is_null_word,
    parsed,
)
from raftlog.clients.records.schemas.declared_types import ITEM, Place

from .simple_values import (
    DATE,
    DOUBLE_WHOLE_MAX,
    INT64,
    JSON_NUMBER,
    SAFE_DIGITS,
    SPELLED_NUMBER,
    TIME,
    exact_double,
)
from .types import (
    DECIMAL_DIGITS_MAX,
    DEPTH_MAX,
    FIELDS_MAX,
    JSON,
    MIXED,
    NESTED_FIELDS_MAX,
    UNKNOWN,
    Type,
)

VERSION: Final = 1
TOO_MANY_DIGITS: Final = DECIMAL_DIGITS_MAX + 1  # Digits are counted up to here.
LONG_DIGITS_MAX: Final = 19
SURE_LONG: Final = "0|[1-9][0-9]{0,17}|[1-8][0-9]{18}"
DOUBLE_DIGITS_MAX: Final = 17  # No double needs more significant digits.
EXACT_POWER_MAX: Final = 22  # A double holds the powers of ten up to this one.
NANOSECONDS: Final = r"\.[0-9]{6}0*[1-9]"
# It matches each word for no value and each name of a double.
_NO_VALUE: Final = f"(?i:{'|'.join(map(re.escape, sorted(NULL_WORDS)))}|-?infinity)"
MAY_BE_NULL: Final = rf"{_NO_VALUE}[\pZ\pC]*"
# It matches each string whose form is not WORD.
MAY_BE_SPECIAL: Final = re.compile(rf"{SPELLED_NUMBER.pattern}|{DATE.pattern}.*|\s*{_NO_VALUE}\s*")


class Form(StrEnum):
    """The forms of a JSON value other than null. Their names are stored."""

    BOOLEAN = auto()
    INTEGER = auto()
    FRACTION = auto()  # A number with a point or an exponent, also 1.0.
    OBJECT = auto()
    LIST = auto()
    IRREGULAR = auto()  # It is nested too deeply, or has too many names, to get columns.
    # The forms of strings:
    NULL_WORD = auto()  # "n/a", ""
    NOT_FINITE = auto()  # "NaN", "Infinity"
    QUOTED_INTEGER = auto()  # "12"
    QUOTED_FRACTION = auto()  # "12.50"
    CODE = auto()  # A number that JSON would not write so: "007", "+49"
    DATE = auto()
    TIME = auto()
    FINE_TIME = auto()  # It needs nanoseconds.
    WORD = auto()  # Any other string.


NUMBERS: Final = frozenset({Form.INTEGER, Form.FRACTION})
QUOTED_NUMBERS: Final = frozenset({Form.QUOTED_INTEGER, Form.QUOTED_FRACTION})
SPELLING_NUMBERS: Final = NUMBERS | QUOTED_NUMBERS | {Form.CODE}
NO_VALUES: Final = frozenset({Form.NULL_WORD, Form.NOT_FINITE})
TIMES: Final = frozenset({Form.TIME, Form.FINE_TIME})
NESTED: Final = frozenset({Form.OBJECT, Form.LIST, Form.IRREGULAR})
STRINGS: Final = frozenset(Form) - NUMBERS - NESTED - {Form.BOOLEAN}


class Summary(msgspec.Struct, frozen=True, omit_defaults=True):
    """The values of one field, or of whole records. The digits include those of strings."""

    forms: frozenset[Form] = frozenset()
    whole_digits: int = 0
    scale: int = 0
    exceeds_long: bool = False
    exceeds_double: bool = False  # A double would change the digits of a number.
    fields: dict[str, Summary] = {}  # The fields of its objects.
    item: Summary | None = None  # The items of its lists.

    @classmethod
    def of(cls, values: Sequence[Any]) -> Summary:
        """Summarise values that `exact_json.loads` has returned."""
        return _bounded(_of_values(values, depth=0))

    @classmethod
    def of_type(cls, kind: Type) -> Summary:
        """Return the least summary that gives this type, for a field that was stored without."""
        if types.is_struct(kind):
            fields = {field.name: cls.of_type(field.type) for field in kind}
            return cls(frozenset({Form.OBJECT}), fields=fields)
        if types.is_list(kind):
            return cls(frozenset({Form.LIST}), item=cls.of_type(kind.value_type))
        if types.is_decimal(kind):
            form = Form.FRACTION if kind.scale else Form.INTEGER
            return cls(frozenset({form}), 0, kind.scale, exceeds_long=True, exceeds_double=True)
        if kind == UNKNOWN:
            return cls()
        if kind in (pa.string(), MIXED):
            return _of_form(Form.WORD)
        if types.is_integer(kind) or types.is_floating(kind):
            return _of_form(Form.INTEGER if types.is_integer(kind) else Form.FRACTION)
        return _of_form(Form.BOOLEAN if kind == pa.bool_() else Form.IRREGULAR)

    @classmethod
    def from_json(cls, stored: Any) -> Summary:
        """Read the result of `to_json`. Raises ValueError, also for a later version."""
        if not isinstance(stored, dict) or stored.get("version") != VERSION:
            raise ValueError("the summary of its types has an unknown version")
        return msgspec.convert(stored, cls)

    def to_json(self) -> dict[str, Any]:
        """Return the form in which a table or a query stores the summary."""
        return {"version": VERSION, **self._as_builtins()}

    def _as_builtins(self) -> dict[str, Any]:
        facts = msgspec.structs.asdict(self) | {
            "forms": sorted(map(str, self.forms)),
            "fields": {name: each._as_builtins() for name, each in self.fields.items()},
            "item": self.item and self.item._as_builtins(),
        }
        return {name: fact for name, fact in facts.items() if fact}

    def __or__(self, other: Summary) -> Summary:
        return _bounded(_merged(self, other, depth=0))

    def with_cells(self, cells: pa.Array) -> Summary:
        """Add cells that equal their JSON values, and have the type that this summary gives.

        It is much faster than `of`, and leads to the same types. It skips the fields that no value
        can change.
        """
        return self | _of_cells(cells, self, depth=0)

    def at(self, place: Place) -> Summary:
        """Return the summary of a field within this one. It is empty if there is no such field."""
        found = self
        for step in place:
            found = found.fields.get(step) or (found.item if step == ITEM else None) or NOTHING
        return found

    def with_at(self, place: Place, inner: Summary) -> Summary:
        """Return a summary in which a field has another one."""
        if not place:
            return inner
        part = self.at(place[:1]).with_at(place[1:], inner)
        if place[0] == ITEM and ITEM not in self.fields:
            return replace(self, forms=self.forms | {Form.LIST}, item=part)
        return replace(
            self, forms=self.forms | {Form.OBJECT}, fields=self.fields | {place[0]: part}
        )

    @property
    def stays_text(self) -> bool:
        """True if no further string can change the type, because one is a word, code or time."""
        return not self.forms.isdisjoint(STRINGS - QUOTED_NUMBERS - NO_VALUES)

    @property
    def is_mixed(self) -> bool:
        """True if the values have several of JSON's types, apart from words for no value."""
        forms = self.forms - NO_VALUES - {Form.IRREGULAR}
        return len(forms) > 1 and not forms <= NUMBERS and not forms <= STRINGS


NOTHING: Final = Summary()


def form_of_string(text: str) -> Form:
    if text in NOT_FINITE_NAMES:
        return Form.NOT_FINITE
    if is_null_word(text):
        return Form.NULL_WORD
    if SPELLED_NUMBER.fullmatch(text):
        if not JSON_NUMBER.fullmatch(text):
            return Form.CODE
        return Form.QUOTED_INTEGER if text.lstrip("-").isdecimal() else Form.QUOTED_FRACTION
    if DATE.fullmatch(text):
        return Form.DATE
    if TIME.fullmatch(text):
        return Form.FINE_TIME if re.search(NANOSECONDS, text) else Form.TIME
    return Form.WORD


def _of_form(form: Form) -> Summary:
    return Summary(frozenset({form}))


def _merged(first: Summary, second: Summary, *, depth: int) -> Summary:
    if second is NOTHING or first is NOTHING:
        return second if first is NOTHING else first
    forms = first.forms | second.forms
    names = first.fields | second.fields
    if depth and len(names) > NESTED_FIELDS_MAX:
        forms |= {Form.IRREGULAR}
    is_regular = Form.IRREGULAR not in forms
    fields = {
        name: _merged(
            first.fields.get(name, NOTHING), second.fields.get(name, NOTHING), depth=depth + 1
        )
        for name in (names if is_regular else ())
    }
    item = _merged(first.item or NOTHING, second.item or NOTHING, depth=depth + 1)
    return Summary(
        forms,
        max(first.whole_digits, second.whole_digits),
        max(first.scale, second.scale),
        first.exceeds_long or second.exceeds_long,
        first.exceeds_double or second.exceeds_double,
        fields,
        item if is_regular and item.forms else None,
    )


def _bounded(root: Summary) -> Summary:
    """Keep FIELDS_MAX fields. Further objects become irregular, and further columns are lost."""

    def size(summary: Summary) -> int:
        inner = sum(map(size, summary.fields.values())) + len(summary.fields)
        return inner + (size(summary.item) if summary.item else 0)

    if size(root) <= FIELDS_MAX:
        return root
    fields = dict(list(root.fields.items())[:FIELDS_MAX])
    room = FIELDS_MAX - len(fields)
    for name, field in fields.items():
        if size(field) > room:
            fields[name] = replace(
                field, forms=field.forms | {Form.IRREGULAR}, fields={}, item=None
            )
        room -= size(fields[name])
    return replace(root, fields=fields)


def _of_values(values: Sequence[Any], *, depth: int) -> Summary:
    found = NOTHING
    kinds = set(map(type, values))
    for kind in kinds - {type(None)}:
        alike: Any = values if len(kinds) == 1 else [each for each in values if type(each) is kind]
        if kind in (dict, list) and depth > DEPTH_MAX:
            part = Summary(frozenset({Form.OBJECT if kind is dict else Form.LIST, Form.IRREGULAR}))
        elif kind is dict:
            part = _of_objects(alike, depth)
        elif kind is list:
            item = _of_values(list(chain.from_iterable(alike)), depth=depth + 1)
            part = Summary(frozenset({Form.LIST}), item=item if item.forms else None)
        elif kind is int:
            part = _of_integers(alike)
        elif kind is Raw:
            part = _of_fractions({bytes(each).decode() for each in alike})
        else:
            part = _of_form(Form.BOOLEAN) if kind is bool else _of_strings(alike)
        found = _merged(found, part, depth=depth)
    return found


def _of_objects(objects: Sequence[dict[str, Any]], depth: int) -> Summary:
    values = _values_by_name(objects)
    names = list(filter(_is_valid_name, values))
    if depth and len(names) > NESTED_FIELDS_MAX:
        return Summary(frozenset({Form.OBJECT, Form.IRREGULAR}))
    fields = {name: _of_values(values[name], depth=depth + 1) for name in names[:FIELDS_MAX]}
    return Summary(frozenset({Form.OBJECT}), fields=fields)


def _values_by_name(objects: Sequence[dict[str, Any]]) -> Mapping[str, Sequence[Any]]:
    names = tuple(objects[0])
    if all(map(names.__eq__, map(tuple, objects))):  # The usual case needs no loop in Python.
        return dict(zip(names, zip(*map(dict.values, objects), strict=True), strict=True))
    # Asking each object for each name would take long if most objects have few of the names.
    values = defaultdict(list)
    for name, value in chain.from_iterable(map(dict.items, objects)):
        values[name].append(value)
    return values


def _is_valid_name(name: str) -> bool:
    """False for a name with a lone surrogate, or with a NUL, where Arrow's C API would cut it."""
    return "\0" not in name and (
        name.isascii() or not any("\ud800" <= character <= "\udfff" for character in name)
    )


def _of_integers(numbers: Sequence[int]) -> Summary:
    least = min(numbers)
    most = max(numbers)
    largest = max(-least, most)
    return Summary(
        frozenset({Form.INTEGER}),
        min(Decimal(largest).adjusted() + 1, TOO_MANY_DIGITS) if largest else 0,
        exceeds_long=least not in INT64 or most not in INT64,
        exceeds_double=largest > DOUBLE_WHOLE_MAX and not all(map(is_double, numbers)),
    )


def _of_fractions(texts: set[str]) -> Summary:
    forms = {Form.FRACTION, Form.NOT_FINITE} if texts & NOT_FINITE_NAMES else {Form.FRACTION}
    return _of_numbers(forms, texts - NOT_FINITE_NAMES, counts_zeros=False)


def _of_strings(texts: Iterable[str]) -> Summary:
    distinct = set(texts)
    # Most strings are words. One pattern finds those in a fifth of the time of `form_of_string`.
    special = list(filter(MAY_BE_SPECIAL.fullmatch, distinct))
    by_form = defaultdict(list)
    for text in special:
        by_form[form_of_string(text)].append(text)
    numbers = [text for form in (*QUOTED_NUMBERS, Form.CODE) for text in by_form.get(form, ())]
    forms = {*by_form, Form.WORD} if len(special) < len(distinct) else by_form
    return _of_numbers(forms, numbers, counts_zeros=True)


def _of_numbers(forms: Iterable[Form], numbers: Iterable[str], *, counts_zeros: bool) -> Summary:
    """`counts_zeros` means that the zeros at the end of a fraction add to its scale."""
    whole_digits = scale = 0
    exceeds_long = exceeds_double = False
    for text in numbers:
        whole, _, fraction = text.partition(".")
        if len(text) <= SAFE_DIGITS and (whole.lstrip("-") + fraction).isdecimal():
            whole_digits = max(whole_digits, len(whole.lstrip("-0")))
            scale = max(scale, len(fraction if counts_zeros else fraction.rstrip("0")))
            continue
        try:
            exact = decimal_of(text, "decimal")
        except Mismatch:
            whole_digits = TOO_MANY_DIGITS
            exceeds_long = exceeds_double = True
            continue
        _, digits, exponent = exact.as_tuple()
        zeros = 0 if counts_zeros else len(digits) - len(bytes(digits).rstrip(b"\0"))
        if exact or counts_zeros:
            scale = max(scale, -int(exponent) - zeros)
        if exact:
            whole_digits = max(whole_digits, exact.adjusted() + 1)
        is_integer = text.strip().lstrip("+-").isdecimal()
        exceeds_long |= is_integer and int(exact) not in INT64
        exceeds_double |= not is_double(int(exact) if is_integer else Raw(text.strip().encode()))
    return Summary(
        frozenset(forms),
        min(whole_digits, TOO_MANY_DIGITS),
        min(scale, TOO_MANY_DIGITS),
        exceeds_long,
        exceeds_double,
    )


def is_double(number: int | Raw) -> bool:
    try:
        exact_double(number)
    except Mismatch:
        return False
    return True


# --- cells: Arrow picks a few values that have the same summary as all ---


def _of_cells(cells: pa.Array, known: Summary, *, depth: int) -> Summary:
    kind = cells.type
    if cells.null_count == len(cells):
        return NOTHING
    if types.is_struct(kind):
        fields = {
            name: _of_cells(part, known.fields.get(name, NOTHING), depth=depth + 1)
            for name, part in zip(kind.names, cells.flatten(), strict=True)
        }
        return Summary(frozenset({Form.OBJECT}), fields=fields)
    if types.is_list(kind):
        item = _of_cells(cells.flatten(), known.item or NOTHING, depth=depth + 1)
        return Summary(frozenset({Form.LIST}), item=item if item.forms else None)
    if kind == pa.bool_():
        return _of_form(Form.BOOLEAN)
    if kind == pa.int64():
        found = _of_integers(list(pc.min_max(cells).as_py().values()))
        return _of_integers(cells.drop_null().to_pylist()) if _may_exceed_double(found) else found
    if kind == pa.float64():
        is_finite = pc.is_finite(cells)
        texts = _longer_doubles(cells.filter(is_finite), known).unique().cast(pa.string())
        has_exponent = pc.match_substring(texts, "e")
        picked = {*texts.filter(has_exponent).to_pylist()}
        picked.update(_longest(texts.filter(pc.invert(has_exponent))))
        found = _of_fractions(picked | ({"NaN"} if is_finite.false_count else set()))
        return replace(found, exceeds_long=False, exceeds_double=False)
    if types.is_decimal(kind):
        numbers = cells.drop_null().to_pylist()
        if kind.scale:
            return _of_fractions({*map(str, numbers)})
        return _of_integers(list(map(int, numbers)))
    if kind == pa.string() and not known.stays_text:
        return reduce(or_, _of_string_cells(_other_strings(cells.drop_null(), known)))
    if kind == JSON and known.forms <= {Form.OBJECT}:  # No field of its objects has had a value.
        texts = cells.storage.drop_null().unique().to_pylist()
        return _of_values(list(map(parsed, texts)), depth=depth)
    return NOTHING


def _may_exceed_double(extremes: Summary) -> bool:
    """A double may hold the largest of some long integers, and still not all of them."""
    return extremes.whole_digits > SAFE_DIGITS and not extremes.exceeds_double


def _longer_doubles(cells: pa.Array, known: Summary) -> pa.Array:
    """Return the doubles that may have more digits than the known ones. Spelling them is slow."""
    sizes = np.abs(cells.to_numpy())
    factor = 10.0 ** min(known.scale, EXACT_POWER_MAX)
    with np.errstate(over="ignore"):
        is_round = np.rint(sizes * factor) / factor == sizes
    has_scale = is_round | (sizes >= 10.0 ** (DOUBLE_DIGITS_MAX - 1 - known.scale))
    return cells.filter(~has_scale | (sizes >= 10.0**known.whole_digits))


def _other_strings(texts: pa.Array, known: Summary) -> pa.Array:
    """Leave out the numbers in quotes that add nothing. Among ids or prices, few texts remain."""
    whole = f"(?:0|[1-9][0-9]{{0,{known.whole_digits - 1}}})" if known.whole_digits else "0"
    patterns = []
    if Form.QUOTED_INTEGER in known.forms:
        may_exceed_long = known.whole_digits >= LONG_DIGITS_MAX and not known.exceeds_long
        patterns.append(SURE_LONG if may_exceed_long else whole)
    if Form.QUOTED_FRACTION in known.forms and known.scale:
        patterns.append(rf"{whole}\.[0-9]{{1,{known.scale}}}")
    if not patterns:
        return texts
    is_known = pc.match_substring_regex(texts, f"^-?(?:{'|'.join(patterns)})$")
    if not known.exceeds_double:
        is_known = pc.and_(is_known, pc.less_equal(pc.binary_length(texts), SAFE_DIGITS))
    return texts.filter(pc.invert(is_known))


def _of_string_cells(texts: pa.Array) -> Iterator[Summary]:
    def take(pattern: str) -> pa.Array:
        """Remove the texts that match, and return them."""
        nonlocal texts
        is_match = pc.match_substring_regex(texts, f"^(?:{pattern})$")
        taken = texts.filter(is_match)
        texts = texts.filter(pc.invert(is_match)) if len(taken) else texts
        return taken

    if len(times := take(TIME.pattern)):
        is_fine = pc.match_substring_regex(times, NANOSECONDS)
        yield _of_strings(times[pc.index(is_fine, each).as_py()].as_py() for each in (True, False))
    special = take(rf"{DATE.pattern}|{SPELLED_NUMBER.pattern}|[\pZ\pC]*{MAY_BE_NULL}")
    yield _of_form(Form.WORD) if len(texts) else NOTHING
    if not len(special):
        return
    texts = special.unique()
    yield _of_strings(take(DATE.pattern)[:1].to_pylist())
    for pattern in (r"-?(?:0|[1-9][0-9]{0,17})", r"0[0-9]{1,14}|\+[0-9]{1,15}"):
        if len(alike := take(pattern)):
            found = _of_strings(_longest(alike))
            yield _of_strings(alike.to_pylist()) if _may_exceed_double(found) else found
    yield _of_strings(_longest(take(r"-?(?:0|[1-9][0-9]{0,7})\.[0-9]{1,6}")))
    yield _of_strings(texts.to_pylist())


def _longest(numbers: pa.Array) -> Iterator[str]:
    """Yield those with the most digits before the point, and after it. None has an exponent."""
    if not len(numbers):
        return
    digits = pc.ascii_ltrim(numbers, "+-0")
    length = pc.binary_length(digits).to_numpy()
    point = pc.find_substring(digits, ".").to_numpy()
    whole = point + (point < 0) * (length + 1)
    for counts in whole, length - whole:
        yield numbers[int(counts.argmax())].as_py()
