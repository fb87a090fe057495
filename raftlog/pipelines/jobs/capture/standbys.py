"""Asks the standbys in a capture's URL whether they would have its slot after a failover."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

import psycopg

from raftlog.clients.connection.errors import ClientError

from .connections import open_connection, servers_of
from .database import APPLICATION, FAILOVER_VERSION, Database
from .options import CaptureOptions

CONNECT_S_MAX: Final = 2  # The stream waits meanwhile. This is the shortest timeout of libpq.
INTERVAL_S: Final = 30.0
UNREACHABLE_INTERVAL_S: Final = 300.0
# A promotion drops a temporary copy.
LACKS_SLOT_QUERY: Final = """
SELECT pg_catalog.pg_is_in_recovery() AND NOT EXISTS (
    SELECT FROM pg_catalog.pg_replication_slots
    WHERE slot_name = %s AND synced AND NOT temporary AND invalidation_reason IS NULL
)
"""


class Standbys:
    """The other servers of a URL that names several. It asks each only now and then."""

    def __init__(self, options: CaptureOptions, database: Database) -> None:
        self._options = options
        self._servers = servers_of(options.url) if database.version >= FAILOVER_VERSION else []
        self._due_s = [0.0] * len(self._servers)
        self._lacking: dict[int, str] = {}  # The name of each such server, by its index.

    def without_slot(self) -> list[str]:
        """Return HOST:PORT of each standby that answers, and has no lasting copy of the slot."""
        for index, due_s in enumerate(self._due_s):
            if time.monotonic() >= due_s:
                self._ask(index)
        return sorted(self._lacking.values())

    def _ask(self, index: int) -> None:
        self._lacking.pop(index, None)
        interval_s = UNREACHABLE_INTERVAL_S
        with (
            suppress(ClientError, psycopg.Error),
            open_connection(
                self._options.url,
                application=APPLICATION,
                target_session_attrs="any",
                connect_timeout=str(CONNECT_S_MAX),
                **self._servers[index],
            ) as connection,
        ):
            if connection.execute(LACKS_SLOT_QUERY, [self._options.slot]).fetchone() == (True,):
                self._lacking[index] = f"{connection.info.host}:{connection.info.port}"
            interval_s = INTERVAL_S
        self._due_s[index] = time.monotonic() + interval_s
