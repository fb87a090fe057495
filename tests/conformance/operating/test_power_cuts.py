"""A cluster of `raftlog up` loses power: its nodes die, and its logs lose unflushed bytes."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest
from confluent_kafka import Producer

from raftlog import Admin, ClientError
from raftlog.base.ids import METADATA_TOPIC
from raftlog.clients.children.processes import raftlog_command, stop_processes
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up.running import stop_cluster
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.internal_topics import FEW_PARTITIONS_VARIABLES
from tests.waiting import WAIT_S, eventually

pytestmark = [
    pytest.mark.failover,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"),
]

# Each Python process of the cluster notes the size that a file had before it was flushed.
# A journal is overwritten, so its content is noted. It is small, and used from the start.
NOTING: Final = """\
import os, pathlib

def prepare_note(fd):
    note = f"{os.fstat(fd).st_size} {os.readlink(f'/proc/self/fd/{fd}')}\\n"
    is_journal = note.strip().endswith(".v1")
    content = is_journal and os.pread(fd, 1 << 20, 0)
    def write_note():
        if is_journal:
            saved = pathlib.Path(__file__).with_name(os.path.basename(note.strip()))
            saved.with_suffix(".new").write_bytes(content)
            saved.with_suffix(".new").replace(saved)
        with open(os.path.join(os.path.dirname(__file__), "flushed"), "a") as notes:
            notes.write(note)
    return write_note

def noting(flush):
    def call(fd):
        write_note = prepare_note(fd)
        flush(fd)
        write_note()
    return call

os.fsync, os.fdatasync = noting(os.fsync), noting(os.fdatasync)

from raftlog.base.system import kernel_flush

class NotingKernelFlush(kernel_flush.KernelFlush):
    def begin(self, fd):
        self.write_note = prepare_note(fd)
        super().begin(fd)

    def take_result(self):
        result = super().take_result()
        if result == 0:
            self.write_note()
        return result

kernel_flush.KernelFlush = NotingKernelFlush

from raftlog.node.storage.disk import files
files._JOURNAL_PLAN = files.JournalPlan(size_bytes=65536, after_syncs=1)
"""


class Box:
    """A machine with a cluster of `raftlog up`."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.servers = ""
        self._base_port = free_ports(9)[0]
        self._up: subprocess.Popen[bytes] | None = None
        self._pids: list[int] = []
        (home / "sitecustomize.py").write_text(NOTING)

    def boot(self, *options: str) -> None:
        place = (f"--dir={self.home / 'data'}", f"--base-port={self._base_port}")
        command = raftlog_command("up", "--json", "--no-console", *place, *options)
        output = self.home / "up.out"
        with output.open("w") as file:
            variables = os.environ | FEW_PARTITIONS_VARIABLES | {"PYTHONPATH": str(self.home)}
            self._up = subprocess.Popen(command, env=variables, stdout=file)

        def readiness() -> list[str]:
            return [line for line in output.read_text().split("\n")[:-1] if '"pids"' in line]

        ready = json.loads(eventually(readiness)[0])
        self.servers = ready["bootstrap_servers"]
        self._pids = [self._up.pid, *ready["pids"].values()]

    def cut_power(self, topics: str = "*") -> None:
        """Kill all at once, take the unflushed bytes of the logs of `topics`, and boot again."""
        assert self._up is not None
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in self._pids:
                os.kill(pid, number)
        self._up.wait()
        stop_cluster(self.home / "data")  # It waits until the nodes have ended.

        notes = (line.split(" ", 1) for line in (self.home / "flushed").read_text().splitlines())
        flushed: dict[Path, int] = {}
        for size, path in notes:
            flushed[Path(path)] = max(int(size), flushed.get(Path(path), 0))
        for log in self.home.glob(f"data/node-*/data/{topics}-*/*.log"):
            if not log.parent.name.startswith(METADATA_TOPIC):
                os.truncate(log, min(flushed.get(log, 0), log.stat().st_size))
        for journal in self.home.glob("data/node-*/data/raftlog-journal/*.v1"):
            saved = self.home / journal.name
            journal.write_bytes(saved.read_bytes() if saved.exists() else b"")
        self.boot()

    def admin(self) -> Admin:
        return Admin(self.servers, timeout_s=WAIT_S)

    def run(self, *arguments: str, stdin: str = "", status: int = 0) -> str:
        cluster = ("-b", self.servers, "--timeout", str(WAIT_S))
        return run_here(*cluster, *arguments, stdin=stdin, status=status)[0]

    def send_avro(self, topic: str, field: str) -> None:
        schema = self.home / f"{topic}.avsc"
        fields = [{"name": field, "type": "int"}]
        schema.write_text(json.dumps({"type": "record", "name": topic, "fields": fields}))
        options = ("--registry", "local", "--schema", str(schema))
        self.run("produce", topic, *options, stdin=json.dumps({field: 21}) + "\n")

    def close(self) -> None:
        stop_processes([self._up])


@pytest.fixture
def box(tmp_path: Path) -> Iterator[Box]:
    with closing(Box(tmp_path.resolve())) as machine:
        yield machine


def till(box: Box) -> Producer:
    producer = Producer({"bootstrap.servers": box.servers, "transactional.id": "till"})
    producer.init_transactions(WAIT_S)
    return producer


