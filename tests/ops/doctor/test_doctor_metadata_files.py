"""What `raftlog doctor DIR` says about a damaged metadata log and damaged identity files."""

from __future__ import annotations

import random
import uuid
from pathlib import Path

import pytest

from raftlog.base.slices import at_once
from raftlog.node.core.metadata import records as r
from raftlog.node.quorum.disk.journal import KIND_NO_OP, Journal, propose_command
from raftlog.node.quorum.disk.snapshots import write_bootstrap_checkpoint
from raftlog.node.quorum.membership.identity import VoterIdentity
from raftlog.node.quorum.repair.healing import Healing
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files import inventory
from raftlog.node.storage.side_files.checkpoints import MetaProperties
from raftlog.ops.doctor.diagnosis import diagnose_directory
from raftlog.ops.doctor.findings import Finding

LOG = "__cluster_metadata-0"
SEGMENT = f"{LOG}/{0:020d}.log"
NAMES = [
    SEGMENT,
    *(f"{LOG}/{name}" for name in ("quorum-state", "raftlog-voters.json", "raftlog-sync-mark")),
    *("meta.properties", "raftlog-directory.json", "bootstrap.checkpoint"),
]


def prepare(home: Path, voters: list[int]) -> Path:
    """Write the files of node 1, and return its log directory."""
    files = OsFiles()
    data = home / "data"
    (data / LOG).mkdir(parents=True)
    listed = ",".join(f"{voter}@127.0.0.1:{voter}" for voter in voters)
    listeners = "PLAINTEXT://127.0.0.1:9,CONTROLLER://127.0.0.1:1"
    settings = (
        f"node.id=1\ncontroller.quorum.voters={listed}\nlisteners={listeners}\n"
        f"log.dirs={data.as_posix()}\n"
    )
    (home / "server.properties").write_text(settings, encoding="utf-8")
    meta = MetaProperties("c" * 22, 1, uuid.UUID(int=1000)).format()
    (data / "meta.properties").write_bytes(meta)
    (data / inventory.INVENTORY).write_bytes(
        inventory.encode(inventory.Inventory(meta_properties=meta.decode()))
    )
    record = r.encode(r.NoOpRecord())
    write_bootstrap_checkpoint(files, str(data), [record])
    VoterIdentity(files, str(data / LOG)).open(random.Random(1))
    journal = Journal(
        files, str(data / LOG), node_id=1, voters=VoterSet.of(voters), wall_ms=lambda: 1
    )
    at_once(journal.open(None))
    journal.set_term(1, 1)
    journal.add(KIND_NO_OP, 2, 1)
    journal.add(propose_command([record], epoch=1, now_ms=1), 3, 1)
    journal.sync()
    journal.close()
    return data


def findings(home: Path) -> list[Finding]:
    return list(diagnose_directory(home, ignore="disk-space"))


@pytest.mark.parametrize("voters", [[1], [1, 2, 3]], ids=["one-voter", "three-voters"])
@pytest.mark.parametrize("name", NAMES)
def test_each_file_is_named_without_its_bytes(tmp_path: Path, name: str, voters: list[int]) -> None:
    path = prepare(tmp_path, voters) / name
    assert findings(tmp_path) == []
    path.write_bytes(b"\xff\x00secret" * 20)
    (found,) = findings(tmp_path)
    assert f"{path.name} is damaged: " in found.text
    assert "secret" not in found.text
    assert found.text.isprintable()
    assert all(fix.command.startswith("raftlog quorum recover") for fix in found.fixes)


def test_the_only_controller_is_told_to_keep_its_files(tmp_path: Path) -> None:
    (prepare(tmp_path, [1]) / SEGMENT).write_bytes(b"")
    (found,) = findings(tmp_path)
    assert "do not delete" in found.meaning
    assert "other controllers" not in found.meaning
    assert found.fixes[0].command.startswith("raftlog quorum recover")


def test_a_controller_that_waits_for_the_log_names_the_recovery(tmp_path: Path) -> None:
    data = prepare(tmp_path, [1, 2, 3])
    (data / SEGMENT).write_bytes(b"")
    healing = Healing(
        OsFiles(),
        str(data / LOG),
        node_id=1,
        listed=VoterSet.of([1, 2, 3]),
        rng=random.Random(2),
        wall_ms=lambda: 5,
    )
    at_once(healing.run(data_directory=str(data)))
    (found,) = findings(tmp_path)
    (kept,) = (data / LOG).glob("damaged-log-*")
    assert "does not vote yet" in found.text
    assert kept.name in found.meaning
    assert found.fixes[0].command.startswith("raftlog quorum recover")


def test_a_directory_with_logs_is_not_called_empty(tmp_path: Path) -> None:
    data = prepare(tmp_path, [1])
    (data / "meta.properties").unlink()
    assert ["The node repairs it" in found.meaning for found in findings(tmp_path)] == [True]
    (data / inventory.INVENTORY).unlink()
    (found,) = findings(tmp_path)
    assert found.text.endswith("is missing, but the directory has logs")
    assert not found.fixes
