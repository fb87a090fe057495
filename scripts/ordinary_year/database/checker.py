"""Compares copies with their source, as their readers see them. It shares no code with raftlog."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from pathlib import Path
from typing import Any, Final, NamedTuple

import psycopg
from deltalake import DeltaTable
from psycopg.sql import SQL, Identifier
from psycopg.types.string import TextLoader
from pyiceberg.catalog.sql import SqlCatalog

AS_TEXT: Final = ("uuid", "jsonb")  # Lakes have no such types.
SECRET: Final = ("auth_user", "password")  # The capture excludes it.
TABLES_QUERY: Final = "SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1"


class Table(NamedTuple):
    columns: list[str]
    rows: list[dict[str, Any]]
    types: Mapping[str, str] = {}  # Only PostgreSQL has the same names for them.


type Reader = Callable[[str], Table | None]  # It returns None if there is no such table.


def table_names(source_url: str) -> list[str]:
    with psycopg.connect(source_url) as connection:
        return [name for (name,) in connection.execute(TABLES_QUERY)]


def differences(source_url: str, copies: Mapping[str, Reader]) -> Iterator[str]:
    """Describe how the copies differ from the source. Nobody may write to that meanwhile."""
    for name in table_names(source_url):
        yield from differences_of(name, source_url, copies)


def differences_of(name: str, source_url: str, copies: Mapping[str, Reader]) -> Iterator[str]:
    source = postgres_reader(source_url)(name)
    assert source is not None
    columns = [column for column in source.columns if (name, column) != SECRET]
    for place, read in copies.items():
        if problem := _difference(source._replace(columns=columns), read(name)):
            yield f"{place}: {name} {problem}"


def _difference(source: Table, copy: Table | None) -> str | None:
    if copy is None:
        return "is missing"
    columns = [column for column in copy.columns if not column.startswith("_")]
    if set(columns) != set(source.columns):
        return f"has the columns {columns}, and not {source.columns}"
    for column in source.columns:
        if copy.types and copy.types[column] != source.types[column]:
            return f"has {column} as {copy.types[column]}, and not as {source.types[column]}"

    def counted(table: Table) -> Counter[tuple[Any, ...]]:
        return Counter(
            tuple(_comparable(row[column], source.types[column]) for column in source.columns)
            for row in table.rows
        )

    wanted, found = counted(source), counted(copy)
    if wanted == found:
        return None
    lacking, extra = list(wanted - found), list(found - wanted)
    return (
        f"lacks {len(lacking)} rows such as {lacking[:1]!s:.300}, "
        f"and has {len(extra)} others such as {extra[:1]!s:.300}"
    )


def _comparable(value: Any, source_type: str) -> Any:
    if isinstance(value, list):
        return tuple(value)
    if isinstance(value, str) and source_type == "numeric":
        value = Decimal(value)  # No decimal type of a lake holds every such value.
    return "NaN" if value != value else value


def postgres_reader(url: str) -> Reader:
    def read(name: str) -> Table | None:
        with psycopg.connect(url, autocommit=True) as connection:
            for kind in AS_TEXT:
                connection.adapters.register_loader(kind, TextLoader)
            try:
                cursor = connection.execute(SQL("SELECT * FROM {}").format(Identifier(name)))
            except psycopg.errors.UndefinedTable:
                return None
            types = {column.name: column.type_display for column in cursor.description or ()}
            return Table(list(types), [dict(zip(types, row, strict=True)) for row in cursor], types)

    return read


def delta_reader(directory: Path) -> Reader:
    def read(name: str) -> Table | None:
        if not DeltaTable.is_deltatable(str(directory / name)):
            return None
        rows = DeltaTable(directory / name).to_pyarrow_table()
        return Table(rows.schema.names, rows.to_pylist())

    return read


def iceberg_reader(directory: Path) -> Reader:
    def read(name: str) -> Table | None:
        if not (directory / name).exists():
            return None
        with SqlCatalog("raftlog", uri=f"sqlite:///{directory / 'catalog.db'}") as catalog:
            if not catalog.table_exists(("default", name)):
                return None
            rows = catalog.load_table(("default", name)).scan().to_arrow()
        return Table(rows.schema.names, rows.to_pylist())

    return read
