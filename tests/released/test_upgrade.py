"""Upgrades from the last release, whose source comes from the git history.

A rolling upgrade starts only from that release. An older cluster stops as a whole, and the other
tests in this folder open its data.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from stored_cluster import ENVIRONMENT, PORTS_PER_NODE
from stored_nodes import rows_of

from raftlog.ops.local.ports import free_ports
from raftlog.testing import histories
from tests.released.releases import RELEASES, python_of
from tests.waiting import WAIT_S, eventually

# A run takes about a minute, and its own waits end earlier with a better message.
RUN_TIMEOUT_S = 600.0
SCENARIO = """
title = "A rolling upgrade"
about = "Afterwards one node goes back."
writes_resume_within_s = 60
copies = true

[[steps]]
do = "upgrade"

[[steps]]
do = "downgrade"
nodes = 1
"""
JOBS = """
[lake]
sink = "orders"
delta = "lake"
interval = "1s"
"""

pytestmark = pytest.mark.long


@pytest.fixture
def former_python(tmp_path: Path) -> Path:
    return python_of(RELEASES[-1], tmp_path)


def test_a_machine_stops_for_its_upgrade_and_its_rollback(
    former_python: Path, tmp_path: Path
) -> None:
    """`down` comes before each installation, because `up` and its runner start modules by name."""
    port = free_ports(PORTS_PER_NODE)[0]
    servers = f"127.0.0.1:{port}"
    directory = tmp_path / "raftlog-data"
    table = directory / "lake"

    def run(python: Path | str, *arguments: str, stdin: str = "") -> None:
        done = subprocess.run(
            [python, "-P", "-m", "raftlog_cli", "--timeout", f"{WAIT_S}", *arguments],
            input=stdin,
            cwd=tmp_path,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=RUN_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def copied() -> list[int]:
        return [row["n"] for row in rows_of(table)] if any(table.glob("_delta_log/*.json")) else []

    up = ("up", "--detach", "--no-console", "--nodes", "1", "--base-port", str(port))
    for number, python in enumerate((former_python, sys.executable, former_python)):
        run(python, *up)
        try:
            run(python, "-b", servers, "produce", "orders", stdin=json.dumps({"n": number}))
            if number == 0:
                (directory / "jobs.toml").write_text(JOBS, encoding="utf-8")
                run(python, "jobs", "reload")
            eventually(lambda number=number: number in copied(), "the sink to copy the record")
        finally:
            run(python, "down")
    assert copied() == [0, 1, 2]
    assert "Traceback" not in (directory / "jobs.log").read_text(encoding="utf-8")


def test_nodes_are_replaced_one_by_one(former_python: Path, tmp_path: Path) -> None:
    """Clients work meanwhile, and afterwards one node is rolled back."""
    scenario = tmp_path / "upgrade.toml"
    history = tmp_path / "history.jsonl"
    scenario.write_text(SCENARIO, encoding="utf-8")
    command = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "--json",
        "chaos",
        "run",
        "--scenario",
        str(scenario),
        "--upgrade-from",
        str(former_python),
    ]
    options = [
        "--seed",
        "1",
        "--minutes",
        "0",
        "--rate",
        "80",
        "--dir",
        str(tmp_path / "run"),
        "--history",
        str(history),
    ]
    done = subprocess.run(
        [*command, *options], capture_output=True, text=True, timeout=RUN_TIMEOUT_S, check=False
    )
    assert done.stdout, done.stderr
    verdict = json.loads(done.stdout.splitlines()[-1])
    assert (done.returncode, verdict.get("problems"), verdict.get("anomalies")) == (0, [], []), (
        done.stdout + done.stderr
    )
    logs = {
        node_id: (tmp_path / "run" / f"node-{node_id}" / "node.log").read_text(encoding="utf-8")
        for node_id in (1, 2, 3)
    }
    assert not [
        line
        for log in logs.values()
        for line in log.splitlines()
        if " ERROR " in line or "Traceback" in line
    ]
    with history.open(encoding="utf-8") as file:
        operations = histories.parse(file)
    # Its time-outs are longer than any pause, so that nothing but a wrong answer can make it fail.
    sent = [
        operation
        for operation in operations
        if operation.f == "send" and operation.process.startswith("rd-idempotent")
    ]
    assert len(sent) > 200
    assert {operation.outcome for operation in sent} == {"ok"}
    assert {operation.process for operation in sent} == {sent[0].process}, (
        "the producer had a fatal error and was replaced"
    )
    assert (
        len(
            [
                operation
                for operation in operations
                if operation.f == "transaction" and operation.outcome == "ok"
            ]
        )
        > 10
    )
