"""Disks that are full, will be, or have failed."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftlog.base.errors import StorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.node.broker.replication.disks import full_disk
from raftlog.ops.doctor import segments
from tests.waiting import WAIT_S, eventually

from .stage import MIB, Disk, Stage
from .table import row

pytestmark = pytest.mark.long

FULL = "is full: "  # Afterwards, a disk may still be about to fill again at this pace.
DISK_BYTES = 40 * MIB
QUARTER = MIB // 4
SMALL_SEGMENTS = ("--config", f"segment.bytes={MIB}")


def write(
    stage: Stage, topic: str, sizes: list[int], *, partitions: int = 1, time_ms: int | None = None
) -> None:
    """Write a batch of each size, to one partition after the other."""
    with Brokers(Session(stage.cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
        for number, size in enumerate(sizes):
            record = Record(0, time_ms or wall_ms(), b"%d" % number, bytes(size), ())
            client = PartitionClient(brokers, TopicPartition(topic, number % partitions))
            client.write([record], Compression.NONE)


def fill(stage: Stage, *homes: Path) -> list[Disk]:
    """Put the files on disks that they have just filled, and wait until producers are refused."""
    stage.patch.setattr(full_disk, "RETENTION_INTERVAL_MS", 50)
    disks = [stage.add_disk(home, 1 << 40) for home in homes or [stage.home(1)]]
    for disk in disks:
        disk.total_bytes = int((disk.total_bytes - disk.free_bytes) / 0.92)
    for node in stage.cluster.running_nodes:
        assert stage.cluster.run(node.broker.replicas.space.look)
    return disks


def make_room(stage: Stage, *losing: str) -> str:
    """Follow the advice, and write again. Return what was printed beside the commands."""
    loses = [f"records {topic}" for topic in losing]
    advice = stage.follow(FULL, loses=loses, leaves=["disk-space"])
    stage.topic("afterwards")
    return " ".join(f"{each.text} {when}" for each in advice for _, when in each.fixes)


@row("disk-space")
@pytest.mark.parametrize("time_ms", [None, 1, 2**42], ids=["today", "back-fill", "future"])
@pytest.mark.soak_except("back-fill")
def test_one_topic_has_filled_the_disk(stage: Stage, time_ms: int | None) -> None:
    stage.start(1, {"log.message.timestamp.after.max.ms": 2**62})
    stage.run("topics", "create", "events", "-p", "2", *SMALL_SEGMENTS)
    stage.topic("small")
    # The old records are small, so their number says nothing about their size.
    write(stage, "events", [100] * 40 + [QUARTER] * 80, partitions=2, time_ms=time_ms)
    stage.commit("billing", "events", 0)
    fill(stage)
    advice = stage.follow(FULL, loses=["records events"], leaves=["disk-space", "lost-records"])
    left = len(stage.offsets("events"))
    assert 60 <= left < 80
    assert f"oldest {120 - left} records for good; group billing has not" in advice[0].fixes[0][1]
    stage.produce("events", 1)


@row("disk-space")
def test_a_low_disk_loses_records_only_once(stage: Stage) -> None:
    stage.start(1, {"log.dir.min.free.bytes": QUARTER})
    stage.run("topics", "create", "events", "-p", "1", *SMALL_SEGMENTS)
    write(stage, "events", [QUARTER] * 40)
    disk = stage.add_disk(stage.home(1), DISK_BYTES)
    disk.other_bytes = disk.free_bytes - 3 * MIB

    def advises_no_deletion() -> None:
        advice = stage.advice()
        assert "Deleted records still take" in advice.text
        assert "delete-records" not in str(advice.commands)

    def ask_at_each_step() -> None:
        write(stage, "events", [QUARTER] * 3)
        advises_no_deletion()
        replicas = stage.cluster.node(1).broker.replicas
        stage.cluster.call(replicas.periodic.free_space())  # The retention check.
        assert list(stage.home(1).rglob("*.log.deleted"))
        advises_no_deletion()
        stage.cluster.clock.advance(minutes=1).close()

    stage.follow("3.0 MiB of", then=ask_at_each_step, loses=["records events"], leaves=stage.codes)
    eventually(lambda: disk.free_bytes > DISK_BYTES / 10)


@row("disk-space")
def test_several_topics_lose_the_same_share_and_tables_and_letters_stay(stage: Stage) -> None:
    stage.start()
    configs = {"table": "cleanup.policy=compact", "letters": "retention.ms=-1"}
    for topic in ("a", "b", "table", "letters"):
        config = ("--config", configs[topic]) if topic in configs else ()
        stage.run("topics", "create", topic, "-p", "1", *SMALL_SEGMENTS, *config)
        write(stage, topic, [QUARTER] * 24)
    fill(stage)
    assert "The compacted topic table (6.0 MiB)" in make_room(stage, "a", "b")
    assert all(12 <= len(stage.offsets(topic)) < 24 for topic in "ab")


@row("disk-space")
def test_each_partition_has_only_one_segment(stage: Stage) -> None:
    stage.start()
    stage.run("topics", "create", "events", "-p", "20")
    write(stage, "events", [QUARTER] * 60, partitions=20)
    fill(stage)
    make_room(stage, "events")
    assert len(stage.offsets("events")) >= 48


@row("disk-space")
@pytest.mark.parametrize("is_shared", [True, False], ids=["one disk", "three equal disks"])
@pytest.mark.soak_except("three equal disks")
def test_three_brokers_are_full(stage: Stage, is_shared: bool) -> None:
    stage.start(3)
    stage.run("topics", "create", "events", "-p", "2", *SMALL_SEGMENTS)
    write(stage, "events", [QUARTER] * 60, partitions=2)
    fill(stage, *([Path(stage.cluster.directory)] if is_shared else map(stage.home, (1, 2, 3))))
    make_room(stage, "events")
    assert len(stage.offsets("events")) >= 42


@row("disk-space")
def test_a_broker_does_not_tell_where_its_segments_end(stage: Stage) -> None:
    stage.start()
    stage.patch.setattr(segments, "log_reports", lambda *_: {})
    stage.run("topics", "create", "events", "-p", "1", *SMALL_SEGMENTS)
    write(stage, "events", [QUARTER] * 60)
    fill(stage)
    make_room(stage, "events")
    assert len(stage.offsets("events")) >= 42


@row("disk-space")
def test_a_tiered_topic_loses_nothing(stage: Stage, tmp_path: Path) -> None:
    stage.start(1, {"archive.url": tmp_path, "remote.log.manager.task.interval.ms": 100})
    tiered = ("--config", "remote.storage.enable=true", "--config", "local.retention.ms=-2")
    stage.run("topics", "create", "events", "-p", "1", *SMALL_SEGMENTS, *tiered)
    write(stage, "events", [QUARTER] * 40)
    stage.run("cluster", "archive")
    fill(stage)
    assert "deletes nothing" in make_room(stage, "events")  # The kit reads only local records.
    assert len(list(stage.admin.consume("events"))) == 40


@row("disk-space")
def test_no_records_are_deleted_if_that_would_not_help(stage: Stage) -> None:
    stage.start(1, {"offset.metadata.max.bytes": 30_000})
    stage.topic("events")
    for number in range(40):
        stage.commit(f"group-{number % 3}", "events", 1, os.urandom(15_000).hex())
    disk = stage.add_disk(stage.home(1), 4 * MIB)
    disk.other_bytes = disk.free_bytes - 1000
    (advice,) = stage.follow(FULL, then=lambda: setattr(disk, "total_bytes", 1 << 40))
    assert "The internal topic __consumer_offsets (1." in advice.text
    assert "Files other than the partitions take 2." in advice.text
    assert "Enlarge the disk" in advice.text


@row("disk-space")
def test_a_stopped_node_gets_room(stage: Stage) -> None:
    stage.start()
    stage.run("topics", "create", "events", "-p", "1", *SMALL_SEGMENTS)
    write(stage, "events", [QUARTER] * 60)
    fill(stage)
    stage.remember()
    stage.cluster.stop(1)
    stage.follow(
        "has 1.",
        doctor=[str(stage.home(1))],
        before={"raftlog doctor": lambda: stage.restart(1)},
        loses=["records events"],
        leaves=["disk-space"],  # It will fill again at this pace.
    )
    assert "producers are refused" not in stage.output
    assert len(stage.offsets("events")) >= 42
    stage.produce("events", 1)


@row("disk-space")
def test_the_limits_for_a_disk_that_will_fill_hold(stage: Stage) -> None:
    stage.start(1, {"log.retention.check.interval.ms": 100, "log.segment.delete.delay.ms": 0})
    for topic, count in {"clicks": 24, "orders": 8}.items():
        stage.run("topics", "create", topic, "-p", "1")
        write(stage, topic, [QUARTER] * count)
    disk = stage.add_disk(stage.home(1), DISK_BYTES)
    stage.commit("billing", "clicks", 0)
    stage.commit("billing", "orders", 8)
    write(stage, "clicks", [QUARTER] * 16)
    advice = stage.advice("topic clicks would endanger records that group billing has not read")
    assert "alter" not in str(advice.commands)
    stage.run("groups", "delete", "billing")
    (advice,) = stage.follow("will be full")
    assert "topics clicks (10.0 MiB) and orders (2.0 MiB) grow without a limit" in advice.text

    for _ in range(5):
        write(stage, "clicks", [QUARTER] * 24)
        write(stage, "orders", [QUARTER] * 8)
        stage.cluster.clock.advance(minutes=1).close()
    eventually(lambda: disk.free_bytes > DISK_BYTES / 10)
    assert stage.findings() == []


@row("log-dirs")
def test_a_log_directory_has_failed(stage: Stage, tmp_path: Path) -> None:
    stage.start(1, of_nodes={1: {"log.dirs": f"{tmp_path}/a,{tmp_path}/b"}})
    stage.topic("orders", 6, "-p", "2")
    stage.remember()
    second = stage.cluster.node(1).logs.directories[1]
    stage.cluster.run(lambda: second.fail(StorageError("Input/output error")))
    stage.follow(fill={"FILE": stage.file(1)})
