"""Take the tour of the README with the installed command `raftlog`, on Linux, macOS or Windows.

Usage: python scripts/checks/tour.py [--short] [--base-port PORT]. It needs raftlog[all] and nothing
else of this tree. Each step prints its name. The first one that fails ends the program with a
traceback and the logs of the nodes.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import cramjam

import raftlog
from raftlog.node.storage.disk.files import is_locked
from raftlog.ops.local.files.node_files import config_of
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up.running import process_of

WAIT_S: Final = 180 * float(os.environ.get("TEST_PATIENCE", "1"))
PORTS: Final = 11  # Three for each node, then those of the registry and the console.
RAFTLOG: Final = shutil.which("raftlog", path=sysconfig.get_path("scripts")) or "raftlog"
# PowerShell ends lines like this.
ORDERS: Final = (
    'anna:{"item":"tea","n":2}\r\nben:{"item":"cup","n":1}\r\nanna:{"item":"茶","n":1}\r\n'
)
READ: Final = [
    '0@0 anna {"item":"tea","n":2}',
    '0@1 anna {"item":"茶","n":1}',
    '2@0 ben {"item":"cup","n":1}',
]
SCHEMA: Final = '{"type":"record","name":"Payment","fields":[{"name":"cents","type":"int"}]}'

# Windows sends Ctrl-C to all processes of a console. So this program joins the console of a
# process, and presses the keys there.
PRESS_CTRL_C: Final = """
import ctypes, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
is_pressed = (
    kernel.AttachConsole(int(sys.argv[1]))
    and kernel.SetConsoleCtrlHandler(None, True)
    and kernel.GenerateConsoleCtrlEvent(0, 0)
)
sys.exit(not is_pressed)
"""


def eventually(condition: Callable[[], Any], what: str) -> Any:
    deadline_s = time.monotonic() + WAIT_S
    while not (found := condition()):
        assert time.monotonic() < deadline_s, f"gave up waiting for {what}"
        time.sleep(0.05)
    return found


def step(name: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {name}", flush=True)


def page(url: str) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        url, timeout=WAIT_S
    ) as response:
        return str(response.read().decode())


class Running:
    """A command in a terminal of its own, whose output goes to a file."""

    def __init__(self, command: list[str], output: Path) -> None:
        self._output = output
        with output.open("wb") as file:
            flags = getattr(subprocess, "CREATE_NO_WINDOW", 0)
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, creationflags=flags
            )

    def line_with(self, text: str) -> str:
        def found() -> str | None:
            has_ended = self.process.poll() is not None
            output = self._output.read_text("utf-8", "replace")
            line = next((line for line in output.split("\n")[:-1] if text in line), None)
            assert line is not None or not has_ended, output
            return line

        return str(eventually(found, f"a line with {text}"))

    def press_ctrl_c(self) -> None:
        """Stop the command, and check that it ends well."""
        if sys.platform == "win32":
            subprocess.run(
                [sys.executable, "-c", PRESS_CTRL_C, str(self.process.pid)],
                check=True,
                timeout=WAIT_S,
            )
        else:
            self.process.send_signal(signal.SIGINT)
        assert self.process.wait(WAIT_S) == 0, self._output.read_text("utf-8", "replace")


class Tour:
    def __init__(self, place: Path, port: int) -> None:
        self.place = place
        self.port = port
        self.servers = f"127.0.0.1:{port},127.0.0.1:{port + 1}"
        self.data = place / "data"

    def command(self, *arguments: object) -> list[str]:
        return [RAFTLOG, *map(str, arguments)]

    def run(self, *arguments: object, text: bytes = b"", statuses: tuple[int, ...] = (0,)) -> bytes:
        """Return the output of a command. If it is meant to fail, return its error."""
        done = subprocess.run(
            self.command(*arguments), input=text, capture_output=True, timeout=WAIT_S
        )
        assert done.returncode in statuses, done
        assert b"Traceback" not in done.stderr, done
        return done.stdout if 0 in statuses else done.stderr

    def ask(self, *arguments: object, **options: Any) -> bytes:
        return self.run("-b", self.servers, "--timeout", "120", *arguments, **options)

    @contextlib.contextmanager
    def running(self, *arguments: object) -> Iterator[Running]:
        running = Running(self.command(*arguments), self.place / f"output-{time.time_ns()}.log")
        try:
            yield running
        finally:
            running.process.kill()
            running.process.wait()

    def up(self, *options: object) -> list[object]:
        return [
            "--json",
            "up",
            "--dir",
            self.data,
            "--base-port",
            self.port,
            "--console-port",
            self.port + 10,
            *options,
        ]

    def check_orders(self) -> None:
        assert (
            sorted(
                self.ask("consume", "orders", "--format", r"%p@%o %k %v\n").decode().splitlines()
            )
            == READ
        )

    def check_stopped_cleanly(self) -> None:
        for node in self.data.glob("node-*"):
            eventually(lambda: not is_locked(str(node / "data" / ".lock")), "the end of a node")  # noqa: B023
            log = node / "node.log"
            eventually(
                lambda: log.read_text("utf-8").rstrip().endswith("raftlog: stopped"),  # noqa: B023
                f"the clean stop in {log}",
            )

    def readme(self) -> None:
        step("up, with the registry and the console")
        assert b"Topics and records" in self.run("--help")
        with self.running(*self.up("--registry", "--registry-port", self.port + 9)) as up:
            ready = json.loads(up.line_with('"ready"'))
            step("create a topic, produce and consume")
            assert (
                self.ask("topics", "create", "orders", "--partitions", 3).splitlines()[0]
                == b"created topic orders"
            )
            self.ask("produce", "orders", "--key-separator", ":", text=ORDERS.encode())
            self.check_orders()
            step("kill a node")
            # On Windows, this is what Stop-Process does.
            os.kill(ready["pids"]["1"], getattr(signal, "SIGKILL", -1))
            self.check_orders()
            up.line_with('"restarted"')
            step("records with a schema")
            (self.place / "payment.avsc").write_text(SCHEMA, "utf-8")
            self.ask(
                "produce",
                "payments",
                "--registry",
                "local",
                "--schema",
                self.place / "payment.avsc",
                text=b'{"cents":250}\n',
            )
            assert (
                self.ask("consume", "payments", "--registry", "local").strip() == b'{"cents": 250}'
            )
            eventually(
                lambda: (
                    "payments-value" in page(f"{ready['services']['schema registry']}/subjects")
                ),
                "the subject",
            )
            step("the console, the doctor and Python")
            assert "payments" in page(f"{ready['services']['console']}topics")
            eventually(
                lambda: (
                    json.loads(
                        self.run("--json", "status", "--dir", self.data, statuses=(0, 1, 3, 4))
                    )["state"]
                    == "ready"
                ),
                "all nodes",
            )
            json.loads(self.ask("--json", "doctor", statuses=(0, 1, 4)))
            with raftlog.Admin(self.servers) as admin:
                admin.create_topic("clicks", partitions=6, configs={"retention.ms": "7d"})
            step("Ctrl-C")
            up.press_ctrl_c()
        self.check_stopped_cleanly()

    def background(self, *, with_pipes: bool) -> None:
        step("up --detach and down, with the same data")
        assert "茶".encode() in self.run(*self.up("--detach"))
        assert b"in use by another" in self.run(*self.up("--detach"), statuses=(1,))
        self.check_orders()
        if with_pipes:
            self.pipes()
        assert (
            self.run("down", "--dir", self.data).decode().strip()
            == f"stopped the cluster in {self.data}"
        )
        self.check_stopped_cleanly()

    def pipes(self) -> None:
        step("binary pipes, a compressed file, and a reader that ends")
        value = bytes(byte for byte in range(256) if byte != ord("\n"))
        self.ask("produce", "bytes", text=b"x" + value + b"\n")
        assert self.ask("consume", "bytes") == b"x" + value + b"\n"
        (self.place / "lines.zst").write_bytes(
            bytes(cramjam.zstd.compress(b"a line of text\n" * 50_000))
        )
        self.ask("produce", "lines", "--file", self.place / "lines.zst")
        with subprocess.Popen(
            self.command("-b", self.servers, "consume", "lines"),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as consumer:
            assert consumer.stdout is not None
            assert consumer.stderr is not None
            assert consumer.stdout.readline() == b"a line of text\n"
            consumer.stdout.close()
            assert (consumer.stderr.read(), consumer.wait(WAIT_S)) == (b"", 0)

    def closed_terminal(self) -> None:
        step("the nodes and the console end with `up`, even if it is killed")
        with self.running(*self.up()) as up:
            page(json.loads(up.line_with('"ready"'))["services"]["console"])
        self.check_stopped_cleanly()
        eventually(lambda: process_of(self.data) is None, "the end of the lock")

    def secure(self) -> None:
        step("up --secure, and a copy of it")
        self.data = self.place / "secure"
        self.run(*self.up("--secure", "--nodes", 1, "--detach"))
        login = ["--client-config", self.data / "security" / "admin.properties", "--timeout", 120]
        self.run(*login, "produce", "secrets", text=b"tea\n")
        self.run("down", "--dir", self.data)
        self.data = Path(shutil.copytree(self.data, self.place / "copy"))
        (self.place / "secure").rename(self.place / "original")
        step("start, and Ctrl-C")
        with self.running(*self.up()) as up:  # It corrects the paths in the copy.
            up.line_with('"ready"')
            up.press_ctrl_c()
        with self.running("start", "-c", config_of(self.data, 1)) as node:
            login[1] = self.data / "security" / "admin.properties"
            assert self.run(*login, "consume", "secrets") == b"tea\n"
            node.press_ctrl_c()
            node.line_with("raftlog: stopped")

    def chaos(self) -> None:
        step("chaos")
        if sys.platform != "linux":
            for options in (
                ("--scenario", "disk-full"),
                ("--scenario", "packet-loss", "--network", "namespaces"),
            ):
                error = self.run("chaos", "run", *options, statuses=(1, 2))
                assert len(error.splitlines()) == 1, error
                assert b"Linux" in error, error
        arguments = (
            "chaos",
            "run",
            "--scenario",
            "kill-leader",
            "--minutes",
            0.2,
            "--rate",
            50,
            "--dir",
            self.place / "chaos",
        )
        # A busy machine may miss the time limit of the scenario.
        report = self.run(*arguments, statuses=(0, 1))
        assert b"no anomalies" in report, report


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--short", action="store_true", help="leave out pipes, --secure, start and chaos"
    )
    parser.add_argument("--base-port", type=int, help=f"the first of {PORTS} free ports")
    arguments = parser.parse_args()
    if sys.platform == "win32":  # Children inherit whether Ctrl-C is ignored.
        ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
    else:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    with tempfile.TemporaryDirectory(
        prefix="tour of Müller, 茶 ", ignore_cleanup_errors=True
    ) as directory:
        tour = Tour(Path(directory), arguments.base_port or free_ports(PORTS)[0])
        try:
            tour.readme()
            tour.background(with_pipes=not arguments.short)
            tour.closed_terminal()
            if not arguments.short:
                tour.secure()
                tour.chaos()
        except BaseException:
            for log in sorted(tour.place.rglob("*.log")):
                if not log.stem.isdigit():  # The others are segments.
                    print(
                        ascii(str(log)),
                        *map(ascii, log.read_text("utf-8", "replace").splitlines()[-15:]),
                        sep="\n  ",
                        file=sys.stderr,
                    )
            raise
        finally:
            tour.run("down", "--dir", tour.data)
    step(f"the tour has passed on {sys.platform}")


if __name__ == "__main__":
    main()
