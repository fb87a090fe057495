"""Ends a stream that would keep PostgreSQL from shutting down.

A fast shutdown ends all sessions, and then waits until each stream has confirmed what it was sent.
A capture that waits for its cluster can't confirm that. The slot keeps those changes, so the stream
may end instead. A thread does this, because any request to the cluster can block the capture.

A slow cluster alone does not end the stream, since the next one must decode its WAL again.
"""

from __future__ import annotations

import socket
import threading
import time
from contextlib import suppress
from typing import Final

import psycopg

from .connections import Connection

UNREAD_S_MAX: Final = 2.0  # A capture that reads its stream notices a shutdown by itself.
CHECK_INTERVAL_S: Final = 1.0


class ShutdownWatch:
    """Disconnects an unread `stream` once the server has ended the ordinary `session`."""

    def __init__(self, stream: Connection, *, session: Connection) -> None:
        self._session = session
        # After an error, libpq closes its descriptor, and another socket may get that number.
        self._socket = socket.socket(fileno=socket.dup(stream.fileno()))
        self._read_s = time.monotonic()
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="shutdown watch", daemon=True)
        self._thread.start()

    def note_read(self) -> None:
        self._read_s = time.monotonic()

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join()
        self._socket.close()

    def _watch(self) -> None:
        while not self._is_closed.wait(CHECK_INTERVAL_S):
            if time.monotonic() - self._read_s >= UNREAD_S_MAX and self._has_session_ended():
                with suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)
                return

    def _has_session_ended(self) -> bool:
        # psycopg lets threads share a connection. An empty query changes no open transaction.
        with suppress(psycopg.Error):
            self._session.execute("")
        return self._session.closed
