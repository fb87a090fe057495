"""Jobs of a real runner that fail, or have ended."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import psutil
import pytest
from deltalake import DeltaTable

from raftlog import Record
from raftlog.ops.local.files.node_files import write_properties
from raftlog.ops.local.ports import free_ports
from raftlog.pipelines.job_state import status, verdict
from tests.waiting import eventually

from .jobs import QUERY, SINK, lake, run_jobs, wait_for_copies, wait_for_rows
from .stage import Stage
from .table import row
from .test_groups import begin_transaction
from .test_settings import AUTHORIZER

pytestmark = pytest.mark.long

LOGINS = {
    "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
    "sasl.enabled.mechanisms": "PLAIN",
    "sasl.mechanism.inter.broker.protocol": "PLAIN",
    "sasl.jaas.config": 'Module required username="anna" password="secret" user_anna="secret";',
    "allow.everyone.if.no.acl.found": True,
}
LOGIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "PLAIN",
    "sasl.username": "anna",
    "sasl.password": "secret",
}


@row("job-dead")
@pytest.mark.parametrize("without", ["jobs remove", "jobs run"])
def test_a_job_was_killed(stage: Stage, without: str) -> None:
    stage.start()
    stage.topic("orders", 2, "-p", "1")
    runner = psutil.Process(run_jobs(stage, SINK).pid)
    wait_for_rows(stage, 2)
    eventually(lambda: [job.state for job in stage.admin.list_jobs()] == ["running"])
    for process in (*runner.children(recursive=True), runner):
        process.send_signal(signal.SIGSTOP)
    for process in (*runner.children(recursive=True), runner):
        process.kill()
    with stage.patch.context() as patch:
        patch.setattr(status, "DEAD_AFTER_S", 0)
        # Its session ends long before a real job counts as dead.
        eventually(lambda: not status.is_running(stage.admin._brokers, "lake"))
        stage.follow(without=[without], then=patch.undo, loses=["offsets *"])
    if without == "jobs remove":
        stage.produce("orders", 1)
        wait_for_rows(stage, 3)


@row("job-terminated")
def test_no_process_follows_a_terminated_one(stage: Stage) -> None:
    stage.patch.setattr("raftlog.base.lateness.LATE_AFTER_S", 0)
    stage.start()
    stage.topic("orders", 2, "-p", "1")
    runner = run_jobs(stage, QUERY)
    wait_for_copies(stage, 2)
    runner.terminate()
    runner.wait()
    stage.produce("orders", 1)
    stage.follow(without=["jobs remove", "groups delete"], loses=["offsets *"])
    wait_for_copies(stage, 3)


@row("topic-missing", "right-missing", "record-too-large", "topic-refuses")
def test_a_query_meets_one_obstacle_after_the_other(stage: Stage, tmp_path: Path) -> None:
    file = tmp_path / "client.properties"
    write_properties(file, LOGIN, heading="")
    stage.patch.setenv("RAFTLOG_CLIENT_CONFIG", str(file))
    stage.start(1, AUTHORIZER | LOGINS)
    stage.topic("orders", 1, "-p", "1")
    stage.run("topics", "create", "copies", "-p", "1")
    run_jobs(stage, QUERY.replace("select n", "select n, repeat('x', n) as text, _timestamp"))
    wait_for_copies(stage, 1)
    moving = ["offsets *"]

    stage.run("topics", "alter", "copies", "--config", "max.message.bytes=200")
    stage.admin.produce("orders", [{"n": 500_000}])
    stage.follow("larger than its topic allows", loses=moving)
    wait_for_copies(stage, 2)

    stage.run("topics", "alter", "copies", "--config", "message.timestamp.before.max.ms=1000")
    stage.admin.produce("orders", [Record({"n": 1}, timestamp_ms=10**12)])
    stage.follow("forbids its records", loses=moving)
    wait_for_copies(stage, 3)

    stage.run("acls", "allow", "anna", "all", "--topic", "copies")
    stage.run("acls", "deny", "anna", "write", "--topic", "copies")
    stage.produce("orders", 1)
    stage.follow("lacks a right", loses=moving)
    wait_for_copies(stage, 4)

    run_jobs(stage, SINK.replace("orders", "refunds"))
    stage.follow("does not exist", loses=moving)


@row("table-changed", "possible-loss", "file-damaged")
def test_the_table_of_a_sink_breaks_in_one_way_after_the_other(stage: Stage) -> None:
    def change(key: str, value: int) -> None:
        stage.admin.produce("orders", [Record({"n": value}, key=key)])

    stage.start()
    stage.run("topics", "create", "orders", "-p", "1")
    change("a", 1)
    run_jobs(stage, f"{SINK}upsert = true")
    wait_for_rows(stage, 1)
    moving = ["offsets *"]

    DeltaTable(lake(stage)).alter.add_constraint({"small": "n < 5"})
    change("b", 7)
    stage.follow("small", loses=moving)
    wait_for_rows(stage, 2)

    DeltaTable(lake(stage)).alter.set_table_properties({"delta.appendOnly": "true"})
    change("a", 2)
    stage.follow("missing or altered", loses=moving)

    for path in lake(stage).glob("*.parquet"):
        path.unlink()
    stage.run("jobs", "restart", "lake", status=1)
    stage.follow("is missing", without=["--accept-loss", "restart"], loses=moving)
    wait_for_rows(stage, 2)

    min(lake(stage).glob("_delta_log/*.json")).write_text("{damaged\n")
    stage.run("jobs", "restart", "lake", status=1)
    stage.follow("is damaged", loses=moving)
    wait_for_rows(stage, 2)
    assert "lake_old_" in stage.output, "the command says where the old table stays"


@row("possible-loss", "loss-accepted")
def test_a_job_stops_at_a_loss(stage: Stage) -> None:
    stage.start()
    stage.topic("orders", 2, "-p", "1")
    run_jobs(stage, QUERY)
    wait_for_copies(stage, 2)
    stage.run("jobs", "pause", "copy")
    stage.produce("orders", 3)
    stage.admin.delete_records("orders", before_offset=4)
    stage.run("jobs", "resume", "copy", status=None)
    stage.follow(
        "possible loss", without=["restart"], loses=["offsets *"], leaves=["loss-accepted"]
    )
    wait_for_copies(stage, 3)
    stage.follow("differs from its source", loses=["records _gaps.*"])


@row("bad-records", "open-transaction", "field-missing")
def test_the_source_of_a_query_has_one_flaw_after_the_other(stage: Stage) -> None:
    def correct() -> None:
        (file,) = Path.cwd().glob("*.json")
        file.write_text(file.read_text().replace("seven", "7"))

    stage.start()
    stage.patch.chdir(stage.cluster.directory)
    stage.topic("orders", 300, "-p", "1")
    run_jobs(stage, QUERY)
    wait_for_copies(stage, 300)
    moving = ["offsets *"]

    stage.admin.produce("orders", ['{"n": seven}'])
    stage.follow("bad record", before={"raftlog produce": correct}, loses=moving)
    wait_for_copies(stage, 301)

    begin_transaction(stage)
    stage.produce("orders", 1)
    with stage.patch.context() as patch:
        patch.setattr(verdict, "STUCK_AFTER_S", 0)
        stage.follow("open transaction", then=patch.undo, loses=moving)
    wait_for_copies(stage, 302)

    stage.admin.produce("orders", [{"number": n} for n in range(1200)])
    stage.follow("has a gap", without=["groups delete"], loses=moving)


@row("requests-refused", "sender-refused")
def test_an_input_refuses_its_senders(stage: Stage) -> None:
    def post(token: str, body: bytes) -> int:
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("POST", "/topics/orders", body, {"Authorization": f"Bearer {token}"})
            return connection.getresponse().status

    token = "the-token-of-the-sender"
    large = b'"%s"' % os.urandom(3000).hex().encode()
    stage.start()
    stage.topic(
        "orders",
        0,
        "--config",
        "max.message.bytes=1000",
        "--config",
        "compression.type=uncompressed",
    )
    (port,) = free_ports(1)
    Path(stage.cluster.directory, "tokens").write_text(token)
    run_jobs(stage, f'[input]\nhttp = ["orders"]\nport = {port}\nsecret-file = "tokens"')
    eventually(lambda: {post("wrong", b"1") for _ in range(3)} == {401}, ignoring=OSError)
    stage.follow("refuses all requests")

    eventually(lambda: post(token, large) == 413, ignoring=OSError)
    stage.follow("of a known sender")
    eventually(lambda: post(token, large) < 300)
