"""A sink writes through PgBouncer in transaction mode, and leaves nothing in its sessions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from clusters.pooler import Pooler

from raftlog.ops.local.ports import free_ports
from raftlog.pipelines.jobs.sink.postgres.database import Database as SinkDatabase
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.envelopes import change

from .targets import Target

SESSION = """
SELECT name, setting FROM pg_settings WHERE source = 'session' AND name <> 'application_name'
UNION ALL SELECT 'table', relname FROM pg_class WHERE relnamespace = pg_my_temp_schema()
UNION ALL SELECT 'statement', statement FROM pg_prepared_statements
UNION ALL SELECT 'cursor', statement FROM pg_cursors WHERE is_holdable
UNION ALL SELECT 'lock', mode FROM pg_locks WHERE locktype = 'advisory'
ORDER BY 1, 2
"""


def leftovers(url: str) -> list[tuple[Any, ...]]:
    """Return what the next client of a pool finds in its session."""
    with psycopg.connect(url, autocommit=True) as connection:
        return connection.execute(SESSION).fetchall()


@pytest.fixture
def pool(database: Database) -> Iterator[str]:
    """The URL of a pool that gives the same session to all its clients."""
    if not Pooler.is_installed():
        pytest.skip("PgBouncer is not installed")
    with Pooler(database.server, port=free_ports(1)[0], session_count=1) as pooler:
        yield pooler.url(database.name)


def test_the_settings_of_a_sink_end_with_its_transaction(database: Database) -> None:
    sink = SinkDatabase(database.url, lock_wait_ms=1234)
    try:
        assert sink.run("SHOW lock_timeout") == [("1234ms",)]
        changed = "SELECT name FROM pg_settings WHERE source = 'session'"
        assert sink.connection.execute(changed).fetchall() == []
    finally:
        sink.close()


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--upsert",)])
@pytest.mark.parametrize("table", ["orders", "*"])
@pytest.mark.soak_except("orders-options0", "*-options1")
def test_the_next_client_of_a_pool_finds_its_session_unchanged(
    target: Target, database: Database, pool: str, table: str, options: tuple[str, ...]
) -> None:
    before = leftovers(pool)
    many = [change("c", key, n=key) for key in range(5000)]
    for records in (many, [change("u", 1, n=-1)], [change("d", 2)]):
        target.admin.produce(target.topic, records)
        run_here("sink", f"{database.name}.{table}", "--postgres", pool, "--until-end", *options)
    assert database.value("SELECT count(*) FROM orders") == (4999 if options else 5002)
    assert leftovers(pool) == before
