"""Version 1 of all objects of an archive, and of the catalog's snapshot.

The samples never change: later releases must read them.
"""

import json
import shutil
from pathlib import Path

import pytest

from raftlog.base.slices import at_once
from raftlog.base.text.display import iso_time
from raftlog.node.core.archive import owners, records
from raftlog.node.core.archive.catalog import SNAPSHOT_KEY, Catalog
from raftlog.node.core.archive.envelope import unpack
from raftlog.ops.local.ports import free_ports
from raftlog.ops.restore.procedure import RestoreOptions, restore_cluster, restore_points_of
from tests.in_process import run_here
from tests.restored import in_kit

SAMPLE = Path(__file__).with_name("archive-1")
# It continues SAMPLE: a segment is marked, and a restore takes the archive over.
MARKS = Path(__file__).with_name("archive-marks-1")
# Between its last two restore points, records are added and deleted.
RESTORE_POINTS = Path(__file__).with_name("archive-moments-1")


@pytest.mark.long
def test_the_bucket_is_restored(tmp_path: Path) -> None:
    archive = shutil.copytree(SAMPLE / "bucket", tmp_path / "bucket")
    new = tmp_path / "new"
    findings = restore_cluster(
        RestoreOptions(
            archive=str(archive),
            directory=new,
            nodes=1,
            base_port=free_ports(3)[0],
            deleted=["gone"],
            keep_expired=True,
            yes=True,
        )
    ).findings
    found = {each.topic: (each.source, each.start, each.end) for each in findings.partitions}
    assert found == {
        "_schemas": ("copy", 0, 1),
        "gone": ("copy", 0, 3),
        "orders": ("tiered", 1, 6),
        "prices": ("copy", 0, 3),
    }
    assert findings.complete_ms
    assert not findings.losses
    assert findings.moment_ms is None
    assert "the archive has no restore point" in str(findings.notices)
    assert {"groups": 1, "users": 1, "quotas": 1, "schemas": 1}.items() <= findings.counts.items()
    with in_kit(new) as cluster:
        assert [record.value for record in cluster.records("prices", count=3)] == [b"a", b"b", b"c"]
        assert [record.value for record in cluster.records("orders", count=5)] == [
            b"b",
            b"c",
            b"a",
            b"b",
            b"c",
        ]
        assert cluster.committed("billing") == {("orders", 0): 2}


def test_the_snapshot_of_the_catalog() -> None:
    (partition,) = at_once(
        Catalog.from_snapshot((SAMPLE / "bucket" / SNAPSHOT_KEY).read_bytes())
    ).partitions.values()
    assert (
        str(partition.name),
        [(each.start_offset, each.end_offset) for each in partition.finished],
    ) == ("orders-0", [(0, 3), (3, 6)])


def test_a_mark_as_a_record_and_in_a_snapshot() -> None:
    replayed = at_once(Catalog.from_snapshot((SAMPLE / "bucket" / SNAPSHOT_KEY).read_bytes()))
    replayed.replay(records.decode((MARKS / "mark.record").read_bytes()))
    for catalog in (
        replayed,
        at_once(Catalog.from_snapshot((MARKS / "marked.snapshot").read_bytes())),
    ):
        (partition,) = catalog.partitions.values()
        assert [partition.is_marked(each) for each in partition.finished] == [True, False]


def test_the_link_of_a_restore_names_the_former_owner() -> None:
    paths = (max((SAMPLE / "bucket" / "raftlog" / "owners").iterdir()), MARKS / "restore.link")
    former, link = (
        unpack(path.name, path.read_bytes(), owners.Link, version=owners.VERSION) for path in paths
    )
    assert (link.returns_to, link.former_ids, link.generation) == (
        former.token,
        (former.cluster_id,),
        former.generation + 1,
    )


def test_the_restore_points_of_a_bucket_are_restored(tmp_path: Path) -> None:
    *_, before_ms, after_ms = restore_points_of(str(RESTORE_POINTS))
    for at, start, end in ((before_ms, 0, 3), (after_ms, 2, 4)):
        findings = restore_cluster(
            RestoreOptions(
                archive=str(RESTORE_POINTS), directory=tmp_path, at=at, dry_run=True, verify=True
            )
        ).findings
        assert {each.topic: (each.start, each.end) for each in findings.partitions} == {
            "orders": (start, end),
            "prices": (start, end),
        }
        assert (findings.moment_ms, findings.counts["groups"], findings.losses) == (at, 1, [])
        assert findings.damaged_moments == []


def test_damage_to_an_earlier_restore_point_fails_a_check_but_not_a_restore(tmp_path: Path) -> None:
    archive = shutil.copytree(RESTORE_POINTS, tmp_path / "archive")
    oldest_ms, _ = restore_points_of(str(archive))
    min((archive / "raftlog" / "moments").iterdir()).write_bytes(b"damaged")
    run_here("restore", str(archive), "--dry-run")
    check = ("restore", str(archive), "--dry-run", "--verify")
    text, _ = run_here(*check, status=1)
    assert iso_time(oldest_ms) in text.partition("Restore points that are damaged")[2]
    report = json.loads(run_here("--json", *check, status=1)[0])
    (damaged,) = report["damaged_moments"]
    assert (damaged["moment_ms"], report["losses"]) == (oldest_ms, [])
    assert "is damaged" in damaged["losses"][0]
    run_here("restore", str(archive), "--verify", "--read-only", "--dir", str(tmp_path / "new"))


def test_a_list_ends_with_the_restore_point_that_the_time_chooses() -> None:
    *older, newest_ms = restore_points_of(str(RESTORE_POINTS))
    listed, _ = run_here(
        "--json", "restore", str(RESTORE_POINTS), "--list", "--at", iso_time(newest_ms - 1)
    )
    assert [row["moment_ms"] for row in json.loads(listed)] == older
    assert (
        "no restore point before"
        in run_here("restore", str(RESTORE_POINTS), "--list", "--at", "2001-01-01", status=2)[1]
    )
