"""A SQLite database for what may not fit into memory.

Its file has no name, so a crash leaves nothing behind. A small one never leaves SQLite's cache.
"""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

from raftlog.clients.connection.errors import ClientError


def temporary_database(schema: str, *, owner: object) -> sqlite3.Connection:
    """Return a database that is closed with its owner. After an error, its content is undefined."""
    # The sinks of a pattern take their turns on different threads.
    database = sqlite3.connect("", check_same_thread=False)
    weakref.finalize(owner, database.close)
    database.executescript(f"PRAGMA journal_mode = OFF; {schema}")
    return database


@contextmanager
def temporary_file_errors() -> Iterator[None]:
    """Raise ClientError instead of SQLite's errors. It also decorates a plain function."""
    try:
        yield
    except sqlite3.Error as error:
        raise ClientError(
            f"can't use a temporary file: {error}; "
            "set TMPDIR to a directory with room for the table"
        ) from None
