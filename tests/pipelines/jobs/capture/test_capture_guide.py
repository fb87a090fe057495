"""Follows the five-minute guide, with the SQL, the commands and the outputs on its page."""

from __future__ import annotations

import shlex
import signal
from decimal import Decimal
from pathlib import Path

import pytest
from clusters.postgres_server import HOST, PostgresServer
from raftlog_cli.commands.docs import read_page

from raftlog.clients.children.processes import kill_processes, raftlog_command, start_process
from raftlog.clients.connection.default_cluster import BOOTSTRAP_VARIABLE
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.manual_pages import blocks, steps
from tests.pipelines.tables.lakes import Lake
from tests.waiting import WAIT_S, eventually

from .databases import Database

pytestmark = pytest.mark.failover

GUIDE = read_page("capture", section="from-a-database-to-sql-in-five-minutes")
HOME = "/home/ann"  # The directory of the guide's reader.


def arguments_of(command: str) -> list[str]:
    program, *arguments = shlex.split(command)
    assert program == "raftlog"
    return arguments


def output_of(command: str) -> list[str]:
    return "".join(run_here(*arguments_of(command))).splitlines()


def demand_a_password(server: PostgresServer) -> None:
    rules = f"host all postgres {HOST}/32 trust\nhost all all {HOST}/32 scram-sha-256\n"
    (server.data / "pg_hba.conf").write_text(rules)


@pytest.mark.long
def test_from_a_database_to_sql(
    version: int, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, settings, setup, start, changes, queries, removal = (text for _, text in blocks(GUIDE))
    server = PostgresServer(version)
    del server.settings["wal_level"]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(BOOTSTRAP_VARIABLE, cluster.bootstrap_servers)
    monkeypatch.setenv("PGHOSTADDR", HOST)
    monkeypatch.setenv("PGPORT", str(server.port))
    with server:
        server.create_database("shop")
        database = Database(server, "shop")
        database.run(*settings.splitlines())
        server.stop()
        demand_a_password(server)
        server.start()
        database.run(*setup.splitlines())

        (export, _), (command, shown) = steps(start)
        monkeypatch.setenv(*export.removeprefix("export ").split("="))
        log = tmp_path / "capture.log"
        capture = start_process(raftlog_command(*arguments_of(command)), log)
        try:
            eventually(lambda: shown[-1] in log.read_text() or capture.poll() is not None)
            assert log.read_text().splitlines() == shown
            database.run(*changes.splitlines())
            eventually(
                lambda: any(
                    b"cup" in (each.value or b"") for each in cluster.records("shop.public.orders")
                )
            )
            for command, shown in steps(queries):
                assert output_of(command) == [each.replace(HOME, str(tmp_path)) for each in shown]
            rows = Lake("delta", tmp_path / "lake/orders").read().select(["id", "total"])
            assert sorted(zip(*rows.to_pydict().values(), strict=True)) == [
                (1, Decimal(5)),
                (3, Decimal("2.25")),
            ]
            capture.send_signal(signal.SIGINT)
            capture.wait(WAIT_S)
        finally:
            kill_processes([capture])

        run_here(*arguments_of(removal), "--yes")  # The test has no terminal to be asked in.
        assert database.run("SELECT slot_name FROM pg_replication_slots") == []
        assert database.run("SELECT pubname FROM pg_publication") == []
