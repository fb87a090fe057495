"""Reads the definitions of tables and types. It locks no table, so no migration makes it wait.

All functions raise psycopg.Error.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import msgspec
from psycopg import sql
from psycopg.rows import namedtuple_row

from raftlog.clients.records.captured.values import ValueType

from .connections import Connection
from .pgoutput import Column
from .state import ColumnShape, KeyShape, Shape

# From this version on, a publication can include stored generated columns.
GENERATED_VERSION: Final = 180000
TEXT: Final = ValueType("text", "text")
BY_CODE_POINTS: Final = re.compile(r"(?i)c(\..*)?|posix|ucs_basic|pg_c_utf8|pg_unicode_fast")
SPELLED_AS: Final = {"varchar": "text", "varbit": "bit"}

# Whether each of some types has a conversion that keeps the stored bytes, and all have one length.
IN_PLACE_QUERY: Final = """
WITH RECURSIVE bases(oid) AS (
    SELECT unnest(%s::oid[]) UNION SELECT typbasetype FROM pg_type JOIN bases USING (oid)
)
SELECT count(DISTINCT typlen) = 1 AND bool_and(typname IN ('timestamp', 'timestamptz') OR EXISTS (
    SELECT FROM pg_cast WHERE castmethod = 'b' AND t.oid IN (castsource, casttarget)
)) AS is_possible
FROM pg_type t JOIN bases USING (oid) WHERE typbasetype = 0
"""
NAMES_QUERY: Final = """
SELECT c.oid, nspname || '.' || relname, relkind IN ('r', 'p') AND NOT relispartition
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND nspname !~ '^(pg_|information_schema$)'
"""
# It finds views and foreign tables too, so that the capture can say why it refuses them.
OIDS_QUERY: Final = """
SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND nspname !~ '^(pg_|information_schema$)'
    AND nspname || '.' || relname = ANY(%s)
