"""Infers column types from samples of JSON.

The type holds every value of the sample. Numbers or booleans with a few other values are JSON, and
SQL computes with their usual type. Text with a few other values stays text, without quotes.
Words such as `n/a` do not count as other values among numbers, because they are null there.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from decimal import Decimal
from itertools import chain
from typing import Any, Final

import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.formats.values import NOT_FINITE_NAMES, decimal_of, is_null_word
from raftlog.clients.records.schemas.declared_types import ITEM, Place

from .simple_values import DATE, DOUBLE_WHOLE_MAX, INT64, PLAIN_NUMBER, TIME, exact_double
from .types import (
    DECIMAL_DIGITS_MAX,
    DEPTH_MAX,
    FIELDS_MAX,
    JSON,
    MIXED,
    NESTED_FIELDS_MAX,
    UNKNOWN,
    Type,
    fields_of,
    is_number,
)

# Only this many strings of each batch are checked for being numbers.
VOTERS_MAX: Final = 100
LEADING_ZERO: Final = re.compile("0[0-9]")


class Guess:
    """A summary of the values at one place in the records.

    Its size does not depend on their number.
    """

    def __init__(self, outer: Guess | None = None) -> None:
        self._root: Guess = self if outer is None else outer._root
        self._depth: int = 0 if outer is None else outer._depth + 1
        self._field_count = 0  # Only the root counts, for all objects in it.
        self._forms: Counter[type] = Counter()  # The number of values of each Python type.
        self._votes: Counter[Any] = self._forms  # The counts that decide the majority.
        self._kept_forms: set[Any] = set()  # A shape that later values do not change.
        self._fields: dict[str, Guess] = {}
        self._item: Guess | None = None
        # True if the values are nested too deeply or have too many names to get columns.
        self._is_irregular = self._depth > DEPTH_MAX
        self._is_int64 = self._is_double = self._is_time = self._is_date = True
        self._has_nanoseconds = False
        self._has_not_finite = False  # A string is a name such as "NaN".
        self._has_null_words = False  # A string is a word such as "n/a".
        self._has_text = False  # A string is neither. Then those two are no longer updated.
        self._whole_digits = self._scale = 0
        self._number_votes = 0  # The strings that are numbers, minus the other strings.
        self._voter_lengths: set[int] = set()
        self._has_leading_zero = False
        self._text_scale = 0  # The longest fraction of the numbers in strings.
        self._may_be_other = False  # Some of them look like versions or telephone numbers.

    def add(self, values: Sequence[Any]) -> None:
        """Add values that `exact_json.loads` has returned."""
        forms = set(map(type, values))
        self._forms.update(
            dict.fromkeys(forms, len(values)) if len(forms) == 1 else map(type, values)
        )
        del self._forms[type(None)]
        if self._is_irregular:
            return
        for form in forms:
            alike: Any = (
                values if len(forms) == 1 else [value for value in values if type(value) is form]
            )
            if form is dict:
                self._add_objects(alike)
            elif form is list:
                self._item = self._item or Guess(self)
                self._item.add(list(chain.from_iterable(alike)))
            elif form is str:
                self._add_strings(alike)
            elif form is int:
                least = min(alike)
                most = max(alike)
                self._is_int64 &= least in INT64 and most in INT64
                # A double holds all small integers, so only their extremes need a check.
                self._add_numbers(alike if max(-least, most) > DOUBLE_WHOLE_MAX else (least, most))
            elif form is Raw:
                self._add_numbers([Raw(text) for text in set(map(bytes, alike))])

    def end_vote(self) -> None:
        """Let later values widen the types, but not change which type most values have."""
        self._votes = self._forms.copy() or self._forms
        for inner in filter(None, (*self._fields.values(), self._item)):
            inner.end_vote()

    def keep_shapes(self, is_needed: Callable[[Place], bool], place: Place = ()) -> None:
        """Let no later value turn the objects and lists at the needed places into JSON."""
        if self._is_irregular or self._forms.keys() not in ({dict}, {list}):
            return
        if is_needed(place):
            self._kept_forms = set(self._forms)
        for step, inner in ({ITEM: self._item} if self._item else self._fields).items():
            inner.keep_shapes(is_needed, (*place, step))

    def _add_strings(self, texts: Sequence[str]) -> None:
        for text in () if self._has_text else texts:
            if text in NOT_FINITE_NAMES:
                self._has_not_finite = True
            elif is_null_word(text):
                self._has_null_words = True
            else:
                self._has_text = True
                break
        voters = [text for text in texts[:VOTERS_MAX] if not is_null_word(text)]
        self._voter_lengths.update(map(len, voters))
        if self._votes is self._forms:
            self._number_votes += sum(1 if PLAIN_NUMBER.fullmatch(text) else -1 for text in voters)
        self._add_spellings(set(texts if self._number_votes > 0 else voters))
        self._is_date = self._is_date and all(map(DATE.fullmatch, texts))
        if not self._is_time or not TIME.fullmatch(texts[0]):
            self._is_time = False
            return
        times = list(map(TIME.fullmatch, texts))
        self._is_time = all(times)
        # A fraction needs nanoseconds if it has a digit other than 0 after the sixth.
        self._has_nanoseconds |= any(
            time and (time["fraction"] or "")[6:].strip("0") for time in times
        )

    def _add_spellings(self, texts: set[str]) -> None:
        """Note what tells quantities from codes, versions and telephone numbers."""
        self._has_leading_zero |= any(map(LEADING_ZERO.match, texts))
        fractions = defaultdict(set)
        for text in filter(PLAIN_NUMBER.fullmatch, texts):
            whole, _, fraction = text.partition(".")
            self._may_be_other |= text[0] == "+" or "e" in text.lower()
            if fraction:
                fractions[whole].add(fraction)
                self._text_scale = max(self._text_scale, len(fraction))
        # As a version, 1.10 is above 1.9. Whole numbers beside them suggest quantities.
        for alike in () if any(map(str.isdecimal, texts)) else fractions.values():
            shortest = min(map(len, alike))
            self._may_be_other |= any(len(each) > shortest and each[-1] == "0" for each in alike)

    def _add_objects(self, objects: Sequence[dict[str, Any]]) -> None:
        # Asking each object for each name would take long if most objects have few of the names.
        values = defaultdict(list)
        for name, value in chain.from_iterable(map(dict.items, objects)):
            values[name].append(value)
        names = list(filter(_is_valid_name, values))
        new = [name for name in names if name not in self._fields]
        room = FIELDS_MAX - self._root._field_count
        if self._depth and (len(new) > room or len(new) + len(self._fields) > NESTED_FIELDS_MAX):
            self._is_irregular = True
            return
        self._fields |= {name: Guess(self) for name in new[:room]}
        self._root._field_count += len(new[:room])
        for name in filter(self._fields.__contains__, names):
            self._fields[name].add(values[name])

    def _add_numbers(self, numbers: Sequence[Any]) -> None:
        for number in numbers:
            try:
                exact_double(number)
            except Mismatch:
                self._is_double = False
            try:
                exact = Decimal(number) if type(number) is int else decimal_of(number, "decimal")
                scale = -int(exact.as_tuple().exponent)
                self._whole_digits = max(self._whole_digits, exact.adjusted() + 1)
                self._scale = max(self._scale, scale)
            except Mismatch:  # No decimal holds NaN.
                self._scale = DECIMAL_DIGITS_MAX + 1

    def type(self, declared: Type = UNKNOWN) -> Type:
        """Return the type for these values.

        A `declared` type stays, except that it gains fields and digits that the values have.
        """
        is_open = declared == UNKNOWN and (bool(self._kept_forms) or not self._is_irregular)
        forms = self._kept_forms or self._forms.keys()
        if types.is_struct(declared) or (is_open and forms == {dict}):
            if self._is_irregular and not declared.num_fields:
                return JSON
            known = {} if is_open else fields_of(declared)
            inferred = {
                name: guess.type(known.get(name, UNKNOWN)) for name, guess in self._fields.items()
            }
            return pa.struct(known | inferred)
        if self._item is not None and (types.is_list(declared) or (is_open and forms == {list})):
            return pa.list_(self._item.type(UNKNOWN if is_open else declared.value_type))
        if declared in (pa.int64(), pa.float64()):
            return self._number_type(is_whole=declared == pa.int64())
        if types.is_timestamp(declared):
            if not self._is_time:
                return pa.string()
            return pa.timestamp("ns", "UTC") if self._has_nanoseconds else declared
        if types.is_date(declared) and not self._is_date:
            return pa.string()
        if declared != UNKNOWN or not forms:
            return declared
        return JSON if self.usual_type(()) != UNKNOWN else self._type_of_most()

    def usual_type(self, place: Place) -> Type:
        """Return the number type or boolean that holds most values of a field, but not all.

        Return UNKNOWN for any other field.
        """
        guess = self._at(place)
        kind = guess._type_of_most()
        if not is_number(kind) and kind != pa.bool_():
            return UNKNOWN
        if kind == pa.float64():
            others = guess._forms.keys() - {int, Raw, str}
            holds_all = guess._is_double and not guess._has_text and not others
        else:
            is_short = guess._whole_digits <= DECIMAL_DIGITS_MAX
            holds_all = is_short and (guess.has_gaps(()) or not guess.has_several_types(()))
        return UNKNOWN if holds_all else kind

    def has_gaps(self, place: Place) -> bool:
        """True if a field has words such as `n/a`, and otherwise only numbers, if anything."""
        guess = self._at(place)
        has_others = guess._has_text or not guess._forms.keys() <= {str, int, Raw}
        return guess._has_null_words and not has_others

    def has_several_types(self, place: Place) -> bool:
        """True if a field has values of more than one of JSON's types."""
        return len({int if form is Raw else form for form in self._at(place)._forms}) > 1

    def has_numbers_in_strings(self, place: Place) -> bool:
        """True if most strings of a field are numbers, and not codes such as `01234`."""
        guess = self._at(place)
        are_codes = guess._has_leading_zero and len(guess._voter_lengths) == 1
        return guess._number_votes > 0 and not are_codes

    def text_scale(self, place: Place) -> int | None:
        """Return the scale for the numbers in a field's strings, or None if they may be codes."""
        guess = self._at(place)
        if guess._has_leading_zero or guess._may_be_other:
            return None
        return max(guess._text_scale, guess._scale)

    def surplus_of_numbers(self, place: Place) -> int:
        """Return how many more values of a field are numbers than anything else."""
        forms = self._at(place)._forms
        return 2 * (forms[int] + forms[Raw]) - forms.total()

    def type_of_numbers(self, place: Place) -> Type:
        """Return the type for the numbers of a field, or UNKNOWN if it has none."""
        guess = self._at(place)
        if guess._forms[int] or guess._forms[Raw]:
            return guess._number_type(is_whole=not guess._forms[Raw])
        return UNKNOWN

    def _at(self, place: Place) -> Guess:
        if not place:
            return self
        inner = self._item if place[0] == ITEM else self._fields.get(place[0])
        return Guess() if inner is None else inner._at(place[1:])

    def _type_of_most(self) -> Type:
        """Return the type for the JSON type that most values have."""
        forms = self._forms
        votes = self._votes
        numbers = votes[int] + votes[Raw]
        if self.has_gaps(()) and self.has_several_types(()):
            return pa.float64() if self._has_not_finite else self.type_of_numbers(())
        if numbers and forms[str] and not self._has_text and forms.keys() <= {str, int, Raw}:
            return pa.float64()
        structures = votes[dict] + votes[list]
        most = max(votes[str], numbers, votes[bool], structures)
        if structures == most:
            return JSON
        if votes[str] == most:
            return pa.string() if len(forms) == 1 else MIXED
        if self._is_irregular:
            return JSON
        return self._number_type(is_whole=not forms[Raw]) if numbers == most else pa.bool_()

    def _number_type(self, *, is_whole: bool) -> Type:
        if is_whole and self._is_int64:
            return pa.int64()
        if not is_whole and self._is_double:
            return pa.float64()
        if self._whole_digits + self._scale <= DECIMAL_DIGITS_MAX:
            return pa.decimal128(DECIMAL_DIGITS_MAX, self._scale)
        return pa.decimal128(DECIMAL_DIGITS_MAX, 0) if is_whole else pa.float64()


def _is_valid_name(name: str) -> bool:
    """False for a name with a lone surrogate, or with a NUL, where Arrow's C API would cut it."""
    return "\0" not in name and (
        name.isascii() or not any("\ud800" <= character <= "\udfff" for character in name)
    )
