"""Encodes JSON values, or the cells of a CSV, as Avro."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from raftlog.clients.registry.formats.avro_types import AvroType

from .avro_logical import RANGES, Date, TimeOfDay, Timestamp
from .avro_reader import DOUBLE, FLOAT
from .avro_unions import Types, Union
from .problems import DEPTH_MAX, Budget, Mismatch, is_not, quoted, too_deep
from .time_digits import check_timestamp
from .values import (
    Cell,
    boolean_of,
    float_of,
    integer_of,
    parsed,
    structure_of,
    utf_8_of,
    varint,
    zigzag,
)

# These logical types are read and written as numbers.
IN_NANOSECONDS: Final = ("timestamp-nanos", "local-timestamp-nanos")
TIMES: Final = (Timestamp, Date, TimeOfDay)
ATTEMPT_COST: Final = 8  # The cost of trying a branch that does not fit.


class Writer:
    """Writes one record. Its methods raise Mismatch and BeyondLimit."""

    def __init__(self, types: Types, size_bytes: int, *, is_exact: bool = False) -> None:
        self._is_exact = is_exact
        self._types = types
        self._budget = Budget(size_bytes)
        self._out = bytearray()
        # True while a default is written. Defaults are in the stored form: bytes for a decimal, and
        # any number for a time.
        self._is_default = False
        # The chosen branch or the error, by the ids of a union and a value. Each entry also holds
        # the value, so that its id is not reused.
        self._tried: dict[tuple[int, int], tuple[object, tuple[int, Any] | Mismatch]] = {}

    def whole(self, avro: AvroType, value: Any) -> bytes:
        self._value(avro, value, 1)
        return bytes(self._out)

    def _value(self, avro: AvroType, value: Any, depth: int) -> None:
        kind = avro.kind
        if kind == "string":
            self._sized(utf_8_of(value))
        elif kind == "union":
            self._union(self._types.unions[avro], avro, value, depth)
        elif kind == "record":
            self._record(avro, value, depth)
        elif kind == "array" or kind == "map":
            self._items(avro, value, depth)
        elif kind == "long" or kind == "int":
            logical = None if self._is_default else self._types.logical[avro]
            number = (
                logical.stored(value, is_exact=self._is_exact)
                if isinstance(logical, TIMES)
                else integer_of(value, RANGES[kind], kind)
            )
            if type(value) is Cell:
                logical_name = avro.properties.get("logicalType")
                if logical_name in IN_NANOSECONDS:
                    check_timestamp(value, number, str(logical_name))
            self._number(number)
        elif kind == "double" or kind == "float":
            self._out += (DOUBLE if kind == "double" else FLOAT).pack(
                float_of(value, kind, may_round=self._is_default, is_exact=self._is_exact)
            )
        elif kind == "boolean":
            self._out.append(boolean_of(value, kind))
        elif kind == "enum":
            index = self._types.symbols[avro].get(value) if isinstance(value, str) else None
            if index is None:
                symbols = ", ".join(avro.symbols[:8]) + (", …" if len(avro.symbols) > 8 else "")
                raise Mismatch(f"{quoted(value)} is not of type {avro.name}, which has {symbols}")
            self._number(index)
        elif kind == "null":
            if value is not None and not (
                type(value) is Cell and (value.is_null or value.may_be_null)
            ):
                raise is_not(value, kind)
        else:
            self._bytes(avro, value)

    def _bytes(self, avro: AvroType, value: Any) -> None:
        logical = None if self._is_default else self._types.logical[avro]
        if logical is not None:
            data = logical.stored(value)
        elif type(value) is Cell and (from_hex := value.from_hex) is not None:
            data = from_hex
        elif isinstance(value, str) and (value.isascii() or max(value) <= "\xff"):
            data = value.encode("latin-1")
        else:
            raise is_not(
                value,
                f"{avro.name or avro.kind}, which has one character of ISO 8859-1 for each byte",
            )
        if avro.kind == "bytes":
            self._number(len(data))
        elif len(data) != avro.size:
            raise is_not(value, f"{avro.name}, which has {avro.size} bytes")
        self._out += data

    def _record(self, avro: AvroType, value: Any, depth: int) -> None:
        if depth > DEPTH_MAX:
            raise too_deep()
        given = structure_of(value, dict, avro.name)
        names = self._types.names[avro]
        if not names.issuperset(given) and not self._is_default:
            raise Mismatch(
                f"{avro.name} has no such field", next(name for name in given if name not in names)
            )
        self._budget.spend(1 + len(avro.fields))
        was_default = self._is_default
        try:
            for field in avro.fields:
                if field.name in given:
                    self._value(field.type, given[field.name], depth + 1)
                elif field.has_default:
                    self._is_default = True
                    start = len(self._out)
                    self._value(field.type, field.default, depth + 1)
                    self._is_default = was_default
                    self._budget.spend((len(self._out) - start) // 32)
                else:
                    raise Mismatch("it is missing, and has no default")
        except Mismatch as problem:
            self._is_default = was_default
            raise problem.inside(field.name) from None

    def _items(self, avro: AvroType, value: Any, depth: int) -> None:
        if depth > DEPTH_MAX:
            raise too_deep()
        is_map = avro.kind == "map"
        given = structure_of(value, dict if is_map else list, avro.kind)
        self._budget.spend(len(given))
        if given:
            self._number(len(given))
        try:
            for place, each in given.items() if is_map else enumerate(given):
                if is_map:
                    self._sized(utf_8_of(place))
                self._value(avro.items, each, depth + 1)
        except Mismatch as problem:
            raise problem.inside(place) from None
        self._out.append(0)

    def _union(self, union: Union, avro: AvroType, value: Any, depth: int) -> None:
        """Write the value with the first branch that it fits."""
        if union.null is not None and (
            value is None or (type(value) is Cell and _is_null(value, union))
        ):
            self._number(union.null)
            return
        # Only an object or a cell may mean something else. This halves the time of a usual record.
        if union.only is not None and type(value) not in (dict, Cell):
            self._number(union.only)
            try:
                self._value(union.branches[union.only], value, depth)
            except Mismatch:
                self._budget.spend(ATTEMPT_COST)
                raise
            return

        # The outcome is cached for objects and lists. Otherwise each level of a tree would try all
        # levels below it again.
        is_cached = isinstance(value, (dict, list)) and not union.is_simple
        key = (id(union), id(value)) if is_cached else None
        known = None
        if key in self._tried:
            _, known = self._tried[key]
        if isinstance(known, Mismatch):
            raise known

        start = len(self._out)
        problems = []
        for index, inner in self._choices(union, value) if known is None else [known]:
            try:
                self._number(index)
                self._value(union.branches[index], inner, depth)
            except Mismatch as problem:
                self._budget.spend(ATTEMPT_COST)
                del self._out[start:]
                problems.append(problem.with_traceback(None))
            else:
                if key is not None and problems:
                    self._tried[key] = value, (index, inner)
                return

        if union.null is not None and type(value) is Cell and value.may_be_null:
            self._number(union.null)
            return
        # Report the error of the branch that matched deepest.
        best = max(problems, key=lambda problem: len(problem.path), default=None)
        if best is None or not (best.path or union.is_simple):
            best = is_not(value, self._types.name_of(avro))
        if key is not None:
            self._tried[key] = value, best
        raise best

    def _choices(self, union: Union, value: Any) -> Iterator[tuple[int, Any]]:
        """Yield the branches to try, each with its value.

        The branch that the reader's form means comes first. The others follow, because they may
        accept input that people have written.
        """
        meant_index = None
        meant_value = None
        if self._is_exact and union.is_simple and union.named(value) is not None:
            # In the row of a table, such an object is more likely the map or the record itself,
            # even with the key "null".
            yield from (
                (index, value)
                for index, branch in enumerate(union.branches)
                if branch.kind == "map" or any(field.name in value for field in branch.fields)
            )
        if not self._is_default:
            given = value
            if type(value) is Cell:  # A cell is a string if the union has that type.
                given = str(value)
                if value.startswith(("{", "[")) and "string" not in union.names:
                    with suppress(Mismatch):
                        given = value = parsed(given)
            meant = union.meant(given, self._budget)
            if meant is not None:
                meant_index, meant_value = meant
                if meant_value is given:
                    meant_value = value  # Keep the Cell, which has its own rules.
                yield meant_index, meant_value
            named = union.named(value)
            if named is not None:
                _, named_value = named
                if meant is None or named_value is not meant_value:
                    yield named

        order = range(len(union.branches)) if self._is_default else union.order
        for index in order:
            was_yielded = index == meant_index and meant_value is value
            if index != union.null and not was_yielded:
                yield index, value

    def _number(self, number: int) -> None:
        if 0 <= number < 64:
            self._out.append(number << 1)
        elif 0 <= number < 8192:
            self._out.append(number << 1 & 0x7F | 0x80)
            self._out.append(number >> 6)
        else:
            self._out += varint(zigzag(number))

    def _sized(self, data: bytes) -> None:
        self._number(len(data))
        self._out += data


def _is_null(cell: Cell, union: Union) -> bool:
    """True if a cell means null in this union.

    A word such as NULL would fit the type bytes. It counts as null, because databases write bytes
    in hex.
    """
    return cell.is_null or (
        "bytes" in union.names and "string" not in union.names and cell.may_be_null
    )
