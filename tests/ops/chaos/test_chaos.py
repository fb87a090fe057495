"""Short chaos runs against real processes with real clients, one round each.

scripts/chaos-* run longer ones.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from raftlog.base.system.file_systems import CAN_DELAY_FLUSHES
from raftlog.clients.children.processes import raftlog_command
from raftlog.ops.chaos.checking import histories
from tests.seeds import sized

# A run takes about 20 s, and its own waits end earlier with a better message.
RUN_TIMEOUT_S = 600.0
SEED = 1
RATE = 120  # Writes per second. The disk errors need so many to fill segments.
LOWER_RATES = dict.fromkeys(
    ("one-node", "default-settings", "bad-machines", "growth", "kill-everything"), 40
)

# One round of a few seconds each; the scenarios that come with raftlog wait longer between their
# steps.
SCENARIOS = {
    "one-node": """
        [[parts]]
        name = "kill-controller"
        title = "the active controller is killed"
        expect = ["election", "fencing"]
        steps = [{ after_s = 1, do = "kill", nodes = "controller" }, { after_s = 2, do = "start" }]

        [[parts]]
        name = "kill-leader"
        title = "the leader of most partitions is killed"
        steps = [
            { after_s = 1, do = "kill", nodes = "leader", expect = ["fencing", "new-leader"] },
            { after_s = 2, do = "start", nodes = "chosen" },
        ]

        [[parts]]
        name = "pause-leader"
        title = "the leader of most partitions is paused"
        steps = [{ after_s = 1, do = "pause", nodes = "leader" }, { after_s = 5, do = "resume" }]
    """,
    "default-settings": """
        tuned = false
        steps = [
            { do = "cut", nodes = "follower", to = "controller", expect = ["fencing"] },
            { after_s = 5, do = "heal" },
        ]
    """,
    "bad-machines": """
        steps = [
            { do = "slow_disk", nodes = "all", delay_ms = 20 },
            { do = "repair_disks" },
            { do = "create_topic" },
            { do = "hang_disk", nodes = "leader", expect = ["write-pause"] },
            { do = "repair_disks" },
            { do = "take_space", nodes = "leader", expect = ["new-leader"] },
            { do = "repair_disks" },
            { do = "wait" },
            { do = "vanish", nodes = "controller", expect = ["election"] },
        ]
        settings = { "log.flush.interval.messages" = 1 }
    """,
    "full-disks": """
        measure = "cure"
        steps = [
            { do = "fill_with_records" },
            { do = "write_state" },
            { do = "cut_power" },
            { do = "start" },
            { do = "follow_advice" },
        ]
    """,
    "disk-errors": '[settings]\n"log.segment.bytes" = 4096\n'
    '"replica.high.watermark.checkpoint.interval.ms" = 1000\n'
    '[[steps]]\nafter_s = 3\ndo = "corrupt"\nnodes = "leader"\n[[steps]]\ndo = "scrub"\n'
    '[[steps]]\ndo = "corrupt"\nnodes = "follower"\n[[steps]]\ndo = "scrub"\n',
    "growth": f"spare_nodes = {sized(ci=1, soak=2)}\n"
    '[[steps]]\nafter_s = 1\ndo = "grow"\n[[steps]]\ndo = "shrink"\n'
    '[[steps]]\ndo = "replace"\nnodes = "leader"\n[[steps]]\ndo = "fail_disk"\nnodes = "chosen"\n'
    '[[steps]]\nafter_s = 6\ndo = "repair_disks"\n',
    "kill-everything": 'measure = "cure"\ncopies = true\nreads_resume_within_s = 60\n'
    '[[steps]]\nafter_s = 2\ndo = "kill"\nnodes = "coordinator"\n[[steps]]\nafter_s = 1\n'
    'do = "start"\n[[steps]]\ndo = "wait"\n'
    '[[steps]]\nafter_s = 1\ndo = "kill"\nnodes = "read-follower"\n[[steps]]\nafter_s = 1\n'
    'do = "kill_clients"\n[[steps]]\ndo = "start"\n'
    '[[steps]]\nafter_s = 1\ndo = "kill"\nnodes = "all"\n[[steps]]\nafter_s = 0.5\ndo = "start"\n',
}


def chaos(directory: Path, *arguments: str) -> tuple[int, list[dict[str, Any]], str]:
    """Run `raftlog chaos run`; returns its status, its lines and what it says on stderr."""
    command = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "--json",
        "chaos",
        "run",
        "--seed",
        str(SEED),
        "--minutes",
        "0",
    ]
    done = subprocess.run(
        [*command, "--dir", str(directory / "run"), *arguments],
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
        check=False,
    )
    return done.returncode, [json.loads(line) for line in done.stdout.splitlines()], done.stderr


SHORT = "one-node"
# In CI, test_cli_growth.py adds and removes a real broker, and test_lost_disks.py replaces disks.
MARKS = {
    SHORT: (),
    "growth": pytest.mark.soak,
    # In CI, test_disk_margin.py fills simulated disks, and test_disk_that_fills.py a real one.
    "full-disks": (
        pytest.mark.soak,
        pytest.mark.skipif(not CAN_DELAY_FLUSHES, reason="it needs Linux"),
    ),
    "bad-machines": (
        pytest.mark.long,
        pytest.mark.skipif(not CAN_DELAY_FLUSHES, reason="it needs Linux"),
    ),
}
PARTS = {SHORT: ["kill-controller", "kill-leader", "pause-leader"]}
COPYING = "kill-everything"  # It also has transactions, and consumers that read from followers.


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=MARKS.get(name, pytest.mark.long)) for name in SCENARIOS]
)
@pytest.mark.seeded
def test_nothing_is_lost_and_writes_resume(name: str, tmp_path: Path) -> None:
    scenario = tmp_path / f"{name}.toml"
    history = tmp_path / "history.jsonl"
    report = tmp_path / "report.html"
    head = f'title = "{name}"\nabout = "a short round"\nwrites_resume_within_s = 60\n'
    scenario.write_text(head + SCENARIOS[name], encoding="utf-8")
    rate = sized(ci=LOWER_RATES.get(name, RATE), soak=RATE)
    status, lines, complaints = chaos(
        tmp_path,
        f"--rate={rate}",
        "--scenario",
        str(scenario),
        "--history",
        str(history),
        "--report",
        str(report),
    )
    assert lines, complaints
    verdict = lines[-1]
    assert (status, verdict["passed"], verdict["problems"], verdict["anomalies"]) == (
        0,
        True,
        [],
        [],
    ), "\n".join([complaints, *map(str, lines)])
    assert verdict["sends_acknowledged"] > 200
    assert verdict["acks_all"]["lost"] == 0 < verdict["acks_all"]["acknowledged"]
    assert [one["scenario"] for one in verdict["resumptions"]] == PARTS.get(name, [name])
    assert (verdict["tuned"] == []) == (name == "default-settings")
    assert ("longest pause of a client" in str(lines)) == (name == "default-settings")
    assert ("records_from_followers" in verdict) == (name == COPYING)
    assert (" repaired, 0 still damaged" in complaints + str(lines)) == (name == "disk-errors")
    assert verdict.get("records_from_followers", 1) > 0
    with history.open(encoding="utf-8") as file:
        operations = histories.parse(file)
    assert {"send", "poll", "commit", "final_read", "committed"} <= {
        operation.f for operation in operations
    }
    copied = [
        operation
        for operation in operations
        if operation.f == "transaction" and operation.outcome == "ok"
    ]
    assert bool(copied) == (name == COPYING)
    page = report.read_text(encoding="utf-8")
    assert "<svg" in page
    if name == SHORT:
        # The events of real nodes reach the report, and the JSON lines stay without them.
        assert len(set(re.findall(r"term (\d+): node \d is the active controller", page))) > 1
        assert "is fenced" in page
        assert "is fenced" not in str(lines)


@pytest.mark.long
def test_the_check_finds_the_records_that_an_unclean_election_loses(tmp_path: Path) -> None:
    status, lines, complaints = chaos(tmp_path, "--rate=40", "--scenario", "unclean-election")
    assert lines, complaints
    verdict = lines[-1]
    assert verdict["problems"] == verdict["missed_limits"], lines
    assert status == bool(verdict["missed_limits"])
    assert verdict["acks_all"]["lost"] > 0
    assert verdict["anomalies"][0]["kind"] == "lost_write"


@pytest.mark.long
@pytest.mark.parametrize(
    "moment", ["starting clients", pytest.param("cut all links", marks=pytest.mark.soak)]
)
def test_sigterm_ends_a_run_without_a_traceback(moment: str, tmp_path: Path) -> None:
    command = raftlog_command("chaos", "run", "-s", "partition-leader", "--dir", str(tmp_path))
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as run:
        assert run.stdout is not None
        assert any(moment in line for line in run.stdout)
        # The signals arrive while the run starts processes, and while it stops them.
        while run.poll() is None:
            run.send_signal(signal.SIGTERM)
            time.sleep(0.01)
        _, complaints = run.communicate()
    assert complaints == f"raftlog: data, logs and history are in {tmp_path}\n"
    assert run.returncode in (130, -signal.SIGTERM)
