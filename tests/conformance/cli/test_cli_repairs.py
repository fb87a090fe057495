"""Broken clusters of real processes.

Each test runs the command that raftlog prints, and requires a healthy cluster with all records.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from command_line import TIMEOUT_S, CommandLine, OutsideCluster, produce
from raftlog_cli.main import run
from test_cli_up import start_up, stop_up

from raftlog.ops.local.files.node_files import edit_properties, read_properties
from raftlog.ops.local.ports import free_ports
from tests.waiting import eventually

CLI = [sys.executable, "-m", "raftlog_cli"]

pytestmark = [pytest.mark.failover, pytest.mark.long]


def advice_in(text: str) -> list[str]:
    """The arguments of the first command between backticks."""
    return shlex.split(re.findall(r"`raftlog ([^`]*)`", text)[0])


@contextlib.contextmanager
def started(config: Path) -> Iterator[None]:
    with subprocess.Popen(
        [*CLI, "start", "-c", str(config), "--log-file", str(config.with_name("node.log"))]
    ) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.usefixtures("few_partitions")
def test_a_vanished_node_of_up(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    first = ["--nodes", "3", "--base-port", str(free_ports(9)[0]), "--no-console"]
    process, ready = start_up(tmp_path, *first)
    cli = CommandLine(OutsideCluster(ready["bootstrap_servers"]), capfd)
    cli("topics", "create", "t", "-p", "3")
    produce(cli.cluster, "t", dict.fromkeys(range(3), 10))
    stop_up(process)
    shutil.rmtree(tmp_path / "node-3")
    (refusal,) = cli.errors("up", "--dir", str(tmp_path), *first)
    assert advice_in(refusal)[:3] == ["up", "--dir", str(tmp_path)]
    process, _ = start_up(tmp_path, *advice_in(refusal)[3:], "--no-console")
    try:
        eventually(
            lambda: (
                [row["in_sync"] for row in cli.json("cluster", "describe")["brokers"]] == [3, 3, 3]
            )
        )
        assert cli("consume", "t").count("x") == 30
    finally:
        stop_up(process)


def test_a_secure_cluster_gets_a_controller_and_a_new_address(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    ports = free_ports(6)
    one = tmp_path / "node 1"
    two = tmp_path / "home" / "node 2"
    place = [
        "--listener",
        f"127.0.0.1:{ports[0]}",
        "--set",
        f"metrics.listener=127.0.0.1:{ports[2]}",
        "--dir",
        str(one),
    ]
    assert (
        run(
            [
                "quorum",
                "init",
                "--secure",
                "--node-id",
                "1",
                "--voters",
                f"1@127.0.0.1:{ports[1]}",
                *place,
            ]
        )
        == 0
    )
    home = shutil.copytree(one / "security", tmp_path / "home")
    (home / "diary.txt").write_text("private")
    login = ["--client-config", str(home / "admin.properties")]
    cli = CommandLine(OutsideCluster(f"127.0.0.1:{ports[0]}"), capfd)
    add = [
        "cluster",
        "add",
        "--dir",
        str(two),
        "--controller",
        f"127.0.0.2:{ports[4]}",
        "--listener",
        f"127.0.0.1:{ports[3]}",
    ]
    add += ["--set", f"metrics.listener=127.0.0.1:{ports[5]}", *login]
    with started(one / "server.properties"):
        eventually(
            lambda: "accepts requests" in "".join(path.read_text() for path in one.glob("node.log"))
        )
        key = (home / "ca.key").rename(tmp_path / "ca.key")
        assert "lacks ca.key" in cli.errors(*add)[0]
        assert not two.exists()
        key.rename(home / "ca.key")
        cli(*add)
        assert not list(two.rglob("diary.txt"))
        assert not list(two.glob("security/node*"))
        assert not list(two.rglob("ca.key"))
        shutil.rmtree(two / "data")  # A second attempt finds the folder `security` without the key.
        (two / "server.properties").unlink()
        cli(*add)
        assert not list(two.rglob("ca.key"))
        assert (
            json.dumps([f"127.0.0.1:{ports[2]}", f"127.0.0.1:{ports[5]}"])
            in (two / "security" / "prometheus.yml").read_text()
        )

        config = two / "server.properties"
        edit_properties(
            config,
            {"listeners": read_properties(config)["listeners"].replace("127.0.0.1", "127.0.0.3")},
        )
        refused = subprocess.run(
            [*CLI, "start", "-c", str(config)], capture_output=True, text=True, timeout=TIMEOUT_S
        )
        assert refused.returncode == 2
        assert refused.stderr.count("\n") == 1
        assert "is not valid for 127.0.0.3" in refused.stderr
        cli(
            *(
                str(home / "ca.key") if word == "FILE" else word
                for word in advice_in(refused.stderr)
            )
        )
        with started(config):
            eventually(
                lambda: (
                    [row["state"] for row in cli.json("cluster", "brokers", *login)]
                    == ["active", "active"]
                )
            )
            assert "the voters are 1, 2" in cli("quorum", "add-voter", "2", *login)
            cli("topics", "create", "t", "--replica-assignment", "2:1", *login)
            subprocess.run(
                [*CLI, *login, "--timeout", "60", "produce", "t"],
                input=b"tea\n",
                capture_output=True,
                check=True,
                timeout=TIMEOUT_S,
            )
            assert cli("consume", "t", *login) == "tea\n"
