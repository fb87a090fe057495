"""Waits until queries see a transaction. The stream has its commit before they do."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from typing import Final

from raftlog.clients.connection.errors import Unreachable

from .connections import Connection

VISIBLE_S_MAX: Final = 5.0
POLL_S: Final = 0.005
XID_COUNT: Final = 2**32


def wait_until_visible(
    connection: Connection, xids: Collection[int], on_wait: Callable[[], object] = lambda: None
) -> None:
    """Raises Unreachable and psycopg.Error."""
    deadline_s = time.monotonic() + VISIBLE_S_MAX
    while True:
        (snapshot,) = connection.execute("SELECT pg_current_snapshot()::text").fetchall()
        if sees_all(snapshot[0], xids):
            return
        if time.monotonic() >= deadline_s:
            raise Unreachable("a commit in the database waits for a synchronous standby")
        on_wait()
        time.sleep(POLL_S)


def sees_all(snapshot: str, xids: Collection[int]) -> bool:
    """True if a `pg_snapshot` shows these committed transactions, whose ids have only 32 bits."""
    _, next_xid, running = snapshot.split(":")
    running_xids = {int(each) % XID_COUNT for each in running.split(",") if each}
    return all(
        xid not in running_xids and (xid - int(next_xid)) % XID_COUNT >= XID_COUNT // 2
        for xid in xids
    )
