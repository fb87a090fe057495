"""The manual's program for MQTT loses no message of a real Mosquitto."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from paho.mqtt import publish
from raftlog_cli.commands.docs import read_page

import raftlog
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster
from tests.manual_pages import blocks
from tests.waiting import PATIENT, WAIT_S, eventually

MOSQUITTO = shutil.which("mosquitto") or shutil.which("mosquitto", path="/usr/sbin")

pytestmark = [
    pytest.mark.failover,
    pytest.mark.long,
    pytest.mark.skipif(MOSQUITTO is None, reason="needs `apt install mosquitto`"),
]


@contextmanager
def running(log: Path, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    with (
        log.open("wb") as output,
        subprocess.Popen(command, cwd=log.parent, stderr=output) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def test_messages_survive_a_failed_write_and_an_absence(tmp_path: Path) -> None:
    examples = dict(blocks(read_page("http").partition("## Bring in MQTT")[2]))
    (port,) = free_ports(1)
    (tmp_path / "mosquitto.conf").write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\n{examples['text']}"
    )
    mosquitto_log = tmp_path / "mosquitto.log"
    program_log = tmp_path / "program.log"

    def send(payload: bytes) -> None:
        publish.single("sensors/a", payload, qos=1, retain=True, hostname="127.0.0.1", port=port)

    def subscriptions() -> int:
        return mosquitto_log.read_text().count("Sending SUBACK")

    with (
        running(mosquitto_log, MOSQUITTO, "-v", "-c", "mosquitto.conf"),
        Cluster(1, PATIENT) as cluster,
        raftlog.Admin(cluster.bootstrap_servers) as admin,
    ):
        program = examples["python"].replace("1883", str(port))
        program = program.replace("127.0.0.1:9092", cluster.bootstrap_servers)
        eventually(lambda: " running" in mosquitto_log.read_text(), "Mosquitto's start")
        with running(program_log, sys.executable, "-c", program) as process:
            eventually(subscriptions, "the subscription")
            send(b"before the topic exists")
            assert process.wait(WAIT_S) == 1
        assert "NotFound" in program_log.read_text()

        send(b"while away")
        admin.create_topic("sensors", partitions=1)
        with running(program_log, sys.executable, "-c", program):
            eventually(lambda: subscriptions() == 2, "the second subscription")
            send(b"\xff")
            eventually(lambda: len(cluster.records("sensors")) >= 3, "the records")
        assert [(record.key, record.value) for record in cluster.records("sensors")] == [
            (b"sensors/a", value) for value in (b"before the topic exists", b"while away", b"\xff")
        ]
