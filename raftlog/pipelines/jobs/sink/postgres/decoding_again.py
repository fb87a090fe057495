"""Decodes the records of a table again, for columns of plain JSON that change their types.

It takes two steps, within the transaction that alters the columns. Before that, each row whose cell
may stop being its value gets its record back. Afterwards, those records are decoded.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from psycopg.sql import Literal

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.tables.changes.change import Change
from raftlog.pipelines.tables.changes.kinds import JSONB
from raftlog.pipelines.tables.changes.layout import Column
from raftlog.pipelines.tables.columns import RAW_VALUE
from raftlog.pipelines.tables.formats.respelling import corrected

from ..upserts.migrations import Migration
from .store import PART_ROWS, PostgresStore, quote
from .text import Unfit, texts_of, unsized


def restore_bytes(store: PostgresStore, migration: Migration, columns: Sequence[Column]) -> None:
    """Write the JSON of their cells into the rows that have a value in one of these columns."""
    _allow_updates(store)
    existing = store.column_types()
    fields = ", ".join(
        f"({Literal(old.field).as_string()}, to_json(t.{quote(old.name)}))"
        for old, _ in migration.kept
        if old.name in existing
    )
    record = (
        f"SELECT json_object_agg(field, value)::text FROM (VALUES {fields}) AS f (field, value) "
        "WHERE value IS NOT NULL"
    )
    cells = f"convert_to(coalesce(({record}), '{{}}'), 'UTF8')"
    _correct_bytes(store, cells)
    # JSON holds each value as it is.
    if filled := ", ".join(quote(each.name) for each in columns if each.kind != JSONB):
        store.database.run(
            f"UPDATE {store.sql_name} t SET {RAW_VALUE} = {cells} "
            f"WHERE {RAW_VALUE} IS NULL AND num_nonnulls({filled}) > 0"
        )


def _correct_bytes(store: PostgresStore, cells: str) -> None:
    """Give the kept records the changes that other programs have made to the cells."""
    update = (
        f"UPDATE {store.sql_name} t SET {RAW_VALUE} = s.record "
        "FROM unnest($1::oid[], $2::tid[], $3::bytea[]) AS s (part, place, record) "
        "WHERE t.tableoid = s.part AND t.ctid = s.place"
    )
    for rows in _kept_rows(store, RAW_VALUE, cells):
        changed = [
            (part, place, record)
            for part, place, kept, row in rows
            if (record := corrected(kept, row) or kept) != kept
        ]
        if changed:
            store.database.run(update, *map(list, zip(*changed, strict=True)))


def _kept_rows(store: PostgresStore, *selected: str) -> Iterator[list[Any]]:
    """Yield the rows that have their bytes, in parts. Each begins with its partition and place."""
    with store.database.connection.cursor(uuid.uuid4().hex) as cursor:
        cursor.execute(
            f"SELECT tableoid, ctid::text, {', '.join(selected)} FROM {store.sql_name} t "
            f"WHERE {RAW_VALUE} IS NOT NULL"
        )
        while rows := cursor.fetchmany(PART_ROWS):
            yield rows


def _allow_updates(store: PostgresStore) -> None:
    """A publication FOR ALL TABLES refuses to update a table that has no replica identity."""
    query = (
        "SELECT 1 FROM pg_class WHERE oid = to_regclass($1) AND relreplident = 'd' "
        "AND pg_get_replica_identity_index(oid) IS NULL"
    )
    if store.database.run(query, store.sql_name):
        store.database.run(f"ALTER TABLE {store.sql_name} REPLICA IDENTITY FULL")


def decode_again(
    store: PostgresStore,
    columns: Sequence[Column],
    decode: Callable[[Iterable[bytes]], list[Change]],
) -> None:
    """Set these columns in the rows that have their bytes, and drop the bytes that are needless."""
    types = store.base_types()
    names = [f"c{index}" for index in range(len(columns))]
    arrays = ", ".join(f"${number + 4}::text[]" for number in range(len(columns)))
    settings = [
        f"{quote(each.name)} = s.{name}::{unsized(types[each.name])}"
        for each, name in zip(columns, names, strict=True)
    ]
    update = (
        f"UPDATE {store.sql_name} t SET {', '.join(settings)}, "
        f"{RAW_VALUE} = CASE WHEN s.keeps_bytes THEN t.{RAW_VALUE} END "
        f"FROM unnest($1::oid[], $2::tid[], $3::bool[], {arrays}) "
        f"AS s (part, place, keeps_bytes, {', '.join(names)}) "
        "WHERE t.tableoid = s.part AND t.ctid = s.place"
    )
    for rows in _kept_rows(store, RAW_VALUE):
        parts, places, texts = map(list, zip(*rows, strict=True))
        try:
            changes = decode(texts)
            cells = [
                texts_of([one.row.get(each.field) for one in changes], each.kind, types[each.name])
                for each in columns
            ]
        except (ValueError, Unfit) as problem:
            raise ClientError(f"{store.place}: {problem}; declare another type") from None
        keeps_bytes = [change.is_respelled for change in changes]
        store.database.run(update, parts, places, keeps_bytes, *(one.to_pylist() for one in cells))
