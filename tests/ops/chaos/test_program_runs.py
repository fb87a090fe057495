"""A chaos run tests a real program. test_planted_bugs.py has all faults, and more programs."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

from raftlog.clients.children.processes import raftlog_command
from raftlog.ops.local.ports import free_ports
from tests.ops.chaos.program_runs import BILLING, PIPE, run, verdict_of
from tests.waiting import eventually

pytestmark = pytest.mark.long

SCENARIO = """
title = "crashes"
writes_resume_within_s = 60
minutes = 0

[program]
input = "orders"
output = "invoices"
examples = "orders.csv"
id = "number"

[[parts]]
name = "write"
title = "a crash before a write"
steps = [{ do = "hold_writes" }, { do = "kill_program" }]

[[parts]]
name = "commit"
title = "a crash before a commit"
steps = [{ do = "hold_commits" }, { do = "kill_program" }]

[[parts]]
name = "transactions"
title = "a fault that does not apply"
optional = true
steps = [{ do = "kill", nodes = "transaction-coordinator" }]
"""


@pytest.mark.parametrize("variant", ["right", "commits-first"])
def test_only_the_program_with_the_bug_loses_records(tmp_path, variant):
    (tmp_path / "crashes.toml").write_text(SCENARIO, encoding="utf-8")
    (tmp_path / "orders.csv").write_text("number,item\n1,<b>\n", encoding="utf-8")
    options = ("--scenario", "crashes.toml", "--report", "report.html")
    verdict = verdict_of(tmp_path, *options, "--", *BILLING, variant)
    program = verdict["program"]
    assert verdict["problems"] == []
    assert verdict["passed"] == (variant == "right") == (not program["counts"]["lost"])
    assert program["seen"].startswith("acks=all, idempotence, no transactions, the group billing")
    assert program["not_tested"] == ["transactions, because the program has no transactions"]

    first = program["examples"][0]
    assert json.loads(first["input"].partition(": ")[2]) == {"number": first["id"], "item": "<b>"}
    if variant == "right":
        assert (first["kind"], "commits were held" in first["fault"]) == ("repeated", True)
    else:
        assert (first["kind"], "commits an offset before" in first["cause"]) == ("lost", True)
    report = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert f"<td>{first['id']}</td>" in report
    assert "<b>" not in report


def test_a_program_that_ends_fails_the_run_with_its_last_lines(tmp_path):
    port, *_ = free_ports(3)
    text = "import os, sys; sys.exit(f'{sys.argv[1]} {os.environ[\"KAFKA_BOOTSTRAP_SERVERS\"]}')"
    command = (sys.executable, "-c", text, "at={bootstrap}")
    done = run(tmp_path, *PIPE, "--base-port", str(port), "--", *command)
    servers = ",".join(f"127.0.0.1:{port + n}" for n in range(3))
    assert done.returncode == 1
    assert "has ended with the status 1 before the first fault" in done.stderr
    assert f"at={servers} {servers}" in done.stderr


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no process groups of this kind")
def test_ctrl_c_ends_the_children_of_the_program(tmp_path):
    program = ("sh", "-c", "trap '' TERM; sleep 600 & echo $! > child; wait")
    command = raftlog_command("chaos", "run", "--dir", str(tmp_path), *PIPE, "--", *program)
    child = tmp_path / "child"
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as process:
        eventually(lambda: child.exists() and child.stat().st_size, "the program's child")
        process.send_signal(signal.SIGINT)

    def has_ended():
        pid = child.read_text(encoding="ascii").strip()
        state = subprocess.run(["ps", "-o", "stat=", "-p", pid], capture_output=True, text=True)
        return state.stdout.strip()[:1] in ("", "Z")

    eventually(has_ended, "the end of the child")
