"""The examples of the manual, as they are printed.

Only the addresses are replaced, by those of the test's own cluster.
"""

from __future__ import annotations

import contextlib
import doctest
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer
from raftlog_cli.commands.docs import read_page
from raftlog_cli.main import run

import raftlog
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster
from tests.internal_topics import FEW_PARTITIONS_VARIABLES
from tests.manual_pages import ROOT, blocks, steps
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = pytest.mark.failover

README = (ROOT / "README.md").read_text(encoding="utf-8")
# In the manual.
FIRST_PORT = 9092
CONSOLE_PORT = 8080
# These commands change nothing, and show a state that the cluster reaches after a while. A reader
# would repeat them.
REPEATED = (
    "raftlog status",
    "raftlog quorum status",
    "raftlog cluster history",
    "raftlog topics list",
    "raftlog topics describe",
    "raftlog groups describe",
    "raftlog consume invoices",
    "curl ",
    "sort ",
    "grep ",
)
# Times, and the places of the replicas.
VARYING_NUMBERS = (
    "raftlog up",
    "raftlog topics describe",
    "raftlog quorum status",
    "raftlog cluster history",
)
# A killed node is still noticed at once.
SETTINGS = [f"--set={name}={value}" for name, value in PATIENT.items()]


class Reader:
    """Follows a page on real processes: saves its programs, types its commands, and compares their
    output with that of the page.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        *self.ports, self.console_port = free_ports(13)
        self.other_terminals: list[subprocess.Popen[bytes]] = []
        self.python_names: dict[str, Any] = {}
        kept = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("RAFTLOG_", "KAFKA_"))
        }
        self.variables = kept | {
            **FEW_PARTITIONS_VARIABLES,
            "PATH": os.pathsep.join((str(Path(sys.executable).parent), kept["PATH"])),
            "KAFKA_BOOTSTRAP_SERVERS": self.with_own_ports(
                "127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094"
            ),
        }

    def with_own_ports(self, text: str) -> str:
        ports = {CONSOLE_PORT: self.console_port, **dict(enumerate(self.ports, FIRST_PORT))}
        return re.sub(
            r"(127\.0\.0\.1|localhost):(\d+)",
            lambda address: f"{address[1]}:{ports[int(address[2])]}",
            text,
        )

    def follow(self, text: str) -> None:
        for language, block in blocks(text):
            block = self.with_own_ports(block)
            if language == "python" and (name := re.match(r"# (\w+\.py)\n", block)):
                (self.directory / name[1]).write_text(block, encoding="utf-8")
            elif language == "pycon":
                self.type_python(block)
            elif language == "console":
                for command, shown in steps(block):
                    self.step(command, shown)

    def type_python(self, block: str) -> None:
        examples = doctest.DocTestParser().get_doctest(
            block, self.python_names, "the page", None, 0
        )
        failures: list[str] = []
        with contextlib.chdir(self.directory):
            doctest.DocTestRunner(verbose=False).run(
                examples, out=failures.append, clear_globs=False
            )
        assert not failures, "".join(failures)
        self.python_names = examples.globs

    def step(self, command: str, shown: list[str]) -> None:
        if command.endswith("# until Ctrl-C"):
            log = self.directory / f"terminal-{len(self.other_terminals)}.log"
            with log.open("wb") as output:
                shell = ["bash", "-c", command]
                self.other_terminals.append(
                    subprocess.Popen(
                        shell,
                        cwd=self.directory,
                        env=self.variables,
                        stdout=output,
                        start_new_session=True,
                    )
                )
            expect(command, shown, lambda: log.read_text(encoding="utf-8"), timeout_s=WAIT_S)
            return
        if command == "raftlog down":
            self.press_control_c()
        elif command.startswith("raftlog up") and not (self.directory / "raftlog-data").exists():
            command = shlex.join(
                [
                    *shlex.split(command),
                    "--base-port",
                    str(self.ports[0]),
                    "--console-port",
                    str(self.console_port),
                    *SETTINGS,
                ]
            )
        is_repeated = command.startswith(REPEATED)
        expect(
            command,
            shown,
            lambda: self.type(command, check=not is_repeated),
            timeout_s=WAIT_S * is_repeated,
        )

    def type(self, command: str, *, check: bool = True) -> str:
        patient = f'raftlog() {{ command raftlog --timeout {WAIT_S} "$@"; }}; {command}'
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", patient],
            cwd=self.directory,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * WAIT_S,
        )
        assert not (check and done.returncode), (command, done.stdout, done.stderr)
        return done.stdout + done.stderr

    def press_control_c(self) -> None:
        for terminal in self.other_terminals:
            assert terminal.poll() is None, f"it has ended too early: {terminal.args}"
            os.killpg(terminal.pid, signal.SIGINT)
        for terminal in self.other_terminals:
            terminal.wait(WAIT_S)

    def close(self) -> None:
        for terminal in self.other_terminals:
            if terminal.poll() is None:
                os.killpg(terminal.pid, signal.SIGKILL)
                terminal.wait()
        self.type("raftlog down", check=False)


class ReaderWithOneShell(Reader):
    """Types all commands into the same shell, which keeps its variables and its jobs."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._shell = subprocess.Popen(
            ["bash", "-o", "pipefail"],
            cwd=directory,
            env=self.variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        # A node must be the job itself, and not the child of a function, so that `kill` ends it.
        self.type(
            'raftlog() { if [[ $1 == start ]]; then exec raftlog "$@"; fi; '
            f'command raftlog --timeout {WAIT_S} "$@"; }}'
        )

    def type(self, command: str, *, check: bool = True) -> str:
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        print(f'{command}\necho "exit status $?"', file=self._shell.stdin, flush=True)
        printed = ""
        for line in self._shell.stdout:
            if line.startswith("exit status "):
                assert not check or line == "exit status 0\n", (command, printed)
                return printed
            printed += line
        raise AssertionError(f"the shell has ended at {command}: {printed}")

    def close(self) -> None:
        os.killpg(self._shell.pid, signal.SIGKILL)
        self._shell.communicate()


