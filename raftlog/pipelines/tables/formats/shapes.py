"""Converts values from the codec's JSON to the Python values that Arrow takes for a column.

The column may have a wider type than the value.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.formats.values import is_null_word, string_of
from raftlog.clients.records.schemas.declared_types import ITEM

from .casts import cast_for, days_of
from .places import Places, within
from .respelling import respeller
from .simple_values import Convert, as_json, as_text, lenient_parser, refuse
from .types import (
    DECIMAL_DIGITS_MAX,
    JSON,
    MIXED,
    NESTED_FIELDS_MAX,
    UNKNOWN,
    Type,
    fields_of,
    is_number,
    item_width_max,
    stored,
    struct_of,
    width_of,
)

type Problems = dict[int, Mismatch]  # Why rows do not fit, by their index.

NO_COLUMN: Final = "there is no column for it"
# The limit for one field of one record. An empty object in a list takes a cell for each field of
# its type.
ITEM_CELLS_MAX: Final = 2**21
SINGLE: Final = struct.Struct("<f")


class UnfitValue(Mismatch):
    """A mismatch that also carries the innermost value that caused it."""

    def __init__(self, problem: Mismatch, step: str | int, value: Any) -> None:
        super().__init__(problem.reason, step, *problem.path)
        self.value: Any = problem.value if isinstance(problem, UnfitValue) else value


class NullWord(UnfitValue):
    """Like RESPELLED, for the first time that a word such as `n/a` is null in a field."""


# In place of a problem: the row fits, but a cell has another form than its value.
RESPELLED: Final = Mismatch("it has another form")


class Skips(NamedTuple):
    """Which fields without a column are left out. Otherwise their record does not fit."""

    outer: bool = False  # The fields of a record itself.
    inner: bool = False  # The fields of its objects.


NO_SKIPS: Final = Skips()


def is_respelled(problem: Mismatch) -> bool:
    return problem is RESPELLED or isinstance(problem, NullWord)


def same(value: Any) -> Any:
    return value


class Shape(NamedTuple):
    """A type of one schema, with the functions that convert its values.

    `parse` turns the codec's JSON into a value for Arrow. For a struct, list or map, it returns the
    dict or list, whose items are not converted yet.
    """

    type: Type
    parse: Convert = same
    # The fields of a struct, the item of a list, or the key and the item of a map.
    inner: tuple[Shape, ...] = ()
    # The functions that replace `parse` for columns of other simple types.
    others: Mapping[Type, Convert] = {}
    # Only for a union: returns the index of the branch in `inner`, and the branch's value.
    choose: Callable[[Any], tuple[int, Any]] | None = None
    # Only for a Connect decimal: returns the Decimal that the struct or the bytes stand for.
    decimal: Convert | None = None


def struct_shape(fields: Mapping[str, Shape], parse: Convert = same) -> Shape:
    return Shape(
        pa.struct({name: shape.type for name, shape in fields.items()}),
        parse,
        tuple(fields.values()),
    )


def list_shape(item: Shape, parse: Convert = same) -> Shape:
    return Shape(pa.list_(item.type), parse, (item,))


def map_shape(key: Shape, item: Shape, parse: Convert = same) -> Shape:
    return Shape(pa.map_(key.type, item.type), parse, (key, item))


def double_of(value: Any) -> float:
    """Parse a number from the codec's JSON, or a name such as "NaN"."""
    return float(value if isinstance(value, str) else bytes(value))


def single_of(value: Any) -> float:
    found: float = SINGLE.unpack(SINGLE.pack(double_of(value)))[0]
    return found


