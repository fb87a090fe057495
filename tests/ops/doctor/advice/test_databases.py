"""Jobs that read or write PostgreSQL."""

from __future__ import annotations

import os

import pytest
from clusters.postgres_server import installations

from raftlog import Record
from raftlog.pipelines.jobs.capture import rereads
from tests.pipelines.jobs.capture.databases import Database
from tests.waiting import eventually

from .jobs import run_jobs
from .stage import Stage
from .table import row

pytestmark = pytest.mark.long


@row("target-not-writable", "table-locked", "rows-deleted")
def test_the_table_of_a_sink_breaks_in_one_way_after_the_other(
    stage: Stage, database: Database
) -> None:
    def add_row(number: int) -> None:
        stage.admin.produce("orders", [Record({"n": number}, key=str(number))])

    def wait_for_rows(count: int) -> None:
        query = "SELECT count(*) FROM orders"
        eventually(lambda: database.value(query) == count, ignoring=Exception)

    programs = installations()[database.server.version]
    stage.patch.setenv("PATH", f"{programs}{os.pathsep}{os.environ['PATH']}")
    database.run("CREATE ROLE lake LOGIN SUPERUSER")
    url = database.server.url(database.name, "lake")
    stage.start()
    stage.run("topics", "create", "orders", "-p", "1")
    add_row(1)
    database.run("ALTER ROLE lake SET default_transaction_read_only = on")
    run_jobs(stage, f'[lake]\nsink = "orders"\npostgres = "{url}"\nupsert = true\ninterval = 1')
    stage.follow("read-only", loses=["offsets *"])
    wait_for_rows(1)

    with database.server.connect(database.name) as blocker:
        blocker.execute("BEGIN; LOCK TABLE orders")
        add_row(2)
        stage.follow("holds a lock", loses=["offsets *"])
        blocker.close()
    wait_for_rows(2)

    database.run("DELETE FROM orders")
    add_row(3)
    stage.follow("has a gap", without=["dismiss"], loses=["offsets *"])
    wait_for_rows(3)


@row("snapshot-needed", "source-table-gone", "slot-unread")
def test_a_captured_table_is_rewritten_and_dropped(stage: Stage, database: Database) -> None:
    def capture() -> None:
        options = ("--prefix=shop", "--until-end")
        stage.run("capture", database.url, "public.*", *options, status=None)

    def query() -> None:
        text = 'select count(*) n from "shop.public.a"'
        stage.run(
            "sql", text, "--latest-rows=shop.public.a", "--into=counts", "--until-end", status=None
        )

    for table in "ab":
        database.run(f"CREATE TABLE {table} (id int PRIMARY KEY, n int)")
        database.run(f"INSERT INTO {table} VALUES (1, 1)")
    stage.patch.setattr(rereads, "TABLE_BYTES_MAX", -1)  # A small table is read again unasked.
    stage.start()
    capture()
    database.run("ALTER TABLE b ALTER n TYPE text USING 'new'")
    capture()
    stage.follow("differs from its source", then=capture)
    assert "new" in stage.run("consume", "shop.public.b")

    query()
    database.run("DROP TABLE a")
    capture()
    query()
    stage.follow("has a gap")

    stage.follow("does not read its replication slot", loses=["records _capture.*"])
    assert database.value("SELECT count(*) FROM pg_replication_slots") == 0
