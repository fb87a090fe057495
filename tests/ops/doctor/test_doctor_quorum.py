"""What `raftlog doctor DIR` says about the quorum.

The refusals of `raftlog quorum recover` that need no node are also tested here.
"""

from __future__ import annotations

import shutil
import time
import uuid
from pathlib import Path

import msgspec
import pytest
from raftlog_cli.main import run

from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.node.core.metadata import records as r
from raftlog.node.quorum.membership.missing import FILE, Missing
from raftlog.node.storage.side_files.checkpoints import MetaProperties
from raftlog.ops.doctor.checks import examine
from raftlog.ops.doctor.directory import read_directory
from raftlog.ops.doctor.findings import Finding, Level
from raftlog.ops.local.up.last_start import LastStart, write_last_start

VOTERS = "1@127.0.0.1:1,2@127.0.0.1:2,3@127.0.0.1:3"  # No test connects to them.


def prepare(home: Path, node_id: int, *, has_log: bool = True, cluster_id: str = "c" * 22) -> Path:
    log = home / f"node-{node_id}" / "data" / "__cluster_metadata-0"
    log.mkdir(parents=True)
    listeners = f"PLAINTEXT://127.0.0.1:1{node_id},CONTROLLER://127.0.0.1:{node_id}"
    settings = (
        f"node.id={node_id}\ncontroller.quorum.voters={VOTERS}\nlisteners={listeners}\n"
        f"log.dirs={log.parent}\n"
    )
    (log.parents[1] / "server.properties").write_text(settings, encoding="utf-8")
    (log.parent / "meta.properties").write_bytes(
        MetaProperties(cluster_id, node_id, uuid.UUID(int=1000 + node_id)).format()
    )
    if has_log:
        (log / f"{0:020d}.log").write_bytes(
            encode_batch([Record(0, 1000, None, r.encode(r.NoOpRecord()))])
        )
        (log / "quorum-state").write_text(
            '{"leaderId": 1, "leaderEpoch": 1, "votedId": -1}', encoding="utf-8"
        )
    return log.parents[1]


def findings(path: Path) -> list[Finding]:
    return examine(read_directory(path), ignored=["disk-space"])


@pytest.mark.parametrize(
    "lost", [(), (1,), (1, 2), (1, 2, 3)], ids=["none-lost", "one-lost", "two-lost", "all-lost"]
)
def test_the_directories_of_all_controllers(tmp_path: Path, lost: tuple[int, ...]) -> None:
    home = tmp_path / "my cluster"
    for node_id in (1, 2, 3):
        prepare(home, node_id, has_log=node_id not in lost)
    assert [finding.fixes[0].command for finding in findings(home)] == (
        [f"raftlog quorum recover '{home}'"] if lost == (1, 2) else []
    )


@pytest.mark.parametrize(
    ("age_ms", "level", "beginning"),
    [(0, Level.PROBLEM, "there is no"), (3_600_000, Level.WARNING, "there was no")],
)
def test_one_controller_has_missed_the_others(
    tmp_path: Path, age_ms: int, level: Level, beginning: str
) -> None:
    node = prepare(tmp_path, 3)
    note = Missing(
        node_id=3,
        seen_ms=time.time_ns() // 1_000_000 - age_ms,
        voters=(1, 2, 3),
        silent={1: "refused"},
        empty=(2,),
    )
    path = node / "data" / "__cluster_metadata-0" / FILE
    path.write_bytes(msgspec.json.encode(note))
    for place in (node, node / "data"):
        (found,) = findings(place)
        assert (
            found.level,
            found.text.startswith(beginning),
            found.text.endswith("controllers 1 and 2"),
        ) == (level, True, True)
    path.write_bytes(b"{")
    assert findings(node) == []


@pytest.mark.parametrize(
    ("host", "reason", "is_offered"),
    [
        ("127.0.0.1", "Connection refused", True),
        ("127.0.0.1", "timed out", False),
        ("192.0.2.3", "Connection refused", False),  # A firewall may have refused.
    ],
)
def test_no_recovery_is_offered_if_the_others_may_have_a_quorum(
    tmp_path: Path, host: str, reason: str, is_offered: bool
) -> None:
    node = prepare(tmp_path, 3)
    settings = node / "server.properties"
    settings.write_text(settings.read_text("utf-8").replace("127.0.0.1", host), "utf-8")
    silent = {1: reason, 2: reason}
    now_ms = time.time_ns() // 1_000_000
    note = Missing(node_id=3, seen_ms=now_ms, voters=(1, 2, 3), silent=silent, empty=())
    (node / "data" / "__cluster_metadata-0" / FILE).write_bytes(msgspec.json.encode(note))
    (found,) = [each for each in findings(node) if "no active controller" in each.text]
    assert any("quorum recover" in fix.command for fix in found.fixes) == is_offered


RECOVER = "raftlog quorum recover {}"
REPLACE_ONE = "raftlog up --dir {} --replace 1"
REPLACE_TWO = "raftlog up --dir {} --replace 1 --replace 2"


@pytest.mark.parametrize(
    ("deleted", "commands"),
    [
        pytest.param("nothing", [], id="none"),
        pytest.param("node-1", [REPLACE_ONE], id="minority"),
        pytest.param("node-[12]", [RECOVER, REPLACE_TWO], id="majority"),
        pytest.param("node-[12]/server.properties", [REPLACE_TWO], id="only-settings"),
    ],
)
def test_nodes_that_are_gone_from_a_cluster_of_up(
    tmp_path: Path, deleted: str, commands: list[str]
) -> None:
    for node_id in (1, 2, 3):
        prepare(tmp_path, node_id)
    write_last_start(tmp_path, LastStart(nodes=(1, 2, 3), base_port=11))
    for path in list(tmp_path.glob(deleted)):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    advised = [finding.fixes[0].command for finding in findings(tmp_path)]
    assert advised == [command.format(tmp_path) for command in commands]


def test_nodes_on_other_machines_are_not_gone(tmp_path: Path) -> None:
    prepare(tmp_path, 3)
    assert findings(tmp_path) == []


def test_a_damaged_record_of_the_last_start_is_reported(tmp_path: Path) -> None:
    prepare(tmp_path, 3)
    (tmp_path / "up.json").write_bytes(b"{")
    (found,) = findings(tmp_path)
    assert "up.json is damaged" in found.text


def test_nodes_of_two_clusters(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for node_id in (1, 2, 3):
        prepare(tmp_path, node_id, cluster_id=("c" if node_id < 3 else "d") * 22)
    assert (
        findings(tmp_path)[0].text
        == f"wrong cluster id: nodes 1 and 2 in cluster {'c' * 22}, node 3 in cluster {'d' * 22}"
    )
    assert run(["quorum", "recover", str(tmp_path)]) == 1
    assert "belong to several clusters" in capsys.readouterr().err


def test_recover_refuses_what_is_no_controller_with_a_disk(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node = prepare(tmp_path, 1)
    (node / "data").rename(tmp_path / "unmounted")
    for place, reason in (
        (node, "is empty"),
        (tmp_path / "unmounted", "has no server.properties"),
        (tmp_path / "no", "no such directory"),
    ):
        assert run(["quorum", "recover", str(place)]) == 1
        assert reason in capsys.readouterr().err
    assert run(["quorum", "recover", str(node), "--undo", "--dry-run"]) == 2
