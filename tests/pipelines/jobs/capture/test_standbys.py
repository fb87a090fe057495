"""The manual's recipe for a failover, on a real primary and standby."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters.postgres_server import HOST, VERSIONS, PostgresServer

import raftlog
from tests.waiting import eventually

from .captures import Pipeline
from .databases import Database
from .fixtures import installed
from .test_capture_losses import ORDERS, UPDATE

MANUAL = Path(raftlog.__file__).parent / "docs/reference/capture-reference.md"
RELOAD = "SELECT pg_reload_conf()"


@pytest.fixture(scope="module")
def version() -> int:
    return installed(VERSIONS[-1])


@pytest.fixture(autouse=True)
def _reset_settings(database: Database) -> Iterator[None]:
    yield
    database.run("ALTER SYSTEM RESET ALL", RELOAD)


def recipe(primary: PostgresServer) -> list[list[str]]:
    """Return the statements of each step."""
    section = MANUAL.read_text().partition("### Failover\n")[2].partition("\n#")[0]
    section = section.replace(
        "host=db1 user=replicator", f"host={HOST} port={primary.port} user=postgres"
    )
    blocks = re.findall(r"```sql\n(.*?)```", section, re.DOTALL)
    return [block.split(";")[:-1] for block in blocks]


@pytest.mark.long
def test_the_recipe_keeps_the_slot(pipeline: Pipeline) -> None:
    name = pipeline.database.name
    with PostgresServer(pipeline.database.server.version) as primary:
        primary.create_database(name)
        old = Database(primary, name)
        old.run(ORDERS)
        create_slot, set_up_standby, wait_for_standby, after_failover, rejoin = recipe(primary)
        old.run(*create_slot, *wait_for_standby)  # The standby inherits the setting.
        standby = PostgresServer(primary.version)
        del standby.settings["wal_level"]  # The guide sets it only on the primary.
        source = f"--dbname=host={HOST} port={primary.port} user=postgres"
        options = ["--write-recovery-conf", "--slot=standby1", "--checkpoint=fast", "--no-sync"]
        standby.run_program("pg_basebackup", source, *options, f"-D{standby.data}")
        with standby:
            new = Database(standby, name)
            hosts = f"{HOST}:{standby.port},{HOST}:{primary.port}"
            url = f"postgresql://postgres@{hosts}/{name}?target_session_attrs=primary"

            def capture() -> str:
                return pipeline.command("capture", url, "orders", "--until-end")

            def has_copy(writable: Database) -> bool:
                writable.run(UPDATE, "SELECT pg_log_standby_snapshot()")
                return "has no lasting copy" not in capture()

            assert f"the standby {HOST}:{standby.port} has no lasting copy" in capture()
            pipeline.command("capture", url, "orders", "--until-end", "--prefix=other")
            assert "dropped" in pipeline.command("jobs", "remove", "other", "--yes")
            new.run(*set_up_standby)
            standby.stop()
            standby.start()
            eventually(lambda: has_copy(old))

            old.run(UPDATE)
            primary.stop()
            new.run("SELECT pg_promote()", UPDATE)
            promoted = Pipeline(new, pipeline.servers)
            with promoted.running("orders") as running:
                running.wait_for(lambda: "standby1 does not exist" in (running.report.error or ""))
                new.run(*after_failover)
                running.wait_until_caught_up()
            new.run(UPDATE)
            capture()

            (primary.data / "standby.signal").touch()
            primary.start()
            assert f"the standby {HOST}:{primary.port} has no lasting copy" in capture()
            new.run(*create_slot, *wait_for_standby)
            old.run(*rejoin, *recipe(standby)[1], RELOAD)
            eventually(lambda: has_copy(new))
            assert old.run("SELECT synced FROM pg_replication_slots") == [(True,)]
            assert promoted.ops("orders") == "r" + "u" * new.value("SELECT n FROM orders")
            assert promoted.is_equal("orders")


def test_it_names_the_slot_that_holds_its_changes_back(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.stream.PATIENCE_S", 0.2)
    database = pipeline.database
    database.run(ORDERS, "SELECT pg_create_physical_replication_slot('site', true)")
    pipeline.capture("orders")
    database.run("ALTER SYSTEM SET synchronized_standby_slots = 'Site'", RELOAD)
    eventually(lambda: database.value("SHOW synchronized_standby_slots"))
    database.run(UPDATE)
    with pipeline.running("orders") as capture:
        error = capture.wait_for(lambda: capture.report.error)
        assert "the slot site has no standby connected" in error
        assert pipeline.ops("orders") == "r"
        database.run(*re.findall(r"(?:ALTER SYSTEM|SELECT) [^;]*", error))
        capture.wait_until_caught_up()
    assert pipeline.ops("orders") == "ru"


def test_an_idle_slot_gets_the_reason_of_postgresql(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(ORDERS)
    pipeline.capture("orders")
    database.run("ALTER SYSTEM SET idle_replication_slot_timeout = '1s'", RELOAD)
    lost = "SELECT FROM pg_replication_slots WHERE plugin = 'pgoutput' AND wal_status = 'lost'"
    eventually(lambda: database.run("CHECKPOINT", lost))
    output = pipeline.capture("orders", status=1)
    assert "(idle_timeout), because it was unused for longer than idle_replication_slot" in output
