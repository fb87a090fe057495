"""The pace of a group, measured from several samples."""

from __future__ import annotations

from raftlog.clients.admin.group_results import GroupPartition
from raftlog.ops.doctor.pace import PaceMeter


def row(committed: int | None, end: int | None) -> GroupPartition:
    return GroupPartition(
        "orders", 0, committed, end, None, None if end is None else end - (committed or 0)
    )


def test_the_time_to_catch_up() -> None:
    now_s = 0.0
    pace = PaceMeter(lambda: now_s)
    assert str(pace.sample([row(0, 1000)])) == "not known yet"
    now_s = 2.0
    assert (
        str(pace.sample([row(400, 1200)]))
        == "reads 200/s, written 100/s, will have caught up in 8s"
    )
    now_s = 4.0
    assert (
        str(pace.sample([row(400, 2000)])) == "reads 100/s, written 250/s, the lag does not shrink"
    )
    now_s = 5.0
    assert str(pace.sample([row(2000, 2000)])) == "reads 400/s, written 200/s, has caught up"


def test_a_partition_without_a_committed_offset_is_unread() -> None:
    now_s = 0.0
    pace = PaceMeter(lambda: now_s)
    pace.sample([row(0, 1000), row(None, 5000)])
    now_s = 2.0
    assert (
        str(pace.sample([row(200, 1000), row(1000, 5000)]))
        == "reads 600/s, written 0/s, will have caught up in 8s"
    )
    now_s = 4.0
    assert str(pace.sample([row(200, 1000), row(None, None)])) == "not known yet"


def test_a_group_may_commit_only_every_5_seconds() -> None:
    pace = PaceMeter(iter((0.0, 2.0, 4.0, 6.0)).__next__)
    looks = [str(pace.sample([row(0, 1000)])) for _ in range(4)]
    assert looks == ["not known yet"] * 3 + ["reads 0/s, written 0/s, the lag does not shrink"]
