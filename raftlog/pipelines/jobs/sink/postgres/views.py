"""Creates the views on a table again, because PostgreSQL can't change a type that a view uses.

All of it happens in the caller's transaction, so readers never miss a view.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import psycopg

from raftlog.base.text.pasting import to_paste
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.capture.connections import is_temporary, reason_of

from .locks import ViewLock
from .store import PostgresStore, quote

# The views on some columns, and the views on those. Each comes after all that it uses.
VIEWS_QUERY: Final = """
WITH RECURSIVE uses (view, used, number) AS (
    SELECT ev_class, refobjid, refobjsubid FROM pg_depend JOIN pg_rewrite r ON r.oid = objid
    WHERE classid = 'pg_rewrite'::regclass AND refclassid = 'pg_class'::regclass
    AND ev_class <> refobjid AND rulename = '_RETURN'
), found (view, depth) AS (
    SELECT view, 0 FROM uses JOIN pg_attribute ON (attrelid, attnum) = (used, number)
    WHERE used = to_regclass($1) AND attname::text = ANY($2::text[])
    UNION
    SELECT uses.view, depth + 1 FROM found JOIN uses ON used = found.view WHERE depth < 100
)
SELECT c.oid::bigint, c.oid::regclass::text,
    CASE relkind WHEN 'm' THEN 'MATERIALIZED VIEW' ELSE 'VIEW' END,
    pg_get_userbyid(relowner)::text, pg_has_role(relowner, 'USAGE'), current_user::text
FROM pg_class c JOIN (SELECT view, max(depth) AS depth FROM found GROUP BY view) f ON view = c.oid
ORDER BY depth, c.oid
"""
# The statements that create a view as it is now. $2 is VIEW or MATERIALIZED VIEW.
STATEMENTS_QUERY: Final = """
WITH v AS (SELECT *, oid::regclass AS name, $2::text AS kind FROM pg_class WHERE oid = $1::oid),
a AS (SELECT pg_attribute.*, name FROM pg_attribute, v WHERE attrelid = v.oid AND attnum > 0),
rights AS (
    SELECT '' AS columns, x.* FROM v, aclexplode(coalesce(relacl, acldefault('r', relowner))) x
    UNION ALL SELECT format('(%I)', attname), x.* FROM a, aclexplode(attacl) x
), statements (step, statement) AS (
    SELECT 0, format(
        'CREATE %s %s %s AS %s %s', kind, name,
        'WITH (' || array_to_string(reloptions, ', ') || ')', rtrim(pg_get_viewdef(oid), ';'),
        CASE relkind WHEN 'm' THEN 'WITH NO DATA' END
    ) FROM v
    UNION ALL SELECT 1, format('ALTER %s %s OWNER TO %s', kind, name, relowner::regrole) FROM v
    UNION ALL SELECT 2, format(
        'GRANT %s %s ON %s TO %s %s', privilege_type, columns, name,
        CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
        CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END
    ) FROM rights, v
    UNION ALL SELECT 2, format(
        'COMMENT ON %s %s IS %L', kind, name, obj_description(oid, 'pg_class')
    ) FROM v
    UNION ALL SELECT 2, format(
        'COMMENT ON COLUMN %s.%I IS %L', name, attname, col_description(attrelid, attnum)
    ) FROM a WHERE col_description(attrelid, attnum) IS NOT NULL
    UNION ALL SELECT 2, format(
        'ALTER VIEW %s ALTER %I SET DEFAULT %s', name, attname, pg_get_expr(adbin, adrelid)
    ) FROM a JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    UNION ALL SELECT 2, pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = $1::oid
    UNION ALL SELECT 2, pg_get_triggerdef(oid) FROM pg_trigger WHERE tgrelid = $1::oid
    UNION ALL SELECT 2, pg_get_ruledef(oid) FROM pg_rewrite
    WHERE ev_class = $1::oid AND rulename <> '_RETURN'
    UNION ALL SELECT 3, format('REFRESH %s %s', kind, name) FROM v
    WHERE relkind = 'm' AND relispopulated
)
SELECT statement FROM statements ORDER BY step
"""
GRANTEES_QUERY: Final = """
SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
FROM pg_class, aclexplode(relacl) WHERE pg_class.oid = to_regclass($1) AND grantee <> relowner
"""


class _View(NamedTuple):
    name: str  # As SQL.
    kind: str
    statements: list[str]  # The first one creates it.


@contextmanager
def without_views(store: PostgresStore, columns: Collection[str]) -> Iterator[None]:
    """Drop the views that use these columns, and create them again after the block.

    Raises ClientError if that is not possible. The transaction must then be rolled back.
    """
    run = store.database.run
    views = list(_views_on(store, columns)) if columns else []
    for view in reversed(views):
        with _blaming(store, columns, view):
            run(f"DROP {view.kind} {view.name}")
    yield
    for view in views:
        create, *others = view.statements
        with _blaming(store, columns, view):
            run(create)
            # The default privileges of the sink's user must not open the view to others.
            for (grantee,) in run(GRANTEES_QUERY, view.name):
                run(f"REVOKE ALL ON {view.name} FROM {grantee}")
            for statement in others:
                run(statement)


def view_locks(store: PostgresStore, columns: Collection[str]) -> list[ViewLock]:
    """Return the views that `without_views` would drop, in that order."""
    found = store.database.run(VIEWS_QUERY, store.sql_name, list(columns)) if columns else []
    return [
        ViewLock(name, quote(owner)) for _, name, _, owner, is_owner, _ in found[::-1] if is_owner
    ]


def _views_on(store: PostgresStore, columns: Collection[str]) -> Iterator[_View]:
    run = store.database.run
    for oid, name, kind, owner, is_owner, user in run(VIEWS_QUERY, store.sql_name, list(columns)):
        if not is_owner:
            raise ClientError(
                f"{store.place}: the type of {', '.join(columns)} must change, so the sink must "
                f"create the view {name} again, which belongs to {owner}; drop the view, or allow "
                "it with" + to_paste(f"GRANT {quote(owner)} TO {quote(user)}")
            )
        yield _View(name, kind, [each for (each,) in run(STATEMENTS_QUERY, oid, kind)])


@contextmanager
def _blaming(store: PostgresStore, columns: Collection[str], view: _View) -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        if is_temporary(error):
            raise
        raise ClientError(
            f"{store.place}: the type of {', '.join(columns)} must change, but the view "
            f"{view.name} can't be created again for it: {reason_of(error)}. Drop that view, "
            "start the sink, and create it for the new type"
        ) from None
