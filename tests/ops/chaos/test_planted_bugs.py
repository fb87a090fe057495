"""The built-in scenario fails each service with a planted bug, and passes each right one.

A run takes over a minute, so ten seeds of all services take hours. `-k` chooses some.
On two cores, run at most three at once, and two with Java or Quix. Otherwise the programs may not
start in time, and a run ends without a verdict.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest
from raftlog_cli.commands.docs import read_page

from tests.manual_pages import blocks, steps
from tests.ops.chaos.program_runs import BILLING, PIPE, SERVICES, run, verdict_of

pytestmark = pytest.mark.soak

ONCE = "--exactly-once"
PRODUCER = ("--output", "invoices")
QUERY = """import sqlite3
for (number,) in sqlite3.connect("db").execute("select id from invoices"):
    print(number)
"""
DATABASE = ("--input", "orders", "--arrived", shlex.join([sys.executable, "-c", QUERY]))
AIOKAFKA = (sys.executable, str(SERVICES / "billing_aiokafka.py"))
JAVA = ("java", "-cp", os.environ.get("KAFKA_CLASSPATH", ""), str(SERVICES / "Billing.java"))
QUIX_PYTHON = Path(os.environ.get("VIRTUAL_ENV", sys.prefix), "streams", "bin", "python")
QUIX = (str(QUIX_PYTHON), str(SERVICES / "billing_quix.py"))
OF_QUIX = (*PIPE, "--output-id", "order", ONCE)

# The options, the command, and a cause that the verdict must name. A right service has none.
PLANTED = {
    "right": ((*PIPE, "--in-order"), (*BILLING, "right"), None),
    "commits-first": (PIPE, (*BILLING, "commits-first"), "commits an offset before"),
    "does-not-wait": (PIPE, (*BILLING, "does-not-wait"), "commits an offset before"),
    "ignores-errors": (PIPE, (*BILLING, "ignores-errors"), "after a write has failed"),
    "transactions": ((*PIPE, ONCE, "--in-order"), (*BILLING, "transactions"), None),
    "no-transactions": ((*PIPE, ONCE), (*BILLING, "right"), "only a transaction"),
    "producer": ((*PRODUCER, ONCE), (*BILLING, "producer"), None),
    "producer-retries": ((*PRODUCER, ONCE), (*BILLING, "producer-retries"), "without idempotence"),
    "producer-prints-first": (PRODUCER, (*BILLING, "producer-prints-first"), "before the broker"),
    "database": (DATABASE, (*BILLING, "database", "db"), None),
    "database-commits-first": (DATABASE, (*BILLING, "database-commits-first", "db"), "an offset"),
    "aiokafka": (PIPE, (*AIOKAFKA, "right", "{bootstrap}"), None),
    "aiokafka-does-not-wait": (PIPE, (*AIOKAFKA, "wrong", "{bootstrap}"), "commits an offset"),
    "java": (PIPE, (*JAVA, "right"), None),
    "java-does-not-wait": (PIPE, (*JAVA, "wrong"), "commits an offset before"),
    "quix": (OF_QUIX, (*QUIX, "exactly-once"), None),
    "quix-no-transactions": (OF_QUIX, (*QUIX, "at-least-once"), "only a transaction"),
}
# Other programs and scenarios. They get one seed.
KCAT = "kcat -b $KAFKA_BOOTSTRAP_SERVERS -K: -u"
FURTHER = {
    "commits-rarely": (
        (*PIPE, "--scenario", "crash-before-write"),
        (*BILLING, "commits-rarely"),
        "commits an offset before",
    ),
    "dead-letters": ((*PIPE, "--scenario", "refused-writes"), (*BILLING, "dead-letters"), None),
    "new-protocol": (PIPE, (*BILLING, "new-protocol"), None),
    "kill-majority": (
        (*PIPE, "--scenario", "kill-majority", "--minutes", "0", "--restarts"),
        (*BILLING, "right"),
        None,
    ),
    "rolling-restart": (
        (*PIPE, "--scenario", "rolling-restart", "--minutes", "0", "--restarts"),
        (*BILLING, "right"),
        None,
    ),
    "random": ((*PIPE, "--random", "--minutes", "0.5", "--restarts"), (*BILLING, "right"), None),
    "kcat": (
        (*PIPE, "--scenario", "crash-before-write"),
        (
            "sh",
            "-c",
            f"{KCAT} -G billing -X auto.offset.reset=earliest orders | {KCAT} -P -t invoices",
        ),
        "commits an offset before",
    ),
    "printed": (
        (*PRODUCER, "--printed", "ids", "--scenario", "crash-before-write"),
        ("sh", "-c", f"exec {shlex.join(BILLING)} producer-prints-first >> ids"),
        "before the broker",
    ),
}
CASES = [
    *(
        pytest.param(*each, n, id=f"seed{n}-{name}")
        for n in range(10)
        for name, each in PLANTED.items()
    ),
    *(pytest.param(*each, 0, id=f"further-{name}") for name, each in FURTHER.items()),
]


@pytest.mark.parametrize(("options", "command", "cause", "number"), CASES)
def test_only_a_service_with_a_bug_fails(tmp_path, options, command, cause, number):
    if not (shutil.which(command[0]) and all(command)):
        pytest.skip(f"{command[0]} or its libraries are not installed")
    verdict = verdict_of(tmp_path, "--seed", str(number), *options, "--", *command)
    program = verdict["program"]
    assert (verdict["problems"], verdict["anomalies"]) == ([], [])
    assert verdict["passed"] == (cause is None), program
    assert cause is None or any(cause in (each["cause"] or "") for each in program["examples"])


def test_the_guide(tmp_path):
    statuses = []
    for language, block in blocks(read_page("own-service")):
        if language == "python":
            (tmp_path / "billing.py").write_text(block, encoding="utf-8")
        for command, shown in steps(block) if language == "console" else ():
            shutil.rmtree(tmp_path / "run", ignore_errors=True)
            done = run(tmp_path, *shlex.split(command)[3:])
            statuses.append(done.returncode)
            printed = re.sub("[0-9][0-9.,]*", "N", done.stdout).splitlines()
            missing = [line for line in shown if re.sub("[0-9][0-9.,]*", "N", line) not in printed]
            assert not missing, done.stdout
    assert statuses == [1, 0]