def converter(source: Shape, target: Type, declared: Places, skips: Skips = NO_SKIPS) -> Convert:
    """Return the function that converts values of one type for a column of another type.

    The function raises Mismatch for a value that the conversion would change. At the `declared`
    places, it also accepts other forms, such as a number in a string.
    """
    if target == JSON:
        return as_json
    if target == UNKNOWN:
        return _no_column
    if source.choose is not None:
        return _branch_converter(source, target, declared, skips)
    if target == MIXED:
        return as_text
    if source.decimal is not None and is_number(target):
        return _decimal_converter(source.decimal, target)
    parse = source.parse
    if types.is_struct(source.type) and types.is_struct(target):
        fields = _field_converters(source, target, declared, skips)
        unknown: Convert = _no_room if target.num_fields == NESTED_FIELDS_MAX else _no_column
        if skips.inner:
            unknown = _skipped
        return lambda value: {
            name: _inside(name, fields.get(name, unknown), each)
            for name, each in parse(value).items()
        }
    if types.is_list(source.type) and types.is_list(target):
        (item_shape,) = source.inner
        item = converter(item_shape, target.value_type, within(declared, ITEM), skips)
        return lambda value: [_inside(index, item, each) for index, each in enumerate(parse(value))]
    if types.is_map(source.type) and types.is_map(target):
        key_shape, item_shape = source.inner
        key = converter(key_shape, target.key_type, declared)
        item = converter(item_shape, target.item_type, within(declared, ITEM), skips)
        return lambda value: [
            (key(name), _inside(name, item, each)) for name, each in parse(value).items()
        ]
    if types.is_list(target):  # A later version has made the field repeated.
        item = converter(source, target.value_type, within(declared, ITEM), skips)
        return lambda value: [item(value)]
    # The empty place means that this field itself is declared.
    if () in declared:
        return _declared_converter(source, target)
    return _simple_converter(source, target)


def _declared_converter(source: Shape, target: Type) -> Convert:
    """Return the converter for a declared type.

    It accepts more forms, but checks them, because the user may be wrong about a unit or an
    encoding.
    """
    parse = source.parse
    lenient = lenient_parser(target)
    if types.is_integer(source.type) and types.is_timestamp(target):
        return lambda value: lenient(parse(value))
    if types.is_integer(source.type) and types.is_date(target):
        return lambda value: days_of(parse(value))
    if source.type == pa.binary() and target != pa.binary():
        # The codec encodes bytes as text, so decode them before their content is parsed.
        return lambda value: lenient(string_of(parse(value)))
    return partial(_either, _simple_converter(source, target), lenient)


def _simple_converter(source: Shape, target: Type) -> Convert:
    if source.type == target:
        return source.parse
    if target in source.others:
        return source.others[target]
    if target == pa.string() and (types.is_temporal(source.type) or types.is_decimal(source.type)):
        return as_text  # JSON has them as text, so earlier records may have made such a column.
    if target == pa.binary() and types.is_temporal(source.type):
        return as_text  # A further version has turned that column of text into bytes.
    parse = source.parse
    cast = cast_for(source.type, target)
    return partial(refuse, target) if cast is None else lambda value: cast(parse(value))


def _decimal_converter(decimal: Convert, target: Type) -> Convert:
    cast = cast_for(pa.decimal128(DECIMAL_DIGITS_MAX), target)
    assert cast is not None
    return lambda value: cast(decimal(value))


def _either(first: Convert, second: Convert, value: Any) -> Any:
    try:
        return first(value)
    except Mismatch:
        return second(value)


def _branch_converter(union: Shape, target: Type, declared: Places, skips: Skips) -> Convert:
    choose = union.choose
    assert choose is not None
    branches = [converter(branch, target, declared, skips) for branch in union.inner]

    def convert(value: Any) -> Any:
        index, inner = choose(value)
        return branches[index](inner)

    return convert


def _field_converters(
    source: Shape, target: Type, declared: Places, skips: Skips
) -> dict[str, Convert]:
    wanted = fields_of(target)
    shapes = zip(source.type.names, source.inner, strict=True)
    return {
        name: converter(shape, wanted[name], within(declared, name), skips)
        for name, shape in shapes
        if name in wanted
    }


def _inside(place: str | int, convert: Convert, value: Any) -> Any:
    """Convert a nested value, and add its name or index to the path of a mismatch."""
    try:
        return None if value is None else convert(value)
    except Mismatch as problem:
        raise UnfitValue(problem, place, value) from None


