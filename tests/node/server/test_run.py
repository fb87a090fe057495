"""A node as a process: its log lines and exit status."""

from __future__ import annotations

import json
import logging
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog.base.config.loading import load
from raftlog.base.version import RELEASE
from raftlog.node.server.run import JsonLines, exposed_addresses
from raftlog.ops.local.ports import free_ports

CLUSTER_ID = "4L6g3nShT-eMCtK--X86sw"
TIMEOUT_S = 120.0


class Process:
    """A node process. It first runs the Python code in `before`."""

    def __init__(
        self,
        directory: Path,
        *arguments: str,
        more: str = "",
        prepare: bool = True,
        before: str = "",
    ) -> None:
        self.port, controller_port = free_ports(2)
        directory.mkdir(exist_ok=True)
        config = directory / "server.properties"
        config.write_text(
            f"node.id=1\ncontroller.quorum.voters=1@127.0.0.1:{controller_port}\n"
            f"log.dirs={directory}/data\n"
            f"listeners=PLAINTEXT://127.0.0.1:{self.port},"
            f"CONTROLLER://127.0.0.1:{controller_port}\n"
            f"{more}\n"
        )
        run_after = (
            f"{before}\nimport sys\nfrom raftlog.node.server import __main__\n"
            "sys.exit(__main__.main())"
        )
        program = ["-c", run_after] if before else ["-m", "raftlog.node.server"]
        command = [sys.executable, *program, "-c", str(config), *arguments]
        self.process = subprocess.Popen(
            [*command, "--cluster-id", CLUSTER_ID] if prepare else command,
            stderr=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def wait_until_serving(self) -> None:
        self.wait_for("broker 1 accepts requests on")

    def wait_for(self, said: str) -> None:
        assert self.process.stderr is not None
        deadline = time.monotonic() + TIMEOUT_S
        for line in self.process.stderr:
            if said in line:
                return
            assert time.monotonic() < deadline
        raise AssertionError("the process ended")

    def end(self) -> tuple[int, str]:
        out, err = self.process.communicate(timeout=TIMEOUT_S)
        assert out == ""
        return self.process.returncode, err


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "node"


def test_two_signals_at_once_stop_the_node_cleanly(directory: Path) -> None:
    process = Process(directory)
    process.wait_until_serving()
    process.process.send_signal(signal.SIGTERM)
    process.process.send_signal(signal.SIGINT)
    status, err = process.end()
    assert status == 0
    assert err.rstrip().endswith("stopped")
    assert (directory / "data" / ".kafka_cleanshutdown").exists()


def test_a_node_serves_until_it_gets_a_signal(directory: Path) -> None:
    node = Process(directory)
    node.wait_until_serving()
    node.process.send_signal(signal.SIGTERM)
    status, err = node.end()
    assert status == 0, err
    assert "stopping on SIGTERM" in err
    assert (directory / "data" / ".kafka_cleanshutdown").exists()


def test_the_first_log_line_names_the_release(directory: Path) -> None:
    node = Process(directory)
    assert node.process.stderr is not None
    first_line = node.process.stderr.readline()
    node.process.kill()
    node.end()
    assert first_line.endswith(f" INFO    [1] raftlog: starting {RELEASE}\n")


HANGING_START = """
import asyncio, sys
from raftlog.node.storage.directories.directory import LogDirectory

async def recover(self, *_):
    print("recovering", file=sys.stderr, flush=True)
    await asyncio.Event().wait()

LogDirectory.open = recover
"""


def test_a_signal_during_the_start_stops_the_node(directory: Path) -> None:
    node = Process(directory, before=HANGING_START)
    node.wait_for("recovering")
    node.process.send_signal(signal.SIGTERM)
    status, err = node.end()
    assert status == 0
    assert "stopping on SIGTERM before the start was complete" in err
    assert not (directory / "data" / ".kafka_cleanshutdown").exists()


BUSY_THREAD = """
import threading
threading.Thread(target=threading.Event().wait).start()
"""


def test_a_busy_thread_does_not_delay_the_exit(directory: Path) -> None:
    node = Process(directory, before=BUSY_THREAD)
    node.wait_until_serving()
    node.process.send_signal(signal.SIGTERM)
    status, err = node.end()
    assert status == 0
    assert err.rstrip().endswith("stopped")
    assert (directory / "data" / ".kafka_cleanshutdown").exists()


@pytest.mark.parametrize(
    ("arguments", "more", "prepare", "status", "line"),
    [
        ((), "no.such.setting=1", True, 2, "unknown setting 'no.such.setting'"),
        (
            ("--set", "num.partitions=many"),
            "",
            True,
            2,
            "Invalid value many for configuration num.partitions: Not a number of type INT",
        ),
        ((), "", False, 1, "is not prepared: run `raftlog quorum init` first"),
        (
            (),
            "advertised.listeners=PLAINTEXT://0.0.0.0:1",
            True,
            2,
            "clients cannot connect to 0.0.0.0",
        ),
    ],
)
def test_a_failed_start_gives_one_error_line(
    directory: Path, arguments: tuple[str, ...], more: str, prepare: bool, status: int, line: str
) -> None:
    found, err = Process(directory, *arguments, more=more, prepare=prepare).end()
    assert found == status, err
    assert len(err.splitlines()) == 1
    assert err.startswith("raftlog: ")
    assert line in err


def test_a_port_in_use(directory: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        status, err = Process(
            directory,
            "--set",
            f"listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{free_ports(1)[0]}",
        ).end()
    assert status == 1
    assert err.splitlines()[-1].startswith(
        f"raftlog: listener PLAINTEXT: can't listen on 127.0.0.1:{port}"
    )
    assert "Traceback" not in err


@pytest.mark.parametrize(
    ("more", "exposed"),
    [
        ("", ["PLAINTEXT://192.0.2.1:1", "CONTROLLER://:2"]),
        (
            "listener.security.protocol.map=PLAINTEXT:SSL,CONTROLLER:SSL",
            ["PLAINTEXT://192.0.2.1:1", "CONTROLLER://:2"],
        ),
        (
            "listener.security.protocol.map=PLAINTEXT:SSL,CONTROLLER:SSL\n"
            "ssl.client.auth=required\nmetrics.listener=127.0.0.1:3",
            [],
        ),
        (
            "listener.security.protocol.map=PLAINTEXT:SASL_SSL,CONTROLLER:SSL\n"
            "sasl.enabled.mechanisms=PLAIN\n"
            "listener.name.controller.ssl.client.auth=required\nmetrics.listener=0.0.0.0:3",
            ["the metrics at 0.0.0.0:3"],
        ),
        (
            "listeners=PLAINTEXT://localhost:1,CONTROLLER://[::1]:2\n"
            "listener.security.protocol.map=METRICS:SASL_SSL\nmetrics.listener=0.0.0.0:3",
            [],
        ),
    ],
)
def test_addresses_that_other_machines_can_use_without_a_login(
    more: str, exposed: list[str]
) -> None:
    base = (
        "node.id=1\ncontroller.quorum.voters=1@h:2\n"
        "listeners=PLAINTEXT://192.0.2.1:1,CONTROLLER://:2\n"
    )
    assert exposed_addresses(load(base + more)) == exposed


def test_a_node_that_everybody_could_use_does_not_start(tmp_path: Path) -> None:
    (tmp_path / "server.properties").write_text(
        "node.id=1\ncontroller.quorum.voters=1@h:2\n"
        "listeners=PLAINTEXT://0.0.0.0:1,CONTROLLER://h:2\nadvertised.listeners=PLAINTEXT://h:1\n"
    )
    command = [
        sys.executable,
        "-m",
        "raftlog.node.server",
        "-c",
        str(tmp_path / "server.properties"),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 2
    assert (
        "everybody who can reach PLAINTEXT://0.0.0.0:1 and CONTROLLER://h:2 would have access"
        in done.stderr
    )


def test_the_log_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonLines(3))
    own = logging.getLogger("raftlog.test_json")
    own.propagate = False
    own.addHandler(handler)
    try:
        raise ValueError("two\nlines")
    except ValueError:
        own.exception("broker %d is gone", 2)
    event = json.loads(capsys.readouterr().err)
    assert (event["level"], event["node"], event["message"]) == ("ERROR", 3, "broker 2 is gone")
    assert event["time"].endswith("+00:00")
    assert "two\nlines" in event["traceback"]
