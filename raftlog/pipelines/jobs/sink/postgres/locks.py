"""Takes the lock for ALTER TABLE without making other readers wait behind a long report.

PostgreSQL queues each new reader behind a request for that lock. So the sink first waits outside
the queue, until the transactions that use the table have ended. Only then does it queue, and only
for about as long as those have taken.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import psycopg

from raftlog.clients.connection.errors import Unreachable
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.jobs.runtime.failures import explained

from .database import Database

WAIT_S: Final = 5.0  # After this, the sink reports the wait, and other tables get their turns.
QUEUE_S_MIN: Final = 0.1
QUEUE_S_MAX: Final = 5.0
POLL_S: Final = 0.05
# An SIReadLock blocks nothing, and outlives its transaction.
HOLDERS_QUERY: Final = """
SELECT virtualtransaction, pid FROM pg_locks
WHERE relation IN (SELECT to_regclass(name)::oid FROM unnest($1::text[]) name)
AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
AND granted AND mode <> 'SIReadLock' AND pid IS DISTINCT FROM pg_backend_pid()
"""
# The locks that can keep a sink from writing. A lock of rows shows only as a weak lock of their
# table. All sinks have such a lock on the table of states, so it does not count there.
BLOCKERS_QUERY: Final = """
SELECT pid, mode NOT LIKE 'Row%' AND mode <> 'ShareUpdateExclusiveLock' AS is_strong
FROM pg_locks
WHERE (relation IN (SELECT to_regclass(name)::oid FROM unnest($1::text[]) name)
    OR relation = to_regclass($2)::oid AND mode NOT LIKE 'Row%')
AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
AND locktype = 'relation' AND mode NOT IN ('AccessShareLock', 'SIReadLock')
AND pid IS DISTINCT FROM pg_backend_pid()
ORDER BY is_strong DESC, granted DESC
"""


def blocker_of(database: Database, tables: Sequence[str], states: str) -> int | None:
    """Return the process that a write has just waited for, unless that is in doubt."""
    with suppress(psycopg.Error):
        locks = database.run(BLOCKERS_QUERY, list(tables), states)
        pids: list[int | None] = [pid for pid, _ in locks]
        if len(set(pids)) == 1 or any(is_strong for _, is_strong in locks):
            return pids[0]
    return None


class ViewLock(NamedTuple):
    name: str  # As SQL, like the owner.
    owner: str


class TableLock:
    """The exclusive lock of a table and some views. Use it within a transaction.

    The methods raise Unreachable and psycopg.Error.
    """

    def __init__(self, database: Database, table: str, views: Sequence[ViewLock] = ()) -> None:
        """`table` is SQL. Each view comes before all that it uses, as readers lock them."""
        self._database = database
        self._table = table
        self._views = views

    def take(self, *, wait_s: float = 0) -> None:
        """Lock them until the transaction ends. Try for `wait_s`, if that is more than WAIT_S."""
        deadline_s = time.monotonic() + max(wait_s, WAIT_S)
        while True:
            waited_s = self._wait_for_holders(deadline_s)
            with suppress(psycopg.errors.LockNotAvailable):
                self._queue(min(QUEUE_S_MIN + 2 * waited_s, QUEUE_S_MAX))
                return
            if time.monotonic() >= deadline_s:
                raise self._blocked("the transactions that use it")

    def check(self) -> None:
        """Raise Unreachable if a long transaction has the table. Keep no lock."""
        with self._database.connection.transaction(force_rollback=True):
            self._wait_for_holders(time.monotonic() + WAIT_S)

    def _wait_for_holders(self, deadline_s: float) -> float:
        """Wait for the transactions that have a lock now. Return how long that has taken."""
        # This blocks no reader or writer, but makes an autovacuum give way.
        self._database.run(f"LOCK TABLE {self._table} IN SHARE UPDATE EXCLUSIVE MODE")
        started_s = time.monotonic()
        holders = self._holders()
        while holders:
            if time.monotonic() >= deadline_s:
                _, pid = holders.pop()
                holder = f"the transaction of process {pid}" if pid else "a prepared transaction"
                raise explained(self._blocked(holder), pid=pid or 0)
            time.sleep(POLL_S)
            holders &= self._holders()
        return time.monotonic() - started_s

    def _holders(self) -> set[tuple[str, int | None]]:
        names = [self._table, *(view.name for view in self._views)]
        return set(self._database.run(HOLDERS_QUERY, names))

    def _queue(self, timeout_s: float) -> None:
        run = self._database.run
        ((usual_timeout,),) = run("SHOW lock_timeout")
        with self._database.connection.transaction():
            run(f"SET LOCAL lock_timeout = {round(timeout_s * 1000)}")
            for view in self._views:
                # This changes nothing. LOCK would also lock all other tables that the view uses.
                run(f"ALTER TABLE {view.name} OWNER TO {view.owner}")
            run(f"LOCK TABLE {self._table}")
            run("SELECT set_config('lock_timeout', $1, true)", usual_timeout)

    def _blocked(self, holder: str) -> Unreachable:
        error = Unreachable(f"{self._table} must be altered, which waits for {holder} to end")
        return explained(error, Cause.TABLE_LOCKED, system="postgres")