"""
# Each table with all its partitions. A deferrable key is left out: it allows duplicates for a
# moment, and PostgreSQL does not use it as a replica identity.
# `was_attached`: ATTACH PARTITION updates the catalog row of each column. So if a column is as old
# as the table's `ctid`, the partition was made by CREATE TABLE … PARTITION OF.
PARTS_QUERY: Final = """
WITH RECURSIVE tree (root, oid, link_xid, was_attached) AS (
    SELECT oid, oid, NULL::xid, false FROM pg_class WHERE oid = ANY(%(oids)s::oid[])
    UNION ALL
    SELECT root, c.oid, i.xmin, was_attached OR NOT EXISTS (
        SELECT FROM pg_attribute a JOIN pg_attribute t USING (attrelid)
        WHERE attrelid = c.oid AND a.attnum > 0 AND t.attname = 'ctid'
            AND a.xmin = t.xmin AND a.cmin = t.cmin
    )
    FROM tree JOIN pg_inherits i ON inhparent = tree.oid
    JOIN pg_class c ON c.oid = inhrelid AND relispartition
)
SELECT root, c.oid, nspname, relname, format('%%I.%%I', nspname, relname) AS quoted, relkind,
    quote_ident(nspname) AS quoted_schema, relpersistence, relreplident, relfilenode,
    link_xid::text, was_attached, c.xmin::text::int8 AS changed_xid,
    ARRAY(
        SELECT attname::text FROM unnest(indkey::int2[]) WITH ORDINALITY AS k (number, place)
        JOIN pg_attribute ON attrelid = c.oid AND attnum = number
        WHERE place <= indnkeyatts ORDER BY place
    ) AS key,
    ARRAY(
        SELECT opcnamespace::regnamespace::text FROM pg_opclass WHERE oid = ANY(indclass::oid[])
    ) AS operator_schemas,
    ARRAY(
        SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND atthasmissing
    ) AS filled,
    relnatts, reltoastrelid,
    (
        SELECT xmin::text::int8 FROM pg_depend
        WHERE (classid, objid, refclassid) = (c.tableoid, c.oid, n.tableoid)
    ) AS schema_xid,
    coalesce(
        (SELECT oid FROM pg_constraint WHERE conrelid = c.oid AND contype = 'p'), 0
    ) AS key_oid,
    (SELECT relfilenode FROM pg_class WHERE oid = indexrelid) AS key_file,
    ARRAY(SELECT attnum FROM pg_attribute WHERE attrelid = c.oid AND attisdropped) AS dropped,
    pg_has_role(relowner, 'USAGE') AS is_owned,
    has_schema_privilege(n.oid, 'USAGE') AS may_use_schema,
    relrowsecurity AND row_security_active(c.oid) AS hides_rows,
    coalesce(member.oid, schema_member.oid) AS membership_oid,
    member.oid IS NOT NULL AS is_listed,
    prqual IS NOT NULL OR prattrs IS NOT NULL AS is_filtered,
    CASE WHEN c.oid = root AND relispartition THEN (
        SELECT min(relid::text) FROM pg_partition_ancestors(c.oid) JOIN pg_class a ON a.oid = relid
        WHERE relid <> c.oid AND (
            EXISTS (SELECT FROM pg_publication_rel WHERE (prpubid, prrelid) = (p.oid, a.oid))
            OR EXISTS (
                SELECT FROM pg_publication_namespace
                WHERE (pnpubid, pnnspid) = (p.oid, a.relnamespace)
            )
        )
    ) END AS published_ancestor,
    CASE WHEN relkind = 'r' AND relhassubclass THEN ARRAY(
        WITH RECURSIVE heirs (oid) AS (
            SELECT c.oid UNION SELECT inhrelid FROM pg_inherits JOIN heirs ON inhparent = heirs.oid
        )
        SELECT child_schema.nspname || '.' || child.relname
        FROM heirs JOIN pg_class child ON child.oid = heirs.oid
        JOIN pg_namespace child_schema ON child_schema.oid = child.relnamespace
        WHERE child.oid <> c.oid AND child.relpersistence <> 't' ORDER BY child.oid
    ) END AS children,
    (
        SELECT coalesce(
            to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate::text
        ) || coalesce(' with the rules ' || (to_jsonb(d) ->> 'daticurules'), '')
        FROM pg_database d WHERE datname = current_database()
    ) AS default_locale,
    CASE WHEN relkind = 'r' AND indexrelid IS NULL THEN (
        SELECT json_agg(json_build_object(
            'quoted', quote_ident(x.relname), 'file', x.relfilenode::int8,
            'oid', coalesce((
                SELECT oid FROM pg_constraint
                WHERE conrelid = c.oid AND conindid = x.oid AND contype = 'u'
            ), x.oid)::int8,
            'columns', (
                SELECT json_agg(json_build_object(
                    'name', attname, 'operator_schema', opcnamespace::regnamespace::text,
                    'is_plain', opcdefault AND attcollation = u.indcollation[place]
                ) ORDER BY place)
                FROM generate_series(0, u.indnkeyatts - 1) AS place
                JOIN pg_attribute ON attrelid = c.oid AND attnum = u.indkey[place]
                JOIN pg_opclass o ON o.oid = u.indclass[place]
            )
        ) ORDER BY u.indnkeyatts, x.oid)
        FROM pg_index u JOIN pg_class x ON x.oid = u.indexrelid
        WHERE u.indrelid = c.oid AND u.indisunique AND u.indisvalid AND u.indimmediate
            AND u.indpred IS NULL AND u.indexprs IS NULL AND NOT EXISTS (
                SELECT FROM pg_attribute WHERE attrelid = c.oid AND NOT attnotnull
                    AND attnum = ANY((u.indkey::int2[])[0:u.indnkeyatts - 1])
            )
    ) END AS usable_indexes
FROM tree JOIN pg_class c ON c.oid = tree.oid JOIN pg_namespace n ON n.oid = relnamespace
LEFT JOIN pg_index ON indrelid = c.oid AND indisvalid AND indimmediate
    AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END
