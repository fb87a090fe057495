"""Runs a command without blocking, and reads the data that it streams.

psycopg has no interface for replication, so this uses its wrapper of libpq. Snapshots use it too,
because the caller can then report and stop while it waits. All methods raise psycopg.Error.
"""

from __future__ import annotations

import selectors
from collections.abc import Callable, Iterator
from typing import Final

from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult

from .connections import Connection

WAIT_S: Final = 0.2


class CopyStream:
    """One command at a time on a connection. Closing the connection abandons the command."""

    def __init__(self, connection: Connection) -> None:
        self.has_ended = False
        self._libpq = connection.pgconn

    def run(self, command: str, on_wait: Callable[[], object]) -> list[str | None]:
        """Return the first row of the result, or nothing as soon as the command streams."""
        self.has_ended = False
        self._libpq.send_query(command.encode())
        self._flush()
        result = self._next_result(on_wait)
        if result is None or result.status in (ExecStatus.COPY_OUT, ExecStatus.COPY_BOTH):
            return []
        self._next_result(on_wait)
        cells = [result.get_value(0, index) for index in range(result.nfields)]
        return [None if cell is None else bytes(cell).decode() for cell in cells]

    def receive(self, wait_s: float) -> Iterator[bytes]:
        """Yield the messages or rows that have arrived. If there are none, wait for some."""
        next_data = self._libpq.get_copy_data
        size_bytes, data = next_data(1)
        if size_bytes == 0:
            self._wait(selectors.EVENT_READ, wait_s)
            self._libpq.consume_input()
            size_bytes, data = next_data(1)
        while size_bytes > 0:
            yield bytes(data)
            size_bytes, data = next_data(1)
        if size_bytes < 0:
            # The data also ends if the command fails midway. Only its result tells the two apart.
            result = self._next_result(lambda: None)
            if result is not None and result.status != ExecStatus.COPY_IN:
                self._next_result(lambda: None)
            self.has_ended = True

    def send(self, data: bytes) -> None:
        self._libpq.put_copy_data(data)
        self._flush()

    def _flush(self) -> None:
        while self._libpq.flush():
            self._wait(selectors.EVENT_WRITE, WAIT_S)

    def _next_result(self, on_wait: Callable[[], object]) -> PGresult | None:
        while self._libpq.is_busy():
            if not self._wait(selectors.EVENT_READ, WAIT_S):
                on_wait()
            self._libpq.consume_input()
        result = self._libpq.get_result()
        if result is not None and result.status == ExecStatus.FATAL_ERROR:
            raise error_from_result(result)
        return result

    def _wait(self, event: int, wait_s: float) -> bool:
        # Unlike `select`, `poll` takes any file descriptor. Windows has only `select`.
        with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:
            selector.register(self._libpq.socket, event)
            return bool(selector.select(wait_s))
