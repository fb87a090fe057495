"""Finds the column that a name in a query means."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple, TypeAlias

from raftlog.records.schemas.declared_types import Place

from .sql_uses import Node
from .usual_types import UsualType

# The usual types within a value, by their places in lower case. A place has several of them if its
# values come from several fields, as in a UNION.
Usual: TypeAlias = Mapping[Place, tuple[UsualType, ...]]


class Column(NamedTuple):
    """A column of a table or of a query's result."""

    name: str
    usual: Usual = MappingProxyType({})
    table: str = ""
    node: Node | None = None  # Its table in FROM, or its expression in SELECT.
    written: str = ""  # The text of that expression before any edit, in lower case.
    is_hidden: bool = False  # USING has merged it with a column of the left table.


UNKNOWN_COLUMNS: Final = Column("*")  # Any number of columns, such as those of a Parquet file.


class Scope(NamedTuple):
    """The names that an expression can use. `levels` has the columns of inner queries first."""

    tables: Mapping[str, Sequence[Column]]
    levels: tuple[Sequence[Column], ...] = ()

    def within(self, *levels: Sequence[Column]) -> Scope:
        return self._replace(levels=(*levels, *self.levels))

    def find(self, names: Sequence[str]) -> Usual:
        """Return the usual types of a name such as `orders.customer.id`."""
        first, *rest = (name.lower() for name in names)
        for columns in self.levels:
            of_table = [column for column in columns if rest and column.table == first]
            if of_table and (column := named(of_table, rest[0])):
                return inside(column.usual, *rest[1:])
            if column := named(columns, first):
                return inside(column.usual, *rest)
            if of_table or (not rest and named(columns, UNKNOWN_COLUMNS.name)):
                break
        return {}


def columns_of(names: Sequence[str], usual_types: Mapping[Place, UsualType]) -> list[Column]:
    usual = {tuple(map(str.lower, place)): (each,) for place, each in usual_types.items()}
    return [Column(name, inside(usual, name.lower())) for name in names]


def named(columns: Sequence[Column], name: str) -> Column | None:
    return next((column for column in columns if column.name.lower() == name.lower()), None)


def inside(usual: Usual, *steps: str) -> Usual:
    """Return the usual types of a field or of the items."""
    return {at[len(steps) :]: each for at, each in usual.items() if at[: len(steps)] == steps}


def below(step: str, usual: Usual) -> Usual:
    """Return the usual types of a struct or a list that has this value."""
    return {(step, *place): each for place, each in usual.items()}


def renamed(columns: Sequence[Column], names: Sequence[str]) -> list[Column]:
    """Give the first columns other names, as `t(a, b)` does."""
    first = [column._replace(name=name) for column, name in zip(columns, names, strict=False)]
    return [*first, *map(Column, names[len(first) :]), *columns[len(first) :]]