LEFT JOIN pg_publication p ON pubname = %(publication)s
LEFT JOIN pg_publication_rel member ON prrelid = c.oid AND prpubid = p.oid
LEFT JOIN pg_publication_namespace schema_member ON pnnspid = n.oid AND pnpubid = p.oid
ORDER BY c.oid
"""
# `unvalidated`: from PostgreSQL 18 on, NOT NULL … NOT VALID sets `attnotnull`, although old rows
# may be null.
COLUMNS_QUERY: Final = """
SELECT attrelid, attnum, attname, atttypid, atttypmod, attgenerated, a.xmin::text, attnotnull,
    (
        SELECT quote_ident(conname) FROM pg_constraint
        WHERE conrelid = attrelid AND contype = 'n' AND conkey[1] = attnum AND NOT convalidated
    ) AS unvalidated,
    format_type(atttypid, atttypmod) AS declared_type,
    has_column_privilege(attrelid, attnum, 'SELECT') AS may_read,
    CASE WHEN t.typbasetype = 0 THEN format_type(t.oid, -1) ELSE (  -- This scans all types.
        WITH RECURSIVE base AS (
            SELECT t.oid, t.typbasetype
            UNION ALL
            SELECT b.oid, b.typbasetype FROM base JOIN pg_type b ON b.oid = base.typbasetype
        )
        SELECT format_type(oid, -1) FROM base WHERE typbasetype = 0
    ) END AS base_type,
    format_type(item.oid, -1) AS item_type,
    ARRAY(
        SELECT enumlabel::text FROM pg_enum WHERE enumtypid = item.oid ORDER BY enumsortorder
    ) AS labels,
    (SELECT collname::text FROM pg_collation WHERE oid = attcollation) AS collation_name,
    (SELECT NOT collisdeterministic FROM pg_collation WHERE oid = attcollation)
        AS is_nondeterministic,
    (
        SELECT CASE WHEN provider = 'i' OR ctype = 'PG_UNICODE_FAST' THEN 'full'
            WHEN ctype IN ('C', 'POSIX') THEN 'ascii' END
        FROM (
            SELECT oid, collprovider::text, coalesce(to_jsonb(c) ->> 'colllocale', collctype::text)
            FROM pg_collation c WHERE collname <> 'default'
            UNION ALL
            SELECT c.oid, to_jsonb(d) ->> 'datlocprovider',
                coalesce(to_jsonb(d) ->> 'datlocale', datctype::text)
            FROM pg_collation c, pg_database d
            WHERE collname = 'default' AND datname = current_database()
        ) locales (id, provider, ctype)
        -- The strings within JSON have the default collation, whose id is 100.
        WHERE id = CASE WHEN item.oid IN ('json'::regtype, 'jsonb'::regtype) THEN 100::oid
            ELSE attcollation END
    ) AS casing
FROM pg_attribute a JOIN pg_type t ON t.oid = atttypid, LATERAL (
    WITH RECURSIVE layers (oid, depth) AS (
        SELECT t.oid, 0
        UNION ALL
        SELECT coalesce(nullif(b.typbasetype, 0), b.typelem), depth + 1
        FROM layers JOIN pg_type b USING (oid)
        WHERE b.typbasetype <> 0 OR b.typinput = 'array_in'::regproc
    )
    SELECT oid FROM layers ORDER BY depth DESC LIMIT 1
) AS item
WHERE attrelid = ANY(%s::oid[]) AND attnum > 0 AND NOT attisdropped
ORDER BY attnum
"""
# The enums and composite types that each of some types is, or has within it at any depth.
CONTENTS_QUERY: Final = """
WITH RECURSIVE used (root, oid) AS (
    SELECT oid, oid FROM unnest(%s::oid[]) AS oid
    UNION
    SELECT root, part FROM used JOIN pg_type t USING (oid), LATERAL (
        VALUES (typelem), (typbasetype)
        UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0
        UNION ALL SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)
    ) AS parts (part)
)
SELECT root, oid,
    (SELECT json_object_agg(e.oid, enumlabel) FROM pg_enum e WHERE enumtypid = t.oid) AS labels,
    ARRAY(
        SELECT attnum FROM pg_attribute
        WHERE attrelid = typrelid AND attnum > 0 AND NOT attisdropped ORDER BY attnum
    ) AS attributes
FROM used JOIN pg_type t USING (oid) WHERE typtype IN ('e', 'c')
"""
TYPE_QUERY: Final = """
SELECT typname, format_type(oid, %s) AS sql_name, typbasetype, typtypmod, typelem, typdelim,
    typinput = 'array_in'::regproc AS is_array, typtype = 'e' AS is_enum,
    typnamespace = 'pg_catalog'::regnamespace AND typtype <> 'c' AND typname !~ '^reg' AS is_common