def sell(producer: Producer, value: str, *, commits: bool = True) -> None:
    producer.begin_transaction()
    for topic in ("sales", "stock"):
        producer.produce(topic, value)
    assert producer.flush(WAIT_S) == 0
    if commits:
        producer.commit_transaction(WAIT_S)


@pytest.mark.parametrize("nodes", ["1", "3"])
def test_a_new_cluster_keeps_all_that_it_has_acknowledged(box: Box, nodes: str) -> None:
    box.boot("--nodes", nodes)
    with box.admin() as admin:
        for topic in ("readings", "sales", "stock"):
            admin.create_topic(topic, partitions=1)
        admin.produce("readings", ["old"] * 5)
        box.run("consume", "readings", "--group", "billing", "--from-beginning", "--count", "5")
        box.run("configs", "set", "group", "workers", "share.auto.offset.reset=earliest")
        box.run("consume", "readings", "--share-group", "workers", "--count", "5")
        box.send_avro("weather", "celsius")
        producer = till(box)
        sell(producer, "first")
        sell(producer, "interrupted", commits=False)
        transaction = admin.describe_transaction("till")
    box.cut_power()

    with box.admin() as admin:
        assert admin.describe_transaction("till").producer_epoch == transaction.producer_epoch
        admin.produce("readings", ["new"])
    assert box.run("consume", "readings") == "old\n" * 5 + "new\n"
    assert box.run("consume", "readings", "--group", "billing", "--count", "1") == "new\n"
    assert box.run("consume", "readings", "--share-group", "workers", "--count", "1") == "new\n"
    box.send_avro("payments", "euros")
    assert json.loads(box.run("consume", "weather", "--registry", "local")) == {"celsius": 21}
    sell(till(box), "second")
    for topic in ("sales", "stock"):
        committed = ("--isolation", "read-committed", "--from-beginning", "--follow", "--count=2")
        assert box.run("consume", topic, *committed) == "first\nsecond\n"


def test_a_record_with_acks_of_one_is_on_disk_and_a_mirror_continues(box: Box) -> None:
    box.boot("--nodes", "1")
    with Cluster(1) as centre:
        clusters = ("--from", box.servers, "--to", centre.bootstrap_servers)
        mirror = ("mirror", *clusters, "readings", "--prefix", "site1.", "--until-end")
        box.run("produce", "readings", stdin="copied\n")
        run_here(*mirror)
        box.run("produce", "readings", "--acks", "1", stdin="last\n")
        box.cut_power()
        box.run("produce", "readings", stdin="new\n")
        run_here(*mirror)
        copied = [record.value for record in centre.records("site1.readings")]
    assert copied == [b"copied", b"last", b"new"]


def test_up_calls_a_cluster_durable_if_its_brokers_are(box: Box) -> None:
    def start(*options: str) -> tuple[bool, bool]:
        box.close()
        box.boot("--nodes=1", *options)
        output = (box.home / "up.out").read_text()
        return '"durable": true' in output, "a dynamic config overrides" in output

    assert start("--no-durable") == (False, False)
    box.run("configs", "set", "broker", "default", "log.flush.interval.messages=1")
    assert start() == (True, False)
    assert start("--no-durable") == (True, True)
    box.run("configs", "set", "broker", "default", "log.flush.interval.messages=100")
    assert start("--durable") == (False, True)


def test_a_cluster_that_is_not_durable_keeps_its_schemas_and_durable_topics(box: Box) -> None:
    box.boot("--nodes", "1", "--no-durable")
    with box.admin() as admin:
        # As an earlier release has created it.
        admin.create_topic("_schemas", partitions=1, configs={"cleanup.policy": "compact"})
        admin.create_topic("weather", partitions=1, configs={"flush.messages": "1"})
    box.run("produce", "clicks", stdin="lost\n")
    box.send_avro("weather", "celsius")
    box.cut_power()

    box.send_avro("payments", "euros")
    assert json.loads(box.run("consume", "weather", "--registry", "local")) == {"celsius": 21}
    assert box.run("consume", "clicks") == ""


def test_the_doctor_names_the_risk_and_then_the_group_beyond_the_end(box: Box) -> None:
    doctor = ("doctor", "--ignore", "disk-space")  # The disk of this machine may be full.
    box.boot("--nodes", "1", "--no-durable")
    box.run("produce", "readings", stdin="lost\n" * 5)
    box.run("consume", "readings", "--group", "billing", "--from-beginning", "--count", "5")
    # The other partitions of the new offsets topic may still be loading.
    eventually(lambda: box.run(*doctor).count("\n") == 2, ignoring=AssertionError)
    note, verdict = box.run(*doctor).splitlines()
    assert note.startswith("a power cut can lose about the last 30 s of 2 topics (readings and")
    assert verdict == "nothing is wrong"
    box.cut_power("readings")

    with box.admin() as admin:
        (finding,) = eventually(lambda: admin.diagnose(ignore="disk-space"), ignoring=ClientError)
    assert finding.text.startswith("group billing is 5 records beyond the end of")
    for command in (finding.fixes[0].command, note.split("`")[1]):
        box.run(*shlex.split(command)[1:])
    eventually(lambda: box.run(*doctor) == "nothing is wrong\n")
    box.run("produce", "readings", stdin="new\n")
    box.cut_power("readings")
    assert box.run("consume", "readings", "--group", "billing", "--count", "1") == "new\n"
