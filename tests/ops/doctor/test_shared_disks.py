"""Brokers that share a disk, but name no machine."""

from __future__ import annotations

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.ops.doctor.checks.machines import check_machines
from raftlog.ops.doctor.facts import Directory, Facts, Partition


@pytest.mark.parametrize(
    ("host", "free_bytes", "replicas", "count"),
    [
        pytest.param("north", 500, (1, 2), 1, id="same-disk"),
        pytest.param("127.0.0.1", 500, (1, 2), 0, id="loopback-host"),
        pytest.param("north", 300, (1, 2), 0, id="different-free-space"),
        pytest.param("north", 500, (1, 3), 0, id="replica-elsewhere"),
    ],
)
def test_replicas_on_one_disk_are_found(
    host: str, free_bytes: int, replicas: tuple[int, ...], count: int
) -> None:
    directories = [
        Directory(1, host, "/a", None, 1000, 500),
        Directory(2, host, "/b", None, 1000, free_bytes),
    ]
    facts = Facts(
        partitions=[Partition(TopicPartition("t", 0), 1, replicas, replicas)],
        directories=directories,
    )
    assert len(list(check_machines(facts))) == count
