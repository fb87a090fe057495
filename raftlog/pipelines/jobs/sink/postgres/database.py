"""The connections of a sink to PostgreSQL.

Nothing outlives a transaction: no setting, lock, cursor, prepared statement or temporary table. A
pooler such as PgBouncer may give the session to the application after each commit.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import psycopg

from raftlog.pipelines.jobs.capture.connections import (
    Connection,
    local_settings,
    open_connection,
    parse_url,
)

SETTINGS: Final = {
    # The database ends the transaction of a frozen sink, so that another can continue.
    "idle_in_transaction_session_timeout": "120s",
    # No timeout ends a statement that waits for the sink, such as COPY. With these settings, the
    # database notices within a minute that the sink's host has vanished, and releases the lock.
    "tcp_keepalives_idle": "20",
    "tcp_keepalives_interval": "5",
    "tcp_keepalives_count": "4",
    "tcp_user_timeout": "60000",
}


class Database(threading.local):
    """Each thread has its own connection. It is opened when it is needed, also after an outage."""

    def __init__(self, url: str, *, lock_wait_ms: int | None = None) -> None:
        parts = parse_url(url)
        server = ":".join(parts[name] for name in ("service", "host", "port") if name in parts)
        self.address = f"{server}/{parts.get('dbname', '')}"
        self._url = url
        self._settings = SETTINGS | ({"lock_timeout": str(lock_wait_ms)} if lock_wait_ms else {})
        self._connection: Connection | None = None
        self.is_in_transaction = False

    @property
    def connection(self) -> Connection:
        """The connection, which has the sink's settings only within `transaction`."""
        if self._connection is None:
            self._connection = open_connection(self._url, application="raftlog sink")
            self._connection.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        return self._connection

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Begin a transaction with the sink's settings, unless one is open."""
        if self.is_in_transaction:
            yield
            return
        with ExitStack() as stack:
            was_open = self._connection is not None
            try:
                self._begin(stack)
            except psycopg.Error:
                if not was_open or not self.connection.closed:
                    raise
                # A server or a pooler may close a connection that is idle. That is no outage.
                stack.close()
                self.close()
                self._begin(stack)
            self.is_in_transaction = True
            try:
                yield
            finally:
                self.is_in_transaction = False

    def _begin(self, stack: ExitStack) -> None:
        connection = self.connection
        stack.enter_context(connection.transaction())
        settings = local_settings(connection, self._settings)
        connection.execute(f"{settings}; SET CONSTRAINTS ALL IMMEDIATE")

    def run(self, statement: str, *parameters: Any) -> list[tuple[Any, ...]]:
        """Run a statement with the parameters $1, $2 …, so that a % in a name means nothing."""
        with self.transaction(), psycopg.RawCursor(self.connection) as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchall() if cursor.description else []

    def change(self, statement: str, *parameters: Any) -> int:
        """Run a statement as `run` does, and return the number of rows that it has changed."""
        with self.transaction(), psycopg.RawCursor(self.connection) as cursor:
            return cursor.execute(statement, parameters or None).rowcount

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
