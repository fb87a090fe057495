"""Finds the time zone that the server's and the database's settings give to a new session."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from psycopg.errors import InvalidParameterValue

from raftlog.clients.records.captured.time_zones import name_for

from .connections import Connection

type OpenSession = Callable[[], Connection]

# The setting of ALTER DATABASE wins over that of ALTER ROLE ALL.
DATABASE_QUERY: Final = """
SELECT substr(setting, length('timezone=') + 1)
FROM pg_db_role_setting, unnest(setconfig) AS setting
WHERE setrole = 0 AND setting ILIKE 'timezone=%'
    AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
ORDER BY setdatabase DESC LIMIT 1
"""
DEFAULT_QUERY: Final = """
SELECT setting, source, has_table_privilege('pg_file_settings', 'SELECT')
    AND has_function_privilege('pg_show_all_file_settings()', 'EXECUTE')
FROM pg_settings WHERE name = 'TimeZone'
"""
FILE_QUERY: Final = "SELECT setting FROM pg_file_settings WHERE name ILIKE 'timezone' AND applied"
OFFSETS_QUERY: Final = """
SELECT current_setting('TimeZone'), array_agg(DISTINCT extract(timezone FROM moment)::int)
FROM generate_series(now(), now() + interval '1 year', interval '1 month') AS moment
"""
OF_SERVER: Final = ("default", "environment variable", "configuration file", "command line")
OF_DATABASE: Final = ("database", "global")


def read_time_zone(connection: Connection, open_session: OpenSession | None = None) -> str:
    """Return the zone of this user or client if that hides the server's. Raises psycopg.Error.

    A connection that may be older than the database's settings needs `open_session`.
    """
    with connection.transaction():
        row = connection.execute(DATABASE_QUERY).fetchone()
        if not (row and _use_zone(connection, row[0])):
            _use_zone(connection, _zone_of_server(connection, open_session))
        ((spelled, offsets_s),) = connection.execute(OFFSETS_QUERY).fetchall()
    return name_for(spelled, offsets_s)


def _use_zone(connection: Connection, zone: str) -> bool:
    """Return False if an upgrade has removed this name. New sessions ignore the setting, too."""
    try:
        with connection.transaction():
            connection.execute("SELECT set_config('TimeZone', %s, true)", [zone])
    except InvalidParameterValue:
        return False
    return True


def _zone_of_server(connection: Connection, open_session: OpenSession | None) -> str:
    zone, source, may_read_files = _default_of(connection)
    if open_session and source in OF_DATABASE:  # That setting was removed after this session began.
        with open_session() as session, session.transaction():
            zone, source, _ = _default_of(session)
    if source in OF_SERVER:
        return zone
    row = connection.execute(FILE_QUERY).fetchone() if may_read_files else None
    return row[0] if row else zone


def _default_of(connection: Connection) -> tuple[str, str, bool]:
    connection.execute("SET LOCAL TimeZone TO DEFAULT")
    ((zone, source, may_read_files),) = connection.execute(DEFAULT_QUERY).fetchall()
    return zone, source, may_read_files
