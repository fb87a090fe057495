"""Runs `raftlog chaos run` with a program."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from raftlog.clients.children.processes import raftlog_command

SERVICES = Path(__file__).with_name("services")
PIPE = ("--input", "orders", "--output", "invoices")
BILLING = (sys.executable, str(SERVICES / "billing.py"))
RUN_TIMEOUT_S = 590


def run(directory, *arguments):
    return subprocess.run(
        raftlog_command("chaos", "run", "--dir", str(directory / "run"), *arguments),
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
    )


def verdict_of(directory, *arguments):
    done = run(directory, "--json", *arguments)
    verdict = json.loads(done.stdout.splitlines()[-1]) if done.stdout else {}
    assert verdict.get("event") == "verdict", done.stdout + done.stderr
    assert done.returncode == (not verdict["passed"])
    return verdict
