"""`raftlog jobs` with real sinks and mirrors."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin
from raftlog.base.system.processes import Process
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.ops.local.ports import free_ports
from raftlog.pipelines.jobs.runtime.processes import JOB_VARIABLE
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.tables.lakes import Lake
from tests.waiting import eventually

pytestmark = pytest.mark.failover

SINK = '[lake]\nsink = "orders"\ndelta = "lake"\n'


def write(directory: Path, text: str) -> str:
    (directory / "jobs.toml").write_text(text)
    return str(directory / "jobs.toml")


def status_of(name: str) -> dict[str, Any]:
    jobs = json.loads(run_here("jobs", "--json", "--timeout", "30")[0])
    return next((job for job in jobs if job["name"] == name), {})


def is_caught_up(name: str) -> bool:
    return status_of(name).items() >= {"state": "running", "lag_records": 0}.items()


def is_fork(name: str, log: Path) -> bool:
    """True if a job is a fork. A new interpreter has its job in its initial environment."""
    process_id = re.findall(rf"{name}: started as process (\d+)", log.read_text())[-1]
    environment = Path(f"/proc/{process_id}/environ")
    return environment.exists() and JOB_VARIABLE.encode() not in environment.read_bytes()


@contextmanager
def running(file: str, log: Path) -> Iterator[Process]:
    process = start_process(raftlog_command("jobs", "run", file), log)
    try:
        yield process
    finally:
        stop_processes([process])
        print(log.read_text())


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "has no jobs"),
        ("[a", "is not valid TOML"),
        ('sink = "t"', "belongs to no job"),
        ('["a b"]\nsink = "t"', "can't be the name of a job"),
        ('[a]\ndelta = "t"', "needs exactly one of the keys"),
        ('[a]\nsink = "t"', "name one table"),
        ("[a]\nsink = true", "must say what to copy"),
        (SINK + "intervall = 1", "unknown key 'intervall' (did you mean 'interval'?)"),
        ('[a]\nmirror = "t"\nfrom = "a:1"', "Missing option '--to'"),
        ('[a]\nmirror = "promote"\nfrom = "a:1"\nto = "b:1"', "can't be a job"),
        (SINK + 'config = "a"', "unknown key 'config' (did you mean 'client-config'?)"),
        ('[a]\nhttp = "t"\nhost = "::1"', "unknown key 'host' (did you mean 'listen'?)"),
        (SINK + "help = true", "unknown key 'help'"),
        (SINK + 'interval = "soon"', "job lake: Invalid value for '--interval'"),
        (SINK + "interval = [1, 2]", "interval takes one value"),
        (SINK + "interval = 2026-01-01", "must have strings or numbers"),
        (SINK + 'repair = "no"', "must be true or false"),
        (SINK + 'group = "${NOT_SET}"', "the variable NOT_SET is not set"),
        (SINK + 'interval = "${WORD}"', "${WORD}"),
        (SINK + 'client-config = "missing"', "no such file"),
    ],
)
@pytest.mark.usefixtures("cluster")
def test_a_wrong_file_starts_no_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, error: str
) -> None:
    monkeypatch.setenv("WORD", "hunter2")
    _, printed = run_here("jobs", "run", write(tmp_path, text), status=2)
    assert error in printed
    assert "hunter2" not in printed


def test_check_finds_problems_and_changes_nothing(cluster: Cluster, tmp_path: Path) -> None:
    cluster.create_topic("checked")
    (tmp_path / "taken").mkdir()
    (tmp_path / "taken" / "file").touch()
    text = (
        '[good]\nsink = "checked"\ndelta = "lake"\ntimeout = 30\n'
        '[absent]\nsink = "absent"\ndelta = "lake"\ntimeout = 30\n'
        '[taken]\nsink = "checked"\ndelta = "taken"\ntimeout = 30\n'
    )
    printed, _ = run_here("jobs", "check", write(tmp_path, text), "--json", status=1)
    good, absent, taken = json.loads(printed)
    assert good == {"name": "good", "problems": [], "warnings": []}
    assert "absent" in absent["problems"][0]
    assert "has other files" in taken["problems"][0]
    assert not status_of("good")
    assert not (tmp_path / "lake").exists()


def test_check_knows_the_topics_that_other_jobs_create(cluster: Cluster, tmp_path: Path) -> None:
    text = (
        f'[copy]\nmirror = "far.*"\nprefix = "x."\nfrom = "{cluster.bootstrap_servers}"\n'
        f'to = "{cluster.bootstrap_servers}"\n'
        '[query]\nsql = "with a as (from x.far.b) from a"\ninto = "made"\n'
        '[lake]\nsink = "made"\ndelta = "lake"\n'
        '[typo]\nsql = "from made join maid using (id)"\ninto = "other"\n'
    )
    file = write(tmp_path, text)
    results = json.loads(run_here("jobs", "check", file, "--json", "--timeout=30", status=1)[0])
    assert [each.get("waits_for") for each in results] == [None, ["copy"], ["query"], None]
    assert [each["name"] for each in results if each["problems"]] == ["copy", "typo"]


@pytest.mark.usefixtures("cluster")
def test_check_continues_after_a_wrong_section(tmp_path: Path) -> None:
    file = write(tmp_path, f"[a]\nsink =\n{SINK}intervall = 1")
    printed, error = run_here("jobs", "check", file, status=2)
    assert "lake: unknown key" in printed
    assert "line 2" in error


@pytest.mark.skipif(sys.platform != "linux", reason="systemd needs Linux")
def test_service_prints_the_unit_of_a_file(tmp_path: Path) -> None:
    file = write(tmp_path, SINK)
    unit, _ = run_here("service", file)
    assert re.search(rf"ExecStart=.* jobs run \"?{re.escape(file)}", unit)
    assert re.search(rf"ExecReload=.* jobs reload \"?{re.escape(file)}", unit)
    assert f"EnvironmentFile=-{tmp_path / 'jobs.env'}\n" in unit


def test_a_sink_stops_at_a_loss_and_is_removed(cluster: Cluster, tmp_path: Path) -> None:
    cluster.create_topic("lossy", partitions=1)
    file = write(tmp_path, '[lossy]\nsink = "lossy"\ndelta = "lossy-table"')
    with Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        admin.produce("lossy", ['{"n": 0}'])
        run_here(
            "sink", "lossy", "--delta", str(tmp_path / "lossy-table"), "--until-end", "--timeout=30"
        )
        assert status_of("lossy-table")["state"] == "ended"
        admin.produce("lossy", ['{"n": 1}', '{"n": 2}'])
        admin.delete_records({("lossy", 0): 2})
    with running(file, tmp_path / "log"):
        eventually(lambda: status_of("lossy").get("state") == "stopped")
        assert not status_of("lossy-table")
        assert "offsets 1 to 1 were deleted" in run_here("jobs")[0]
        assert "$ raftlog jobs resume lossy --accept-loss" in run_here("doctor", status=1)[0]
        assert "still runs" in run_here("jobs", "remove", "lossy", status=1)[1]
    assert status_of("lossy")["state"] == "stopped"
    run_here("jobs", "remove", "lossy")
    assert "there is no job lossy" in run_here("jobs", "remove", "lossy", status=1)[1]


def test_a_mirror_reports_to_its_target(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Cluster(1) as source, Admin(source.bootstrap_servers, timeout_s=30) as admin:
        source.create_topic("shop.a")
        admin.produce("shop.a", ["one", "two"])
        monkeypatch.setenv("OLD", source.bootstrap_servers)
        text = (
            '[copy]\nmirror = ["shop.*"]\nfrom = "${OLD}"\ngroups = true\ntimeout = 30\n'
            f'to = "{cluster.bootstrap_servers}"\ntopic-config = {{ retention.ms = "1d" }}'
        )
        file = write(tmp_path, text)
        assert run_here("jobs", "check", file)[0] == "copy: ok\n"
        # A file with one job would not fork.
        write(tmp_path, f'{text}\n[second]\nsink = "none"\ndelta = "none"')
        with running(file, tmp_path / "log"):
            eventually(lambda: is_caught_up("copy"))
            assert is_fork("copy", tmp_path / "log") == (sys.platform == "linux")
            eventually(lambda: status_of("copy")["moment_age_s"] is not None)
            assert "copy: its group offsets are " in run_here("jobs")[0]
            eventually(lambda: status_of("second").get("state") == "retrying")
    run_here("jobs", "remove", "second")
    assert len(cluster.records("shop.a")) == 2
    assert status_of("copy").items() >= {"kind": "mirror", "state": "ended"}.items()


@pytest.mark.long
def test_up_runs_the_jobs_of_its_directory(tmp_path: Path) -> None:
    write(tmp_path, SINK + "intervall = 1")
    log = tmp_path / "up.out"
    arguments = (
        "--dir",
        str(tmp_path),
        "-n",
        "1",
        "--no-console",
        "--base-port",
        str(free_ports(3)[0]),
    )
    process = start_process(raftlog_command("up", *arguments), log)
    try:
        eventually(lambda: "unknown key 'intervall'" in log.read_text())
        eventually(lambda: "intervall" in (tmp_path / "jobs.log").read_text(), ignoring=OSError)
        write(tmp_path, SINK)
        eventually(lambda: "retrying: no such topic" in (tmp_path / "jobs.log").read_text())
    finally:
        stop_processes([process])
    assert (tmp_path / "jobs.log").read_text().endswith("lake: ended\n")


@pytest.mark.long
@pytest.mark.skipif(sys.platform == "win32", reason="it sends signals")
def test_a_standby_takes_over_from_a_crashed_sink(cluster: Cluster, tmp_path: Path) -> None:
    cluster.create_topic("orders")
    file = write(tmp_path, SINK + "interval = 0.1")
    first_log = tmp_path / "first"
    second_log = tmp_path / "second"

    def children(log: Path) -> list[str]:
        return re.findall(r"started as process (\d+)", log.read_text())

    with Admin(cluster.bootstrap_servers, timeout_s=30) as admin, running(file, first_log):
        admin.produce("orders", ['{"n": 0}'])
        eventually(lambda: is_caught_up("lake"))
        with running(file, second_log) as second:
            eventually(lambda: "standby" in second_log.read_text())
            os.kill(int(children(first_log)[0]), signal.SIGKILL)
            admin.produce("orders", ['{"n": 1}'])
            eventually(lambda: len(Lake("delta", tmp_path / "lake").column()) == 2)
            eventually(lambda: len(children(first_log)) == 2)
            # The child of a killed parent ends too, and so leaves the group.
            second.kill()
            eventually(lambda: len(admin.describe_group("_jobs.lake").members) == 1)
            eventually(lambda: first_log.read_text().count("lake: running") >= 2)
    assert sorted(Lake("delta", tmp_path / "lake").column()) == [0, 1]


@pytest.mark.long
@pytest.mark.skipif(sys.platform == "win32", reason="it sends signals")
def test_a_frozen_instance_leaves_the_status_to_its_successor(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.create_topic("iced")
    file = write(tmp_path, '[iced]\nsink = "iced"\ndelta = "lake"')
    log = tmp_path / "first"
    with running(file, log):
        eventually(lambda: is_caught_up("iced"))
        (child,) = map(int, re.findall(r"started as process (\d+)", log.read_text()))
        os.kill(child, signal.SIGSTOP)
        try:
            # The successor must fail, so that its reports differ.
            write(tmp_path, '[iced]\nsink = "absent"\ndelta = "other"')
            with running(file, tmp_path / "second"):
                eventually(lambda: status_of("iced")["state"] == "retrying")
                first_ms = status_of("iced")["reported_ms"]
                eventually(lambda: status_of("iced")["reported_ms"] > first_ms)
                os.kill(child, signal.SIGCONT)
                eventually(lambda: "standby" in log.read_text())
                assert status_of("iced")["state"] == "retrying"
        finally:
            os.kill(child, signal.SIGCONT)
