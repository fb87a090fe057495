"""`scripts/check` refuses assignments to the fields of `Log` and `Partition` from outside."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PLUGIN = Path(__file__).parents[2] / "scripts/checks/owned_state.py"
# Small stand-ins with the names of the real modules, because checking those takes half a minute.
SOURCES = {
    "raftlog/node/storage/log/log.py": """
class Log:
    def __init__(self) -> None:
        self.log_end_offset = 0
""",
    "raftlog/node/storage/log/removal.py": """
from raftlog.node.storage.log.log import Log
def truncate(log: Log) -> None:
    log.log_end_offset = 0
""",
    "raftlog/node/broker/replication/partitions/partition.py": """
from raftlog.node.storage.log.log import Log
class Partition:
    def __init__(self, log: Log) -> None:
        self.log = log
        self.agreed_epoch = self.bytes_out = 0
        log.log_end_offset = 1  # refused
""",
    "raftlog/other.py": """
from raftlog.node.broker.replication.partitions.partition import Partition
def change(partition: Partition) -> None:
    partition.bytes_out += partition.agreed_epoch
    partition.agreed_epoch = 1  # refused
    partition.log.log_end_offset += 1  # refused
    _, partition.agreed_epoch = 1, 2  # refused
""",
}


def test_only_assignments_from_outside_are_refused(tmp_path: Path) -> None:
    expected = set()
    for name, source in SOURCES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)
        lines = enumerate(source.splitlines(), 1)
        expected |= {f"{name}:{number}" for number, line in lines if line.endswith("# refused")}
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nplugins = {PLUGIN.as_posix()}\n")

    command = [sys.executable, "-P", "-m", "mypy", "--explicit-package-bases", "raftlog"]
    report = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    errors = [line.partition(": error: ") for line in report.splitlines() if ": error: " in line]
    assert {Path(place).as_posix() for place, _, _ in errors} == expected
    assert all("call a method instead" in text for _, _, text in errors)
