"""Asks PostgreSQL for its answer to the text of a view."""

from __future__ import annotations

from typing import Final, NamedTuple

import psycopg

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.captured.values import ValueType
from raftlog.pipelines.jobs.capture.catalog import Types
from raftlog.pipelines.jobs.capture.connections import (
    Connection,
    database_errors,
    is_temporary,
    reason_of,
)
from raftlog.pipelines.tables.columns import OF_RECORD

from .database_table import briefly

CURSOR: Final = "raftlog_view"
SET_LOCAL: Final = (
    "SELECT set_config('TimeZone', %s, true), set_config('statement_timeout', %s, true)"
)


class Column(NamedTuple):
    name: str
    type: ValueType
    values: list[str | None]  # As PostgreSQL prints them.


def answer_to(connection: Connection, text: str, *, zone: str, limit_s: float) -> list[Column]:
    """Run one query in a transaction that only reads. Raises ClientError."""

    def read() -> psycopg.pq.abc.PGresult | None:
        connection.execute(SET_LOCAL, [zone, str(int(limit_s * 1000))])
        # The operators of an extension such as citext are outside of pg_catalog.
        connection.execute("SET LOCAL search_path TO DEFAULT; SET LOCAL cursor_tuple_fraction = 1")
        # A named cursor takes only a single SELECT, however DuckDB has split the text.
        with connection.cursor(CURSOR) as cursor:
            cursor.execute(text.encode())
            return connection.execute(f"FETCH ALL FROM {CURSOR}").pgresult

    with database_errors():
        try:
            result = briefly(connection, read, subject="a table of the view")
        except psycopg.errors.QueryCanceled:
            raise ClientError(
                f"PostgreSQL has not answered in {limit_s:g} seconds; give a longer --timeout"
            ) from None
        except psycopg.Error as error:
            if is_temporary(error):
                raise
            raise InvalidArgument(
                f"PostgreSQL refuses the query: {reason_of(error)}; "
                "--query can give the same question in words that PostgreSQL accepts"
            ) from None
        assert result is not None
        types = Types(connection)
        columns = []
        for place in range(result.nfields):
            cells = (result.get_value(row, place) for row in range(result.ntuples))
            values = [None if cell is None else cell.decode() for cell in cells]
            name = (result.fname(place) or b"").decode()
            columns.append(Column(name, types.of(result.ftype(place), -1), values))
    return [column for column in columns if column.name not in OF_RECORD]
