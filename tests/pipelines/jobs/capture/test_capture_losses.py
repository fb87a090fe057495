"""After a failure, a capture continues exactly where it was, or it stops with the reason."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from clusters.postgres_server import HOST, VERSIONS, PostgresServer, installations

from raftlog.clients.connection.errors import Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.ranges import offsets_of
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.jobs.capture import events
from raftlog.pipelines.jobs.capture.checks import measure_slot
from raftlog.pipelines.jobs.capture.options import CaptureOptions
from raftlog.pipelines.jobs.capture.stream import Stream
from raftlog.pipelines.jobs.capture.writer import Writer
from raftlog.testing import Cluster
from tests.pipelines.jobs.deciding import Attempts
from tests.waiting import PATIENT, eventually

from .captures import Pipeline
from .databases import Database
from .versions import ci_on_newest, ci_on_oldest

pytestmark = pytest.mark.failover

ORDERS = "CREATE TABLE orders (id int PRIMARY KEY, n int); INSERT INTO orders VALUES (1, 0)"
UPDATE = "UPDATE orders SET n = n + 1"


@pytest.fixture(scope="module")
def version(each_version: int) -> int:
    return each_version


def check_stop_and_repair(pipeline: Pipeline, reason: str) -> None:
    before = pipeline.events("orders")
    output = pipeline.capture("orders", status=1)
    assert reason in output
    assert "--accept-loss" in output
    assert pipeline.events("orders") == before

    pipeline.capture("orders", "--accept-loss")
    pipeline.database.run(UPDATE)
    pipeline.capture("orders")
    assert pipeline.is_equal("orders")


@pytest.mark.parametrize("is_confirmed", [True, False])
@ci_on_oldest
def test_a_large_transaction_continues_after_each_commit(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, is_confirmed: bool
) -> None:
    """The rows of a COPY share LSNs, and transactions overlap."""
    database = pipeline.database
    database.run("CREATE TABLE t (id int PRIMARY KEY)")
    pipeline.capture("t")
    with database.server.connect(database.name) as early:
        early.execute("BEGIN")
        with early.cursor().copy("COPY t FROM STDIN") as copy:
            copy.write("".join(f"{number}\n" for number in range(2, 100)))
        database.run("INSERT INTO t VALUES (1)")
        early.execute("COMMIT; INSERT INTO t VALUES (100)")

    monkeypatch.setattr(events, "BATCH_BYTES_MAX", 24_000)
    commit = Writer.commit

    def commit_and_fail(writer: Writer) -> int:
        if count := commit(writer):
            raise Unreachable(f"lost the answer to a commit of {count} records")
        return 0

    monkeypatch.setattr(Writer, "commit", commit_and_fail)
    if not is_confirmed:
        monkeypatch.setattr(
            "raftlog.pipelines.jobs.capture.stream.encode_status", lambda *_, **__: ping()
        )
        monkeypatch.setattr(Stream, "finish", Stream.close)
    with pipeline.running("t") as capture:
        capture.wait_until_caught_up()
    assert [each.key["id"] for each in pipeline.events("t")] == list(range(1, 101))


def ping() -> bytes:
    return b"r" + bytes(32) + b"\1"


@pytest.mark.parametrize(
    ("statements", "reason"),
    [
        (["SELECT pg_drop_replication_slot('SLOT')"], "has no slot"),
        (
            [
                "SELECT pg_drop_replication_slot('SLOT')",
                "SELECT pg_create_logical_replication_slot('SLOT', 'pgoutput')",
            ],
            "the slot was created again",
        ),
        (["DROP PUBLICATION SLOT", UPDATE], "was dropped"),
        (
            [
                "ALTER PUBLICATION SLOT SET (publish = 'insert')",
                UPDATE,
                "ALTER PUBLICATION SLOT SET (publish = 'insert, update, delete, truncate')",
            ],
            "were changed",
        ),
    ],
)
@ci_on_newest
def test_a_lost_slot_or_publication(pipeline: Pipeline, statements: list[str], reason: str) -> None:
    """A slot that was created again would skip changes without an error."""
    database = pipeline.database
    database.run(ORDERS)
    pipeline.capture("orders")
    eventually(lambda: not database.value("SELECT bool_or(active) FROM pg_replication_slots"))
    database.run("INSERT INTO orders VALUES (2, 0)", "DELETE FROM orders WHERE id = 1")
    database.run(*(each.replace("SLOT", f"raftlog_{database.name}") for each in statements))
    check_stop_and_repair(pipeline, reason)


@pytest.mark.parametrize(
    ("topics", "reason"),
    [
        (["NAME.public.orders"], "was deleted"),
        (["_capture.NAME"], "this cluster has no capture"),
    ],
)
@ci_on_newest
def test_deleted_topics(pipeline: Pipeline, topics: list[str], reason: str) -> None:
    pipeline.database.run(ORDERS)
    pipeline.capture("orders")
    names = [each.replace("NAME", pipeline.database.name) for each in topics]
    pipeline.command("topics", "delete", *names, "--yes")
    check_stop_and_repair(pipeline, reason)


@pytest.mark.long
@ci_on_newest
def test_a_request_accepts_only_the_loss_that_was_shown(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(ORDERS, "CREATE TABLE other (id int PRIMARY KEY)")
    job = Attempts(pipeline.servers, capture=database.url, tables="o*")
    shown = [job.run()]
    for _ in range(2):
        database.run("DROP PUBLICATION raftlog_copy", UPDATE)
        shown.append(job.run(*shown))
        assert "`raftlog jobs resume copy --accept-loss`" in shown[-1].losses[0]
        database.run(UPDATE)
        assert not job.run(*shown).losses
        assert pipeline.is_equal("orders")
    job.keys["tables"] = "orders"
    omitting = job.run(*shown)
    assert "also follows public.other" in omitting.losses[0]
    assert not job.run(omitting).losses
    pipeline.command("topics", "delete", "_capture.copy", "--yes")  # The next case has this name.


@pytest.mark.long
@ci_on_oldest
def test_a_new_owner_of_the_publication_hides_no_later_change(pipeline: Pipeline) -> None:
    database = pipeline.database
    alter = f"ALTER PUBLICATION raftlog_{database.name}"
    database.run(ORDERS, f"CREATE ROLE {database.name} SUPERUSER")
    with pipeline.running("*") as capture:
        capture.wait_until_caught_up()
        database.run(f"{alter} OWNER TO {database.name}", "CREATE TABLE later (id int PRIMARY KEY)")
        capture.wait_for(lambda: any("later: copied" in line for line in capture.said))
    database.run(f"{alter} SET (publish = 'insert')", UPDATE)
    database.run(f"{alter} SET (publish = 'insert, update, delete, truncate')")
    assert "were changed" in pipeline.capture("*", status=1)


@ci_on_oldest
def test_a_second_capture_does_not_write_into_the_same_topic(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipeline.database.run(ORDERS)
    pipeline.capture("orders")

    def with_late_marker(brokers: Any, key: Any, *, is_committed: bool) -> range:
        """A broker answers a commit before it has written the markers."""
        is_early = pipeline.database.value("SELECT count(*) FROM pg_replication_slots") == 1
        if is_early and is_committed and key.topic == pipeline.topic("orders"):
            return range(0)
        return offsets_of(brokers, key, is_committed=is_committed)

    monkeypatch.setattr("raftlog.pipelines.jobs.capture.topics.offsets_of", with_late_marker)
    assert "does not know" in pipeline.capture("orders", "--name", "second", status=1)
    assert pipeline.database.value("SELECT count(*) FROM pg_replication_slots") == 1


@contextmanager
def own_server(pipeline: Pipeline, **settings: str) -> Iterator[Pipeline]:
    """Yield a pipeline with a server of its own, after the first snapshot."""
    name = pipeline.database.name
    with PostgresServer(pipeline.database.server.version, settings) as server:
        server.create_database(name)
        own = Pipeline(Database(server, name), pipeline.servers)
        own.database.run(ORDERS)
        own.capture("orders")
        yield own


@pytest.mark.long
@ci_on_oldest
def test_it_outlasts_a_shutdown_and_a_crash_of_the_database(pipeline: Pipeline) -> None:
    with own_server(pipeline) as own, own.running("orders") as capture:
        server = own.database.server
        for count, stop in enumerate((server.stop, server.kill), 1):
            own.database.run(UPDATE)
            capture.wait_for(lambda count=count: own.ops("orders") == "r" + count * "u")
            stop()
            capture.wait_for(lambda: capture.report.error)
            server.start()
        own.database.run(UPDATE)
        capture.wait_for(lambda: own.is_equal("orders") and not capture.report.error)
        assert own.ops("orders") == "ruuu"


def problems_in_a_pause(pipeline: Pipeline) -> list[Cause]:
    name = pipeline.database.name
    options = CaptureOptions(url=pipeline.database.url, name=name, prefix=name, tables=())
    report = measure_slot(Session(pipeline.servers, timeout_s=30), options)
    return [each.code for each in report.problems]


@ci_on_oldest
def test_a_paused_capture_that_has_not_begun_misses_no_slot(pipeline: Pipeline) -> None:
    assert problems_in_a_pause(pipeline) == []


@pytest.mark.long
@ci_on_oldest
def test_an_invalidated_slot(pipeline: Pipeline) -> None:
    with own_server(pipeline, max_slot_wal_keep_size="1MB") as own:
        own.database.run(UPDATE, "SELECT pg_switch_wal()")
        assert problems_in_a_pause(own) == [Cause.SLOT_LARGE]
        own.database.run(*3 * [UPDATE, "SELECT pg_switch_wal()", "CHECKPOINT"])
        assert problems_in_a_pause(own) == [Cause.POSITION_LOST]
        assert "has invalidated the slot" in own.capture("orders", "--accept-loss", status=1)
        own.database.run(f"SELECT pg_drop_replication_slot('raftlog_{own.database.name}')")
        assert problems_in_a_pause(own) == [Cause.POSITION_LOST]
        check_stop_and_repair(own, "has no slot")


@pytest.mark.long
@pytest.mark.parametrize(
    ("later", "reason"),
    [
        ("SELECT 1", "has lost the WAL"),
        (
            f"CREATE TABLE filler AS SELECT generate_series(1, 50000); {UPDATE}",
            "other transactions",
        ),
    ],
)
@ci_on_oldest
def test_a_database_that_is_restored_from_a_copy_of_its_disk(
    pipeline: Pipeline, later: str, reason: str
) -> None:
    """The copy has the slot and the same timeline, and may write past the position."""
    with own_server(pipeline) as own:
        server = own.database.server
        server.stop()
        subprocess.run(["cp", "-a", server.data, server.directory / "copy"], check=True)
        server.start()
        own.database.run("INSERT INTO orders SELECT generate_series(2, 1000), 0")
        own.capture("orders")

        server.stop()
        shutil.rmtree(server.data)
        (server.directory / "copy").rename(server.data)
        server.start()
        own.database.run(later)
        check_stop_and_repair(own, reason)


@pytest.mark.long
@ci_on_newest
def test_another_server_at_the_same_address(pipeline: Pipeline) -> None:
    with own_server(pipeline):
        pipeline.database.run(ORDERS)
        check_stop_and_repair(pipeline, "not the server that was captured")


@pytest.mark.long
@ci_on_oldest
def test_another_server_that_was_set_up_in_the_same_way(pipeline: Pipeline) -> None:
    """Its table has the same OID, and its slot has the same name and a later LSN."""
    name = pipeline.database.name
    with own_server(pipeline), PostgresServer(pipeline.database.server.version) as server:
        server.create_database(name)
        other = Pipeline(Database(server, name), pipeline.servers)
        other.database.run(
            ORDERS,
            f"CREATE PUBLICATION raftlog_{name} FOR TABLE orders WITH (publish_via_partition_root)",
            "SELECT pg_switch_wal()",
            f"SELECT pg_create_logical_replication_slot('raftlog_{name}', 'pgoutput')",
        )
        assert "not the server that was captured" in other.capture("orders", status=1)


@pytest.mark.long
@ci_on_newest
def test_another_server_has_the_oid_of_a_table_with_an_excluded_column(pipeline: Pipeline) -> None:
    name = pipeline.database.name
    oid = "SELECT '{}'::regclass::oid"
    with own_server(pipeline) as own, PostgresServer(pipeline.database.server.version) as server:
        own.capture("orders", "--exclude-column", "orders.n")
        server.create_database(name)
        other = Pipeline(Database(server, name), pipeline.servers)
        other.database.run(ORDERS.replace("orders", "items"))
        assert other.database.run(oid.format("items")) == own.database.run(oid.format("orders"))
        other.capture("*", "--accept-loss")
        assert other.is_equal("items")


@pytest.mark.long
@pytest.mark.parametrize("each_version", [VERSIONS[-1]], indirect=True)
def test_it_continues_after_pg_upgrade(pipeline: Pipeline) -> None:
    """pg_upgrade keeps slots from PostgreSQL 17 on."""
    version = pipeline.database.server.version
    old_version = min(each for each in installations() if each >= 17)
    name = pipeline.database.name
    with PostgresServer(old_version) as old, PostgresServer(version) as new:
        old.create_database(name)
        before, after = (Pipeline(Database(each, name), pipeline.servers) for each in (old, new))
        before.database.run(
            f"{ORDERS}; CREATE TABLE parts (LIKE orders INCLUDING ALL) PARTITION BY LIST (id)",
            "CREATE TABLE part PARTITION OF parts DEFAULT; INSERT INTO parts VALUES (1, 0)",
        )
        with before.running("*") as running:
            running.wait_until_caught_up()
            ((end,),) = before.database.run(UPDATE, "SELECT pg_current_wal_lsn()")
            # The shutdown can interrupt a query of the capture, which then ends its stream early.
            is_read = f"SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn >= '{end}'"
            running.wait_for(lambda: before.database.run(is_read))
            old.stop()
        new.stop()
        if old_version < 18 <= version:  # The default has changed.
            new.run_program("pg_checksums", "--disable", "--no-sync", str(new.data))
        new.run_program(
            "pg_upgrade",
            *("-b", str(installations()[old_version]), "-d", str(old.data), "-D", str(new.data)),
            *("-p", str(old.port), "-P", str(new.port), "-U", "postgres", "--no-sync"),
            *("-o", "-c wal_level=logical", "-O", "-c wal_level=logical"),
        )
        new.start()
        after.database.run(UPDATE, "UPDATE parts SET n = 1")
        assert "pg_upgrade has kept the slot" in after.capture("*")
        after.database.run(UPDATE)
        after.capture("*")
        assert (after.ops("orders"), after.ops("parts")) == ("ruuu", "ru")
        assert after.is_equal("orders")


@pytest.mark.long
@pytest.mark.parametrize("is_standby_behind", [False, True])
@ci_on_oldest
def test_a_failover(pipeline: Pipeline, is_standby_behind: bool) -> None:
    """From PostgreSQL 17 on, the standby has the slot."""
    with own_server(pipeline) as own:
        primary = own.database.server
        standby = PostgresServer(primary.version, {"hot_standby_feedback": "on"})
        source = f"--dbname=host={HOST} port={primary.port} user=postgres dbname=postgres"
        options = ["--write-recovery-conf", "--create-slot", "--slot=standby", "--checkpoint=fast"]
        standby.run_program("pg_basebackup", source, *options, "--no-sync", f"-D{standby.data}")
        with standby:
            promoted = Pipeline(Database(standby, own.database.name), own.servers)
            assert "is a standby" in promoted.capture("orders", status=3)
            has_slot = primary.version >= 17

            def is_synchronized() -> bool:
                own.database.run("SELECT pg_log_standby_snapshot()" if has_slot else UPDATE)
                assert ("synchronized_standby_slots" in own.capture("orders")) == has_slot
                end = own.database.value("SELECT pg_current_wal_lsn()")
                query = f"SELECT pg_last_wal_replay_lsn() >= '{end}'"
                eventually(lambda: promoted.database.value(query))
                if not has_slot:
                    return True
                slots = "SELECT count(*) FROM pg_replication_slots WHERE synced AND NOT temporary"
                return promoted.database.run("SELECT pg_sync_replication_slots()", slots) == [(1,)]

            eventually(is_synchronized)
            promoted.database.run("SELECT pg_promote()")
            if is_standby_behind:
                own.database.run("INSERT INTO orders VALUES (2, 0)")
                own.capture("orders")
            promoted.database.run(UPDATE)
            if is_standby_behind or not has_slot:
                reason = "has failed over" if is_standby_behind else "has no slot"
                check_stop_and_repair(promoted, reason)
            else:
                promoted.capture("orders")
                assert "t" not in promoted.ops("orders")
                assert promoted.is_equal("orders")


@pytest.mark.long
@ci_on_newest
def test_a_successor_does_not_wait_for_a_frozen_capture(pipeline: Pipeline) -> None:
    """The frozen capture keeps the slot until the server ends its connection."""
    database = pipeline.database
    database.run(ORDERS, f"ALTER DATABASE {database.name} SET wal_sender_timeout = 0")
    command = ["-m", "raftlog_cli", "-b", pipeline.servers, "capture", database.url, "orders"]
    with subprocess.Popen([sys.executable, *command], stderr=subprocess.PIPE, text=True) as first:
        try:
            streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'"
            eventually(lambda: database.value(streaming))
            first.send_signal(signal.SIGSTOP)
            database.run(UPDATE)
            pipeline.capture("orders")
            database.run(UPDATE)
            first.send_signal(signal.SIGCONT)
            assert "another process has taken over" in first.communicate()[1]
        finally:
            first.kill()
    pipeline.capture("orders")
    assert pipeline.ops("orders") == "ruu"


@pytest.mark.long
@pytest.mark.parametrize(
    ("topics", "is_running", "reason"),
    [
        (["NAME.public.orders"], False, "has lost the event"),
        (["NAME.public.orders"], True, "has lost the event"),
        (["_capture.NAME"], False, "the cluster was restored"),
        (["_capture.NAME", "NAME.public.orders"], False, "the cluster was restored"),
    ],
)
@ci_on_newest
def test_a_cluster_that_has_lost_its_last_records(
    pipeline: Pipeline, tmp_path: Path, topics: list[str], is_running: bool, reason: str
) -> None:
    """As after a power failure, or a restore with a position that is ahead of its events."""
    database = pipeline.database
    database.run(ORDERS)
    with Cluster(1, PATIENT, directory=tmp_path) as cluster:
        own = Pipeline(database, cluster.bootstrap_servers)
        own.capture("orders")
        eventually(lambda: own.ops("orders") == "r")
        names = [each.replace("NAME", database.name) for each in topics]
        segments = [path for name in names for path in tmp_path.rglob(f"{name}-0/*.log")]
        sizes = {path: path.stat().st_size for path in segments}

        def lose_records() -> None:
            cluster.kill(1)
            for path, size_bytes in sizes.items():
                os.truncate(path, size_bytes)
            cluster.restart(1)

        database.run("INSERT INTO orders VALUES (2, 0)")
        if is_running:
            with own.running("orders") as capture:
                capture.wait_for(lambda: own.ops("orders") == "rc")
                lose_records()
                database.run("INSERT INTO orders SELECT generate_series(3, 10), 0")
                assert reason in capture.wait_for_error()
        else:
            own.capture("orders")
            lose_records()
        check_stop_and_repair(own, reason)


@pytest.mark.long
@ci_on_newest
def test_a_job_does_not_copy_a_keyless_table_again_and_again(
    pipeline: Pipeline, server: PostgresServer
) -> None:
    legacy = Database(server, f"{pipeline.database.name}_keyless")
    with server.connect() as connection:
        connection.execute(f"CREATE DATABASE {legacy.name} ENCODING 'SQL_ASCII' TEMPLATE template0")
    legacy.run("CREATE TABLE t (name text)", "ALTER TABLE t REPLICA IDENTITY FULL")
    legacy.run(r"INSERT INTO t VALUES (E'caf\351')")
    job = Attempts(pipeline.servers, capture=legacy.url, tables="t")
    job.name = legacy.name
    assert f"`raftlog jobs restart {job.name}`" in job.run().losses[0]
    legacy.run("UPDATE t SET name = 'cafe'")
    shown = job.run()  # The update has the old value, so the stream stops at it.
    assert not job.run(shown).losses


@pytest.mark.long
@ci_on_newest
def test_text_that_is_not_utf8_is_a_loss(pipeline: Pipeline, server: PostgresServer) -> None:
    name = f"{pipeline.database.name}_legacy"
    with server.connect() as connection:
        connection.execute(f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' TEMPLATE template0")
    legacy = pipeline._replace(database=Database(server, name))
    legacy.database.run("CREATE TABLE t (id int PRIMARY KEY, name text)")
    legacy.capture("t")
    legacy.database.run(r"INSERT INTO t VALUES (1, E'caf\351')")
    assert "--accept-loss" in legacy.capture("t", status=1)
    with legacy.running("t", accepts_loss=True) as capture:
        assert "a row of public.t" in capture.wait_for_error()
    legacy.database.run("UPDATE t SET name = 'cafe'")
    legacy.capture("t", "--accept-loss")
    legacy.database.run("INSERT INTO t VALUES (2, 'tea')")
    legacy.capture("t")
    assert legacy.ops("t") == "trc"
    legacy.database.drop()


@ci_on_newest
def test_a_stop_is_in_the_definitions_until_the_repair(pipeline: Pipeline) -> None:
    topic = f"{pipeline.database.name}.public.orders"

    def query(status: int) -> str:
        return pipeline.command("sql", f'from "{topic}"', "--latest-rows", topic, status=status)

    pipeline.database.run(ORDERS)
    pipeline.capture("orders")
    pipeline.database.run(f"DROP PUBLICATION raftlog_{pipeline.database.name}")
    pipeline.capture("orders", status=1)
    assert "its capture has stopped" in query(status=1)
    pipeline.capture("orders", "--accept-loss")
    assert "differs" not in query(status=0)


@pytest.mark.long
@pytest.mark.parametrize("blocked", ["commit", "check_ends"])
@ci_on_oldest
def test_a_wait_for_the_cluster_does_not_hold_up_a_shutdown(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, blocked: str
) -> None:
    is_down, is_waiting, is_back = threading.Event(), threading.Event(), threading.Event()
    request = getattr(Writer, blocked)

    def wait_for_cluster(writer: Writer) -> Any:
        if is_down.is_set():
            is_waiting.set()
            is_back.wait()
        return request(writer)

    monkeypatch.setattr(Writer, blocked, wait_for_cluster)
    # Without its timeout, PostgreSQL would wait for ever.
    with own_server(pipeline, wal_sender_timeout="0") as own, own.running("orders") as capture:
        capture.wait_until_caught_up()
        is_down.set()
        try:
            capture.wait_for(is_waiting.is_set)
            own.database.run(UPDATE)
            own.database.server.stop()
        finally:
            is_back.set()
        own.database.server.start()
        capture.wait_for(lambda: own.ops("orders") == "ru")
