"""An acceptance applies only to the loss that the operator has seen.

This also holds if the acceptance was hidden below a mount point.
"""

import os
import random
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftlog.node.storage.directories.log_trust import LogTrust
from raftlog.node.storage.directories.startup import StartupFindings
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files import inventory

NOW_MS = 1_800_000_000_000


def written(path: Path, *, minutes_ago: int, content: str = "") -> str:
    path.parent.mkdir(exist_ok=True)
    path.write_text(content)
    os.utime(path, (NOW_MS // 1000 - 60 * minutes_ago,) * 2)
    return str(path.parent)


@pytest.mark.parametrize(
    ("minutes_ago", "cluster_id"),
    [(59, "abc"), (61, None), (-61, None)],
    ids=["recent", "expired", "in-the-future"],
)
def test_an_acceptance_of_the_only_disk_expires(tmp_path, minutes_ago, cluster_id):
    disk = written(tmp_path / inventory.ACCEPTANCE, minutes_ago=minutes_ago, content="abc")
    assert inventory.accepted_cluster_id(OsFiles(), disk, now_ms=NOW_MS) == cluster_id


@pytest.mark.parametrize(
    ("name", "minutes_ago", "counts"),
    [("x", 0, False), (inventory.ACCEPTANCE, 59, True), (inventory.ACCEPTANCE, 61, False)],
    ids=["other-file", "recent", "expired"],
)
def test_a_node_that_has_lost_all_disks_formats_only_those_that_were_just_accepted(
    tmp_path, name, minutes_ago, counts
):
    disks = [
        written(tmp_path / "a" / inventory.ACCEPTANCE, minutes_ago=0),
        written(tmp_path / "b" / name, minutes_ago=minutes_ago),
    ]
    assert inventory.unexpected_blanks(OsFiles(), disks, now_ms=NOW_MS) == (
        [] if counts else disks[1:]
    )


@pytest.mark.parametrize(
    ("started", "accepted", "counts"),
    [
        pytest.param(500, 400, True, id="after-the-start"),
        pytest.param(10, 20, False, id="before-the-start"),
        pytest.param(-500, 20, True, id="clock-set-back"),
        pytest.param(-500, 400, False, id="clock-set-back-and-expired"),
    ],
)
def test_an_acceptance_must_be_newer_than_the_last_start_unless_the_clock_was_set_back(
    tmp_path, started, accepted, counts
):
    disks = [
        written(tmp_path / "a" / inventory.INVENTORY, minutes_ago=started),
        written(tmp_path / "b" / inventory.ACCEPTANCE, minutes_ago=accepted),
    ]
    assert inventory.may_format(OsFiles(), disks[1], disks, now_ms=NOW_MS) == counts


@pytest.mark.parametrize(
    ("other", "is_doubtful", "stays"),
    [((), False, False), (("t-0",), False, True), ((), True, True)],
    ids=["one-directory", "both-directories", "still-untrusted"],
)
def test_the_acceptance_of_a_blocked_replica_needs_all_directories(
    other: tuple[str, ...], is_doubtful: bool, stays: bool
) -> None:
    inventories = [
        inventory.Inventory(accepted=("t-0",), doubtful=("t-0",) * is_doubtful),
        inventory.Inventory(accepted=other),
        None,
    ]
    directories: Any = [
        mock.Mock(failure=None, inventory=found, logs={}, findings=StartupFindings())
        for found in inventories
    ]
    log_trust = LogTrust(mock.Mock(random=random.Random(1)), directories)
    log_trust.begin(is_new=False)
    assert bool(log_trust.accepted) == stays
