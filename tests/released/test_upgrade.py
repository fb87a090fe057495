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

from raftlog.testing import histories
from tests.released.releases import RELEASES, python_of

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

pytestmark = pytest.mark.long


@pytest.fixture
def former_python(tmp_path: Path) -> Path:
    return python_of(RELEASES[-1], tmp_path)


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
