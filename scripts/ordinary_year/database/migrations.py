"""Seeded random migrations of one table: what Django, Rails and Alembic do to columns."""

from __future__ import annotations

from random import Random
from typing import Any, Final

import psycopg

from .load import value_of

# The name in `pg_type` of each type that a new column may have.
TYPES: Final = {
    "boolean": "bool",
    "integer": "int4",
    "bigint": "int8",
    "double precision": "float8",
    "numeric(12,2)": "numeric",
    "numeric": "numeric",
    "text": "text",
    "varchar(20)": "varchar",
    "date": "date",
    "timestamptz": "timestamptz",
    "uuid": "uuid",
    "jsonb": "jsonb",
    "bytea": "bytea",
    "integer[]": "_int4",
}
# What a column `{c}` of a type can become. Any column can also become text.
RETYPINGS: Final = {
    "bool": ["integer USING {c}::integer"],
    "int4": ["bigint", "boolean USING {c} % 2 = 0", "integer USING {c} / 2"],
    "int8": ["numeric(24,2)"],
    "float8": ["numeric(12,2)"],
    "numeric": ["double precision", "numeric(30,1)"],
    "varchar": ["varchar(200)"],
    "text": ["integer USING length({c})", "text USING upper({c})"],
    "date": ["timestamp", "timestamptz"],
    "timestamptz": ["date"],
}
COLUMNS_MIN: Final = 3
COLUMNS_QUERY: Final = """
SELECT attname::text, typname::text FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
WHERE attrelid = %s::regclass AND attnum > 0 AND NOT attisdropped AND attname <> 'id'
ORDER BY attnum
"""


def migrate(connection: psycopg.Connection[Any], table: str, random: Random) -> list[str]:
    """Apply one to three steps in one transaction, and return their statements."""
    applied = []
    with connection.transaction():
        for _ in range(random.randint(1, 3)):
            columns = dict(connection.execute(COLUMNS_QUERY, [table]).fetchall())
            for change in _step(columns, random):
                applied.append(f"ALTER TABLE {table} {change}")
                connection.execute(applied[-1])
    return applied


def _step(columns: dict[str, str], random: Random) -> list[str]:
    new = f"c{random.randrange(10**6)}"
    if len(columns) <= COLUMNS_MIN:
        return _added(new, random)
    old, other = random.sample(sorted(columns), 2)
    retyping = random.choice([*RETYPINGS.get(columns[old], ()), "text"]).format(c=old)
    steps = [
        _added(new, random),
        [f"ADD {new} uuid DEFAULT gen_random_uuid()"],
        [f"DROP {old}"],
        [f"DROP {old}", *_added(old, random)],
        [f"RENAME {old} TO {new}"],
        [f"RENAME {old} TO {new}", f"RENAME {other} TO {old}", f"RENAME {new} TO {other}"],
        [f"ALTER {old} DROP DEFAULT", f"ALTER {old} TYPE {retyping}"],
        [f"ALTER {old} DROP NOT NULL"],
    ]
    return random.choices(steps, weights=(3, 1, 2, 1, 2, 1, 4, 1))[0]


def _added(name: str, random: Random) -> list[str]:
    kind = random.choice(sorted(TYPES))
    if random.random() < 0.3:
        return [f"ADD {name} {kind}"]
    # Django drops the default at once, so the catalog no longer shows it.
    default = value_of(TYPES[kind], random)
    return [f"ADD {name} {kind} NOT NULL DEFAULT ({default})", f"ALTER {name} DROP DEFAULT"]