FROM pg_type WHERE oid = %s::oid
"""
LABELS_QUERY: Final = "SELECT enumlabel, oid FROM pg_enum WHERE enumtypid = %s::oid"


class Part(NamedTuple):
    """A table, or one of its partitions."""

    oid: int
    quoted: str  # Its name for SQL.
    kind: str  # `relkind`: r for an ordinary table, p for a partitioned one.
    is_logged: bool
    identity: str  # `relreplident`: d for the primary key, i for an index, f for FULL, n for none.
    key: tuple[str, ...]
    was_attached: bool  # True if this partition, or one above it, was a table of its own before.
    changed_xid: int  # The last transaction that changed its row in `pg_class`, as a new file does.


class IndexKey(NamedTuple):
    """A unique NOT NULL index whose old values are in the WAL. See index_keys.py."""

    columns: tuple[str, ...]
    operator_schemas: tuple[str, ...]
    shape: KeyShape


class Declaration(NamedTuple):
    """A column as its table declares it."""

    number: int
    type: str
    is_nullable: bool
    has_alterable_type: bool  # True if it has an enum or a composite type within it.
    item_type: str = ""  # Its type without domains, arrays and sizes.
    labels: tuple[str, ...] = ()  # The values of that type in their order, if it is an enum.
    collation: str = ""  # Empty if it has none, or sorts by code points.
    casing: str = ""  # See `ColumnDefinition`.
    is_deterministic: bool = True


@dataclass(frozen=True, kw_only=True)
class Table:
    """A table that the capture is asked to copy."""

    schema: str
    table: str
    quoted_schema: str
    root: Part
    part_oids: frozenset[int]  # Itself and its partitions on all levels.
    partitions: tuple[Part, ...]  # The leaf partitions, which store the rows.
    columns: tuple[Column, ...]  # Those that PostgreSQL streams.
    declarations: dict[str, Declaration]
    unpublished: tuple[str, ...]  # The generated columns that it does not stream.
    virtual: tuple[str, ...]  # The generated columns that are computed at each read.
    unreadable: tuple[str, ...]  # The columns that the user may not SELECT.
    filled: frozenset[str]  # The columns that were added with a value for the existing rows.
    dropped_numbers: tuple[int, ...]  # The `attnum` of each column that it once had.
    shape: Shape
    base_types: dict[str, str]  # The type of each column for SQL, without domains.
    operator_schemas: tuple[str, ...]  # Where the operators are that compare its keys.
    is_owned: bool
    may_use_schema: bool
    hides_rows: bool  # True if row security applies to the user.
    # The row that publishes it or its schema, in `pg_publication_rel` or
    # `pg_publication_namespace`. None if it is not published.
    membership_oid: int | None
    is_listed: bool  # True if the publication names the table itself.
    published_ancestor: str | None  # The stream sends the changes of a partition as this table's.
    children: tuple[str, ...]  # The tables that inherit from it on all levels. No partitions.
    default_collation: str  # The database's. Empty if it sorts by code points.
    usable_index: str | None  # A unique index that could be its key, quoted.
    unvalidated: dict[str, str]  # The quoted constraint of each column with NOT NULL … NOT VALID.
    index_keys: tuple[IndexKey, ...]  # The best first. Empty if it has a primary key.
    is_filtered: bool  # True if the publication has only some of its rows or columns.

    @property
    def name(self) -> str:
        return f"{self.schema}.{self.table}"

    @property
    def parts(self) -> tuple[Part, ...]:
        return (self.root, *self.partitions)

    @property
    def nullable_key(self) -> list[str]:
        """The columns of its key in which old rows may be null, and so have the same key."""
        return [name for name in self.root.key if name in self.unvalidated]

    @property
    def search_path(self) -> str:
        """Keys need the operators of their index, which may belong to an extension."""
        return ", ".join(("pg_catalog", *self.operator_schemas))

    def with_index_key(self, columns: tuple[str, ...]) -> Table:
        """Return the table with this key, if one of its `index_keys` has these columns."""
        for index in self.index_keys:
            if set(index.columns) == set(columns):
                return replace(
                    self,
                    root=self.root._replace(key=columns),
                    operator_schemas=index.operator_schemas,
                    shape=msgspec.structs.replace(self.shape, keys={self.root.oid: index.shape}),
                )
        return self

    def select(self, columns: Iterable[sql.Composable]) -> sql.Composed:
        # The children of an ordinary table are tables of their own, also in the stream.
        only = sql.SQL("" if self.root.kind == "p" else "ONLY ")
        name = sql.Identifier(self.schema, self.table)
        return sql.SQL("SELECT {} FROM {}{}").format(sql.SQL(", ").join(columns), only, name)

    def where_key_in(self, keys: Iterable[tuple[str, ...]]) -> sql.Composed:
        rows = (sql.SQL("({})").format(self.typed_key(map(sql.Literal, each))) for each in keys)
        columns = self.typed_key(map(sql.Identifier, self.root.key))
        return sql.SQL(" WHERE ({}) IN ({})").format(columns, sql.SQL(", ").join(rows))

    def typed_key(self, values: Iterable[sql.Composable]) -> sql.Composed:
        """Without the casts, a composite type or a domain over an enum has no operators."""
        return sql.SQL(", ").join(
            value + sql.SQL(f"::{self.base_types[name]}")
            for name, value in zip(self.root.key, values, strict=True)
        )


def table_names(connection: Connection) -> dict[str, tuple[int, bool]]:
    """Return the OID of each table, and whether a pattern may choose it."""
    return {name: (oid, is_plain) for oid, name, is_plain in connection.execute(NAMES_QUERY)}


def oids_of(connection: Connection, names: Iterable[str]) -> set[int]:
    return {oid for (oid,) in connection.execute(OIDS_QUERY, [list(names)])}


def read_tables(connection: Connection, oids: list[int], publication: str) -> dict[str, Table]:
    """Return the tables by SCHEMA.TABLE, the oldest first. Call this in one transaction."""
    cursor = connection.cursor(row_factory=namedtuple_row)
    parts = _grouped(
        cursor.execute(PARTS_QUERY, {"oids": oids, "publication": publication}).fetchall(),
        lambda row: row.root,
    )
    columns = _grouped(cursor.execute(COLUMNS_QUERY, [oids]).fetchall(), lambda row: row.attrelid)
    types = list({column.atttypid for rows in columns.values() for column in rows})
    contents = _grouped(cursor.execute(CONTENTS_QUERY, [types]).fetchall(), lambda row: row.root)
    streamed = ("", "s") if connection.info.server_version >= GENERATED_VERSION else ("",)
    tables = [_table_of(parts[oid], columns[oid], contents, streamed) for oid in sorted(parts)]
    return {table.name: table for table in tables}


def _grouped(rows: list[Any], key: Callable[[Any], int]) -> defaultdict[int, list[Any]]:
    groups = defaultdict(list)
    for row in rows:
        groups[key(row)].append(row)
    return groups


def _table_of(
    parts: list[Any],
    columns: list[Any],
    contents: Mapping[int, list[Any]],
    streamed: tuple[str, ...],
) -> Table:
    root = next(part for part in parts if part.oid == part.root)
    with_rows = [part for part in parts if part.relkind != "p"]
    sent = [column for column in columns if column.attgenerated in streamed]
    types = [each for column in sent for each in contents.get(column.atttypid, ())]
    unvalidated = {each.attname: each.unvalidated for each in columns if each.unvalidated}
    indexes = root.usable_indexes or []
    valid = [
        index
        for index in indexes
        if all(each["name"] not in unvalidated for each in index["columns"])
    ]
    # The others are a last choice, which is refused: a topic that begins without a key stays so.
    indexes = valid + [index for index in indexes if index not in valid]
    shape = Shape(
        {each.attnum: ColumnShape(each.attname, each.atttypid, int(each.xmin)) for each in sent},
        {part.oid: part.relfilenode for part in with_rows},
        {int(oid): label for each in types for oid, label in (each.labels or {}).items()},
        {part.oid: int(part.link_xid) for part in parts if part is not root},
        root.relnatts,
        {each.oid: tuple(each.attributes) for each in types if each.attributes},
        root.reltoastrelid,
        {part.oid: part.reltoastrelid for part in with_rows if part is not root},
        root.schema_xid or 0,
        {part.oid: KeyShape(part.key_oid, part.key_file) for part in with_rows if part.key},
    )
    return Table(
        schema=root.nspname,
        table=root.relname,
        quoted_schema=root.quoted_schema,
        root=_part_of(root),
        part_oids=frozenset(part.oid for part in parts),
        partitions=tuple(_part_of(part) for part in with_rows if part is not root),
        columns=tuple(Column(each.attname, each.atttypid, each.atttypmod) for each in sent),
        declarations={
            each.attname: Declaration(
                each.attnum,
                each.declared_type,
                not each.attnotnull or each.unvalidated is not None,
                each.atttypid in contents,
                each.item_type,
                tuple(each.labels),
                _collation_of(each.collation_name, default_locale=root.default_locale),
                each.casing or "",
                is_deterministic=not each.is_nondeterministic,
            )
            for each in sent
        },
        unpublished=tuple(each.attname for each in columns if each.attgenerated not in streamed),
        virtual=tuple(each.attname for each in columns if each.attgenerated == "v"),
        unreadable=tuple(each.attname for each in sent if not each.may_read),
        filled=frozenset(name for part in parts for name in part.filled),
        dropped_numbers=tuple(root.dropped),
        shape=shape,
        base_types={each.attname: each.base_type for each in sent},
        operator_schemas=tuple(root.operator_schemas),
        is_owned=root.is_owned,
        may_use_schema=root.may_use_schema,
        hides_rows=root.hides_rows,
        membership_oid=root.membership_oid,
        is_listed=root.is_listed,
        published_ancestor=root.published_ancestor,
        children=tuple(root.children or ()),
        default_collation=_collation_of("default", default_locale=root.default_locale),
        usable_index=valid[0]["quoted"] if valid else None,
        unvalidated=unvalidated,
        index_keys=tuple(_index_keys(root, indexes, columns, streamed)),
        is_filtered=root.is_filtered,
    )


def _index_keys(
    root: Any, indexes: list[Any], columns: list[Any], streamed: tuple[str, ...]
) -> Iterator[IndexKey]:
    if root.relreplident != "f":
        return
    sent = {each.attname for each in columns if each.attgenerated in streamed}
    for index in indexes:
        parts = index["columns"]
        # A snapshot compares keys with the usual operators and collation of each column.
        if all(each["is_plain"] and each["name"] in sent for each in parts):
            yield IndexKey(
                tuple(dict.fromkeys(each["name"] for each in parts)),
                tuple(each["operator_schema"] for each in parts),
                KeyShape(index["oid"], index["file"]),
            )


def _part_of(row: Any) -> Part:
    is_logged = row.relpersistence == "p"
    key = tuple(row.key)
    return Part(
        row.oid,
        row.quoted,
        row.relkind,
        is_logged,
        row.relreplident,
        key,
        row.was_attached,
        row.changed_xid,
    )


class Types:
    """Looks up the types of columns, each once."""

    def __init__(self, connection: Connection) -> None:
        self._cursor = connection.cursor(row_factory=namedtuple_row)
        self._known: dict[tuple[int, int], ValueType] = {}
        self._labels: dict[int, dict[str, int]] = {}

    def label_oid(self, enum_oid: int, label: str) -> int | None:
        """Return the OID of an enum's value that has this label, or had it at an earlier call."""
        if label not in self._labels.get(enum_oid, ()):
            rows: Any = self._cursor.execute(LABELS_QUERY, [enum_oid]).fetchall()
            self._labels[enum_oid] = dict(rows)
        return self._labels[enum_oid].get(label)

    def are_alike(self, oid: int, other_oid: int) -> bool:
        """True if the same stored value gives the same event with both types."""
        both = (self.of(each, -1) for each in (oid, other_oid))
        return len({(SPELLED_AS.get(each.kind, each.kind), each.delimiter) for each in both}) == 1

    def may_convert_in_place(self, oid: int, other_oid: int) -> bool:
        """False if ALTER TABLE surely rewrites a table to change one type into the other."""
        if self.are_alike(oid, other_oid):
            return True
        return self._cursor.execute(IN_PLACE_QUERY, [[oid, other_oid]]).fetchone() != (False,)

    def of(self, oid: int, modifier: int) -> ValueType:
        if (oid, modifier) not in self._known:
            self._known[oid, modifier] = self._read(oid, modifier)
        return self._known[oid, modifier]

    def _read(self, oid: int, modifier: int) -> ValueType:
        row: Any = self._cursor.execute(TYPE_QUERY, [modifier, oid]).fetchone()
        if row is None:  # The type was dropped after the change.
            return TEXT
        if row.typbasetype:
            return self.of(row.typbasetype, row.typtypmod)
        if row.is_array:
            element = self.of(row.typelem, modifier)
            if element.delimiter is not None:  # It is a domain over another array.
                element = TEXT
            return ValueType(f"{element.name}[]", element.kind, row.typdelim, element.enum_oid)
        if row.is_enum:
            return TEXT._replace(enum_oid=oid)
        return ValueType(row.sql_name, row.typname) if row.is_common else TEXT


def _collation_of(name: str | None, *, default_locale: str) -> str:
    """Return the locale by which a collation sorts, or "" if it sorts by code points."""
    locale = default_locale if name == "default" else name
    return "" if not locale or BY_CODE_POINTS.fullmatch(locale) else locale