def expect(command: str, shown: list[str], output: Callable[[], str], *, timeout_s: float) -> None:
    """Wait until the output has each line that the page shows, in any order.

    `…` stands for any text.
    """

    def pattern(line: str) -> str:
        words = r"\s+".join(re.escape(word).replace("…", ".*") for word in line.split())
        if command.startswith(VARYING_NUMBERS):
            words = re.sub("[0-9]+", "[0-9]+", words)
        return rf"^\s*{words}\s*$"

    def has_all_lines() -> bool:
        printed = output()
        missing = [
            line for line in shown if line and not re.search(pattern(line), printed, re.MULTILINE)
        ]
        assert not missing, f"it printed:\n{printed}\nThe page also shows: {missing}"
        return True

    eventually(
        has_all_lines, f"the output of {command}", ignoring=AssertionError, timeout_s=timeout_s
    )


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    reader = Reader(tmp_path)
    yield reader
    reader.close()


@pytest.mark.long
def test_the_tutorial(reader: Reader) -> None:
    reader.follow(read_page("tutorial"))
    assert (
        len(set((reader.directory / "invoices.txt").read_text(encoding="utf-8").splitlines())) == 4
    )


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
def test_the_shop(reader: Reader) -> None:
    shutil.copytree(ROOT / "scripts/shop", reader.directory / "shop")
    text = read_page("application")
    for printed, index in ((8000, 10), (8001, 11)):  # The cluster does not need these two ports.
        text = text.replace(f"--port {printed}", f"--port {reader.ports[index]}")
        text = text.replace(f":{printed}", f":{FIRST_PORT + index}")
    reader.variables["PAYMENTS_URL"] = f"http://127.0.0.1:{reader.ports[11]}"
    reader.variables["no_proxy"] = "127.0.0.1"
    reader.follow(text)


@pytest.mark.long
def test_the_quorum_by_hand_loses_its_leader(tmp_path: Path) -> None:
    # The chaos run in the rest of the page has its own tests.
    text, _, _ = read_page("break-and-watch").partition("## Run a fault")
    with contextlib.closing(ReaderWithOneShell(tmp_path)) as reader:
        text = text.replace("2502$n", f"$(({reader.ports[3]} + n))")
        text = re.sub(r"2501(\d)", lambda port: str(FIRST_PORT + int(port[1])), text)
        text = re.sub(r"2502(\d)", lambda port: str(FIRST_PORT + 3 + int(port[1])), text)
        start, _, rest = text.partition("## Kill")
        reader.follow(start)
        # A person types more slowly than the brokers start.
        eventually(
            lambda: reader.type("raftlog cluster history").count("is unfenced") == 3, "all brokers"
        )
        reader.follow(rest)


