"""A plain restore cuts at the newest restore point, and saves the records that it leaves out."""

from __future__ import annotations

import json
import shlex
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from confluent_kafka import Producer

from raftlog import Admin
from raftlog.base.errors import StoreError
from raftlog.node.core.metadata import records as r
from raftlog.node.quorum.disk.snapshots import read_bootstrap_checkpoint
from raftlog.node.storage.disk.files import OsFiles
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.restored import in_kit
from tests.waiting import PATIENT, WAIT_S, eventually

TOPICS = ("orders", "payments")
LEFT_OUT = {"_state": 1, "new": 1, "orders": 2, "payments": 2}
# A restore point is overdue at once, or never.
ALWAYS = -(10**9)
NEVER = 10**9


def restore(archive: Path, *options: str, slack_ms: int = NEVER, status: int = 0) -> Any:
    """Return the report, or the error."""
    place = (f"--dir={archive.with_name('new')}", "--nodes=1", f"--base-port={free_ports(3)[0]}")
    with mock.patch("raftlog.ops.restore.left_out.SLACK_MS", slack_ms):
        out, err = run_here(
            "--json", "restore", str(archive), *place, "--yes", *options, status=status
        )
    return json.loads(out) if out else err


def ends_of(report: Any) -> dict[str, int]:
    return {each["topic"]: each["end"] for each in report["partitions"]}


def left_out_of(report: Any) -> dict[str, int]:
    return {each["topic"]: each["records"] for each in report["left_out"]}


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An archive whose restore point has transaction 0, and the open transaction 1 in `payments`.

    Later, the transactions 1 and 2 commit, a user is deleted, and two topics are created.
    """
    archive = tmp_path_factory.mktemp("archive")
    settings = {**PATIENT, "archive.url": str(archive), "archive.interval.ms": 3_600_000}
    with (
        Cluster(1, settings) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        servers = cluster.bootstrap_servers
        cluster.create_topic("orders", config={"remote.storage.enable": "true"})
        cluster.create_topic("payments")
        admin.set_password("alice", password="wonderland")
        producer = Producer(
            {"bootstrap.servers": servers, "transactional.id": "shop", "log_level": 0}
            | {"transaction.timeout.ms": 900_000}
        )
        producer.init_transactions(WAIT_S)

        def write(value: bytes, *topics: str) -> None:
            for topic in topics:
                producer.produce(topic, value)
            assert producer.flush(WAIT_S) == 0

        def commit(ends: list[int]) -> None:
            producer.commit_transaction(WAIT_S)
            logs = cluster.node(1).logs
            eventually(lambda: [logs.get((name, 0)).log_end_offset for name in TOPICS] == ends)

        producer.begin_transaction()
        write(b"0", *TOPICS)
        commit([2, 2])
        producer.begin_transaction()
        write(b"1", "payments")
        run_here("cluster", "archive", "-b", servers)
        points = set(archive.glob("raftlog/moments/*"))

        write(b"1", "orders")
        commit([4, 4])
        producer.begin_transaction()
        write(b"2", *TOPICS)
        commit([6, 6])
        for topic in ("new", "_state"):
            cluster.create_topic(topic)
            admin.produce(topic, [b"3"])
        admin.alter_offsets("late", offsets={("orders", 0): 6})
        run_here("users", "delete", "alice", "--yes", "-b", servers)
        run_here("cluster", "archive", "-b", servers)
    lost = archive.rename(tmp_path_factory.mktemp("lost") / "archive")
    # The cluster was lost before it had recorded another restore point, or reported one.
    for path in lost.glob("raftlog/moments/*"):
        if archive / path.relative_to(lost) not in points:
            path.unlink()
    shutil.rmtree(lost / "raftlog" / "progress", ignore_errors=True)
    return lost


@pytest.fixture
def archive(original: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(original, tmp_path / "archive"))


def committed(cluster: Cluster, topic: str) -> list[str]:
    options = ("--isolation", "read-committed", "-b", cluster.bootstrap_servers)
    return run_here("consume", topic, *options)[0].split()


def test_no_transaction_is_torn_and_the_later_records_can_be_appended(
    archive: Path, tmp_path: Path
) -> None:
    report = restore(archive)
    assert ends_of(report) == {"_state": 0, "new": 0, "orders": 2, "payments": 3}
    assert left_out_of(report) == LEFT_OUT
    assert "excluded" not in str(report)
    metadata = read_bootstrap_checkpoint(OsFiles(), str(tmp_path / "new" / "node-1" / "data"))
    assert r.UserScramCredentialRecord not in {type(r.decode(value)) for value in metadata}

    (notice,) = (each for each in report["notices"] if "leaves out 6 records" in each)
    command = shlex.split(notice.rpartition(": raftlog ")[2])
    with in_kit(tmp_path / "new") as cluster:
        assert [committed(cluster, topic) for topic in TOPICS] == [["0"], ["0"]]
        assert cluster.committed("late") == {("orders", 0): 0}

        # The archive has a copy, which the new cluster leaves alone.
        run_here("cluster", "archive", "-b", cluster.bootstrap_servers)
        run_here("cluster", "archive", "--free", "--yes", "-b", cluster.bootstrap_servers)
        (copy,) = archive.glob("raftlog/copies/payments-*/left-out/aside+*")
        run_here("log", "restore", str(copy), "-b", cluster.bootstrap_servers)
        assert committed(cluster, "payments") == ["0", "1", "2"]

        run_here(*command, "-b", cluster.bootstrap_servers)
        assert [committed(cluster, topic) for topic in TOPICS] == [["0", "1", "2"]] * 2
        assert [committed(cluster, topic) for topic in ("new", "_state")] == [["3"], []]


def test_a_dry_run_counts_the_later_records(archive: Path, tmp_path: Path) -> None:
    assert left_out_of(restore(archive, "--dry-run")) == LEFT_OUT
    assert not list(tmp_path.rglob("left-out"))


@pytest.mark.parametrize(
    ("choice", "end", "left_out"),
    [("--keep-later", 6, {}), ("--at latest", 2, {"orders": 2, "payments": 2})],
)
def test_an_overdue_restore_point_needs_a_choice(
    archive: Path, choice: str, end: int, left_out: dict[str, int]
) -> None:
    before = set(archive.rglob("*"))
    assert f"dd {choice} to" in restore(archive, slack_ms=ALWAYS, status=1)
    assert choice in restore(archive, "--dry-run", slack_ms=ALWAYS, status=1)["notices"][0]
    assert set(archive.rglob("*")) == before
    report = restore(archive, *choice.split(), slack_ms=ALWAYS)
    assert (ends_of(report)["orders"], left_out_of(report)) == (end, left_out)


def test_a_full_store_does_not_prevent_the_restore(archive: Path) -> None:
    with mock.patch("raftlog.ops.restore.left_out.upload", side_effect=StoreError("it is full")):
        report = restore(archive)
    assert "and only there (it is full)" in str(report["notices"])
    assert all(Path(each["directory"]).is_dir() for each in report["left_out"])


def test_damage_after_the_restore_point_is_only_noted(archive: Path) -> None:
    max(archive.glob("orders-*/0/*.log")).unlink()
    report = restore(archive)
    assert not report["losses"]
    assert "orders-0, after the restore point: the archive lacks" in str(report["notices"])
