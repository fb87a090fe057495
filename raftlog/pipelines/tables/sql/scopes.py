"""Finds the column that a name in a query means."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from raftlog.clients.records.schemas.declared_types import Place

from ..query_uses import Node
from ..traced_types import TracedType

# The traced types within a value, by their places in lower case. A place has several of them if its
# values come from several fields, as in a UNION.
type Traced = Mapping[Place, tuple[TracedType, ...]]


class Untraceable(Exception):
    """These fields reach a place where they can't be converted, or can't be followed."""

    def __init__(self, *found: Traced) -> None:
        self.sources = sources_of(found)


class Column(NamedTuple):
    """A column of a table or of a query's result."""

    name: str
    traced: Traced = MappingProxyType({})
    table: str = ""
    node: Node | None = None  # Its table in FROM, or its expression in SELECT.
    written: str = ""  # The text of that expression before any edit, in lower case.
    is_hidden: bool = False  # USING has merged it with a column of the left table.
    is_ambiguous: bool = False  # Its USING has become ON, so its name needs the table.
    is_merged: bool = False  # After a RIGHT or FULL JOIN with USING, its name means both keys.


UNKNOWN_COLUMNS: Final = Column("*")  # Any number of columns, such as those of a Parquet file.


class Scope(NamedTuple):
    """The names that an expression can use. `levels` has the columns of inner queries first."""

    tables: Mapping[str, Sequence[Column]]
    levels: tuple[Sequence[Column], ...] = ()

    def within(self, *levels: Sequence[Column]) -> Scope:
        return self._replace(levels=(*levels, *self.levels))

    def find(self, names: Sequence[str]) -> Traced:
        """Return the traced types of a name such as `orders.customer.id`. Raises Untraceable."""
        first, *rest = (name.lower() for name in names)
        for depth, columns in enumerate(self.levels):
            of_table = [column for column in columns if column.table == first]
            if rest and (column := named(of_table, rest[0])):
                return inside(column.traced, *rest[1:])
            if column := named(columns, first):
                return inside(column.traced, *rest)
            # A subquery calls the second of two equal names `x_1`.
            stem = re.sub(r"[_:][0-9]+$", "", names[-1].lower())
            stop_tracing([each for each in columns if each.name.lower() == stem][1:])
            if of_table:
                return {} if rest else of_struct((each.name, each.traced) for each in of_table)
            if not rest and has_unknown(columns):
                if outer := self._replace(levels=self.levels[depth + 1 :]).find(names):
                    raise Untraceable(outer)
                break
        return self.find(rest) if rest and first in ("main", "temp") else {}

    def resolve(self, names: list[str]) -> Traced:
        """Like `find`, but first add the table to a name that needs it."""
        if column := self.ambiguous(names[0]):
            names.insert(0, column.table)
        return self.find(names)

    def ambiguous(self, name: str) -> Column | None:
        """Return the column that a name is sure to mean, if the name needs its table."""
        for columns in self.levels:
            if column := named(columns, name):
                return column if column.is_ambiguous else None
            if has_unknown(columns):
                break
        return None

    @property
    def columns(self) -> list[Column]:
        return [column for level in self.levels for column in level]


def is_mixed(traced: Traced) -> bool:
    """True if the value itself has a traced type, and not only its fields or items."""
    return () in traced


def sources_of(found: Iterable[Traced]) -> list[TracedType]:
    return [source for traced in found for sources in traced.values() for source in sources]


def stop_tracing(columns: Iterable[Column]) -> None:
    """Raise Untraceable if one of these columns has a traced type."""
    found = [column.traced for column in columns]
    if any(each.needs_tracing for each in sources_of(found)):
        raise Untraceable(*found)


def has_unknown(columns: Sequence[Column]) -> bool:
    return named(columns, UNKNOWN_COLUMNS.name) is not None


def columns_of(names: Sequence[str], traced_types: Mapping[Place, TracedType]) -> list[Column]:
    traced = {
        tuple(map(str.lower, place)): (each,)
        for place, each in traced_types.items()
        if each.form == "traced"
    }
    return [Column(name, inside(traced, name.lower())) for name in names]


def of_struct(fields: Iterable[tuple[str, Traced]]) -> Traced:
    return {at: each for name, traced in fields for at, each in below(name.lower(), traced).items()}


def named(columns: Sequence[Column], name: str) -> Column | None:
    return next((column for column in columns if column.name.lower() == name.lower()), None)


def inside(traced: Traced, *steps: str) -> Traced:
    """Return the traced types of a field or of the items."""
    return {at[len(steps) :]: each for at, each in traced.items() if at[: len(steps)] == steps}


def below(step: str, traced: Traced) -> Traced:
    """Return the traced types of a struct or a list that has this value."""
    return {(step, *place): each for place, each in traced.items()}


def renamed(columns: Sequence[Column], names: Sequence[str]) -> list[Column]:
    """Give the first columns other names, as `t(a, b)` does. Raises Untraceable."""
    if has_unknown(columns[: len(names)]):
        stop_tracing(columns)
        return [*map(Column, names), UNKNOWN_COLUMNS]
    first = [column._replace(name=name) for column, name in zip(columns, names, strict=False)]
    return [*first, *map(Column, names[len(first) :]), *columns[len(first) :]]
