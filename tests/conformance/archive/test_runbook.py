"""Follows the guides to backup, undoing a mistake and restore, on real processes.

Only the addresses and the time of the mistake are replaced.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from raftlog_cli.commands.docs import read_page

from tests.conformance.applications.test_manual import SETTINGS, Reader
from tests.waiting import eventually

pytestmark = pytest.mark.failover

DIRECTORIES = ("rehearsal", "before", "new")


class Operator(Reader):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.mistake_ms = 0

    def with_own_ports(self, text: str) -> str:
        second_port = self.ports[-3]
        text = text.replace("127.0.0.1:19092", "SECOND").replace("19092", str(second_port))
        return super().with_own_ports(text).replace("SECOND", f"127.0.0.1:{second_port}")

    def step(self, command: str, shown: list[str]) -> None:
        command = command.replace("/mnt/backup/shop", str(self.directory / "shop")).replace(
            "-2h", str(self.mistake_ms)
        )
        if "delete-records" in command:
            self.mistake_ms = time.time_ns() // 1_000_000
            command += " && raftlog cluster archive"  # The mistake reaches the archive, too.
        elif command.endswith("--dir new") and " restore " in command:
            self.lose_everything()
            command += f" --yes --base-port {self.ports[0]} {' '.join(SETTINGS)}"
        elif command.endswith("--dir new"):
            command += " --no-console"
        super().step(command, shown)

    def lose_everything(self) -> None:
        self.type("raftlog cluster archive")
        up = psutil.Process(int((self.directory / "raftlog-data" / ".up.lock").read_text()))
        processes = [up, *up.children(recursive=True)]
        for process in processes:
            process.kill()
        eventually(
            lambda: (
                not any(
                    each.is_running() and each.status() != psutil.STATUS_ZOMBIE
                    for each in processes
                )
            ),
            ignoring=psutil.NoSuchProcess,
        )
        shutil.rmtree(self.directory / "raftlog-data")
        # So the next `raftlog up` does not count as the first.
        (self.directory / "raftlog-data").mkdir()


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    operator = Operator(tmp_path)
    yield operator
    for name in DIRECTORIES:
        operator.type(f"raftlog down --dir {name}", check=False)
    operator.close()


@pytest.mark.long
def test_the_runbook(operator: Operator) -> None:
    operator.follow(read_page("backup", section="back-up-a-cluster"))
    operator.follow(read_page("restore", section="undo-a-mistake-with-a-point-in-time-restore"))
    operator.follow(read_page("restore", section="restore-a-cluster"))
    assert operator.type("raftlog consume orders").split()[:100] == [
        str(number) for number in range(1, 101)
    ]