def test_the_page_of_admin(reader: Reader) -> None:
    reader.follow(read_page("admin"))
    program = (reader.directory / "orders.py").read_text(encoding="utf-8")
    assert len(program.splitlines()) <= 30
    assert re.findall(r"^ *(?:import|from) .*", program, re.MULTILINE) == ["import raftlog"]
    assert len(list(reader.directory.glob("raftlog-data/node-3/data/orders-?"))) == 2


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(nodes=1, settings=PATIENT) as cluster:
        yield cluster


class Enough(Exception):
    """Ends the endless loop of an example at its first result."""


def enough(*result: object) -> None:
    raise Enough(*result)


def run_example(page: str, containing: str, cluster: Cluster, names: dict[str, Any]) -> None:
    """Run the Python block of a page that contains this text, with these global names."""
    (example,) = [
        text for language, text in blocks(page) if language == "python" and containing in text
    ]
    example = re.sub(r"(127\.0\.0\.1|localhost):9092", cluster.bootstrap_servers, example)
    if "http://127.0.0.1:8081" in example:
        example = example.replace("http://127.0.0.1:8081", cluster.schema_registry_url)
    exec(compile(example, "<example>", "exec"), names)


def send(cluster: Cluster, topic: str, value: str) -> None:
    cluster.create_topic(topic)
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers})
    producer.produce(topic, value)
    assert producer.flush(WAIT_S) == 0


def test_the_test_in_the_readme(cluster: Cluster) -> None:
    names: dict[str, Any] = {}
    run_example(README, "raftlog_cluster", cluster, names)
    with Cluster(nodes=3) as three_nodes:
        names["test_orders_survive_a_broker"](three_nodes)


def test_following_a_table(cluster: Cluster) -> None:
    send(cluster, "shop.public.items", json.dumps({"op": "c", "before": None, "after": {"id": 1}}))
    names: dict[str, Any] = {"print": enough}
    with pytest.raises(Enough) as printed:
        run_example(
            read_page("clients", section="follow-a-postgresql-table-with-kafka-connect"),
            "shop.public.items",
            cluster,
            names,
        )
    names["consumer"].close()
    assert printed.value.args == ("c", None, "->", {"id": 1})


def test_the_work_queue(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    guide = read_page("work-queues", section="run-a-work-queue")
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
    billed = []

    def bill(job: Any) -> None:
        billed.append(job.value)
        signal.raise_signal(signal.SIGTERM)

    names: dict[str, Any] = {"bill": bill, "raftlog": raftlog, "threading": threading}
    for language, command in blocks(guide):
        if language == "sh":
            assert run([*shlex.split(command)[1:], "--timeout", str(WAIT_S)]) == 0
    run_example(guide, "admin = ", cluster, names)
    run_example(guide, "not_before", cluster, names)
    names["admin"].close()
    run_example(guide, "threads=8", cluster, names)
    run_example(guide, "test_billing", cluster, names)
    with Cluster(1) as own:
        names["test_billing"](own)
    assert billed == [b'{"order": 17, "amount": 250}'] * 2


def test_the_ordered_worker(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    guide = read_page("work-queues", section="handle-records-in-order")
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
    with raftlog.Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.create_topic("events")
        admin.produce("events", [{"state": "on"}])
    names = {"apply": lambda _: signal.raise_signal(signal.SIGTERM), "raftlog": raftlog}
    run_example(guide, "ordered=True", cluster, {**names, "Event": dict})
    assert cluster.committed("devices") == {("events", 0): 1}


def test_the_producer_with_a_schema(cluster: Cluster) -> None:
    guide = read_page("registry", section="use-the-schema-registry")
    run_example(guide, "AvroSerializer", cluster, {})
    assert [record.value[5:] for record in cluster.records("orders", count=1)] == [b"\x06tea"]


@pytest.mark.long
def test_the_producer_with_a_login(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    (example,) = [
        text
        for language, text in blocks(read_page("tls-and-users", section="set-up-tls-and-users"))
        if language == "python"
    ]
    monkeypatch.chdir(reader.directory)
    names: dict[str, Any] = {}
    errors = []
    try:
        reader.type(
            "raftlog up --secure --dir safe --detach --nodes 1 --no-console --base-port "
            f"{reader.ports[0]} {shlex.join(SETTINGS)}"
        )
        exec(example, names)
        names["producer"].produce(
            "orders", b"tea", on_delivery=lambda error, _: errors.append(error)
        )
        names.pop("producer").flush(WAIT_S)
    finally:
        reader.type("raftlog down --dir safe", check=False)
    assert errors == [None]