def _skipped(value: Any) -> None:
    return None


def _no_column(value: Any) -> None:
    raise Mismatch(NO_COLUMN)


def _no_room(value: Any) -> None:
    raise Mismatch(
        f"{NO_COLUMN}; the object seems to be a map, "
        f"because it has more than {NESTED_FIELDS_MAX} names"
    )


def _cell_counter(kind: Type) -> Callable[[Any], int] | None:
    """Return a function that counts the cells in the lists and maps of a converted value.

    Return None if no item of this type takes more than one cell.
    """
    if item_width_max(kind) <= 1:
        return None
    if types.is_struct(kind):
        fields = {field.name: count for field in kind if (count := _cell_counter(field.type))}
        return lambda value: sum(
            count(value[name]) for name, count in fields.items() if value.get(name)
        )
    is_map = types.is_map(kind)
    item = kind.item_type if is_map else kind.value_type
    width = width_of(item)
    inner = _cell_counter(item)
    if inner is None:
        return lambda items: len(items) * width
    return lambda items: (
        len(items) * width
        + sum(map(inner, filter(None, dict(items).values() if is_map else items)))
    )


class Columns:
    """Converts the fields of records with one schema to the columns of a table.

    A field that does not fit is null, and its row has a problem.
    """

    def __init__(
        self,
        source: Shape,
        target: Type,
        declared: Places = frozenset(),
        skips: Skips = NO_SKIPS,
        *,
        is_json: bool = False,
    ) -> None:
        """`is_json` means that no schema has fixed the forms of the values."""
        fixed = declared if is_json else frozenset({()})
        self._respellers = {
            field.name: respeller(field.type, within(fixed, field.name)) for field in target
        }
        self._converters = _field_converters(source, target, declared, skips)
        self._skips = skips
        self._counters = {field.name: _cell_counter(field.type) for field in target}
        self._type = stored(target)

    def of(self, rows: Sequence[Mapping[str, Any]]) -> tuple[pa.StructArray, Problems]:
        """Return the converted rows, and the first problem of each row that does not fit."""
        problems: Problems = {}
        known = self._converters.keys()
        for index, row in enumerate(() if self._skips.outer else rows):
            if row.keys() <= known:
                continue
            for name, value in row.items():
                if name not in known and value is not None:
                    problems[index] = UnfitValue(Mismatch(NO_COLUMN), name, value)
                    break
        columns = [
            self.column(field, [row.get(field.name) for row in rows], problems)
            for field in self._type
        ]
        return struct_of(columns, self._type, len(rows)), problems

    def column(self, field: pa.Field, values: Sequence[Any], problems: Problems) -> pa.Array:
        """Return one column, and add to the problems."""
        convert: Convert = self._converters.get(field.name, _no_column)
        count_cells = self._counters[field.name]
        if count_cells is None:
            with suppress(Mismatch):  # Usually all values fit, and then this loop is faster.
                cells = [None if value is None else convert(value) for value in values]
                return pa.array(cells, field.type)

        found: list[Any] = [None] * len(values)
        respell = self._respellers[field.name]
        words: set[str] = set()
        for index, value in enumerate(values):
            if value is None:
                continue
            try:
                try:
                    converted = convert(value)
                except Mismatch as problem:
                    other = respell(value)
                    converted = None if other is None else convert(other)
                    word = getattr(problem, "value", value)
                    if index not in problems and is_null_word(word) and word not in words:
                        words.add(word)
                        problems[index] = NullWord(problem, field.name, value)
                    problems.setdefault(index, RESPELLED)
                if count_cells is not None and count_cells(converted) > ITEM_CELLS_MAX:
                    raise Mismatch(
                        f"its items times their fields are more than {ITEM_CELLS_MAX:,} cells"
                    )
                found[index] = converted
            except Mismatch as problem:
                if is_respelled(problems.get(index, RESPELLED)):
                    problems[index] = UnfitValue(problem, field.name, value)
        return pa.array(found, field.type)
