"""The SQL that `raftlog capture --print-set-up` prints: set_up.sql, with a capture's names."""

from __future__ import annotations

from collections.abc import Iterable
from importlib.resources import files

from raftlog.base.version import VERSION
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.clients.connection.errors import InvalidArgument

from .connections import parse_url
from .options import SCHEMA_DEFAULT, CaptureOptions, matches


def set_up_sql(options: CaptureOptions) -> str:
    """Return the set-up as one transaction, without connecting. Raises InvalidArgument."""
    user = parse_url(options.url).get("user")
    if not user:
        raise InvalidArgument(
            "--print-set-up needs the capture's user in the URL, as in postgresql://cdc@db/shop"
        )
    template = files(__package__).joinpath("set_up.sql").read_text(encoding="utf-8")
    return template.format(
        version=VERSION,
        slot=options.slot,
        user=_identifier(user),
        schemas=", ".join(map(_literal, _schemas_of(options.tables))),
    )


def _schemas_of(tables: Iterable[str]) -> list[str]:
    # A pattern for schemas could match those of PostgreSQL itself, or of its extensions.
    schemas: set[str] = set()
    for table in tables:
        schema = table.partition(".")[0]
        if not is_pattern(schema):
            schemas.add(schema)
        elif matches(SCHEMA_DEFAULT, schema):
            schemas.add(SCHEMA_DEFAULT)
    return sorted(schemas)


def _identifier(name: str) -> str:
    escaped = name.replace('"', '""')
    return f'"{escaped}"'


def _literal(text: str) -> str:
    """Return a string for the body of a function, which `$$` would end."""
    escaped = text.replace("\\", "\\\\").replace("'", "''").replace("$", "\\x24")
    return f"E'{escaped}'"
