"""Mirrors of tiered topics, and of clusters that were restored from their archives."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition

from raftlog.node.storage.archive.archived_restore_points import list_restore_points
from raftlog.ops.local.ports import free_ports
from raftlog.ops.restore import restore_points
from raftlog.pipelines.jobs.mirror import promotion
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    delete_records,
    offsets,
    read,
    send,
    transact,
    transactional,
)
from tests.restored import in_kit
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = pytest.mark.long


@pytest.fixture
def archived(tmp_path: Path) -> Iterator[Cluster]:
    (tmp_path / "archive").mkdir()
    settings = {
        "archive.url": str(tmp_path / "archive"),
        "archive.interval.ms": 500,
        "log.retention.check.interval.ms": 200,
    }
    with Cluster(1, PATIENT | settings) as cluster:
        yield cluster


def restore(cluster: Cluster, directory: Path, *arguments: str) -> Path:
    """Restore all that the cluster has now, and return the directory of the new cluster."""
    run_here("cluster", "archive", "-b", cluster.bootstrap_servers, "--timeout", str(WAIT_S))
    place = ("--dir", str(directory / "new"), "--base-port", str(free_ports(3)[0]))
    options = ("--read-only", "--nodes", "1", "--yes", *arguments)
    run_here("restore", str(directory / "archive"), *place, *options)
    return directory / "new"


def group_of(servers: str, topic: str) -> closing[Consumer]:
    settings = {"group.id": topic, "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    return closing(Consumer({"bootstrap.servers": servers, **settings}))


def test_a_tiered_source_is_copied_from_its_archive(pair: Pair, topic: str, archived) -> None:
    pair = Pair(archived.bootstrap_servers, pair.target)
    tiered = {"remote.storage.enable": True, "segment.bytes": 20_000, "local.retention.bytes": 1}
    archived.create_topic(topic, config=tiered)
    producer = transactional(pair.source)

    # The second round also reads the target's last record from the archive.
    for _ in range(2):
        start = offsets(pair.source, topic).stop
        for end in ("commit", "abort", "commit", "commit"):
            transact(producer, topic, [f"{number:0500}" for number in range(15)], end=end)
        eventually(lambda start=start: offsets(pair.source, topic).stop == start + 64)
        log = archived.node(1).logs.get((topic, 0))
        eventually(lambda log=log, start=start: log.local_start_offset > start + 30)
        assert "copied 45 records" in pair.copy(topic)
    pair.assert_same(topic)


def test_a_restored_source_with_all_records_continues(pair, topic, archived, tmp_path, monkeypatch):
    monkeypatch.setattr(promotion, "QUIET_S", 0)
    pair = Pair(archived.bootstrap_servers, pair.target)
    send(pair.source, topic, 5)
    pair.copy(topic)
    pair.copy(topic, "--into", f"all.{topic}")
    with in_kit(restore(archived, tmp_path)) as restored:
        again = Pair(restored.bootstrap_servers, pair.target)
        send(again.source, topic, 3, value="new")
        assert "copied 3 records" in again.copy(topic)
        assert "copied 3 records" in again.copy(topic, "--into", f"all.{topic}")
        again.command("promote", topic)
        again.assert_same(topic)


@pytest.mark.parametrize("later_count", [0, 2])
def test_new_offsets_in_a_restored_target(
    pair, topic, archived, tmp_path, monkeypatch, later_count
):
    pair = Pair(pair.source, archived.bootstrap_servers)
    send(pair.source, topic, 5)
    pair.copy(topic, "--into", "all")
    run_here("cluster", "archive", "-b", pair.target, "--timeout", str(WAIT_S))
    time_ms = time.time() * 1000

    async def earlier_restore_points(store):
        return [each for each in await list_restore_points(store) if each.time_ms <= time_ms]

    if later_count:
        send(pair.source, topic, later_count, value="later")
        pair.copy(topic, "--into", "all")
        monkeypatch.setattr(restore_points, "list_restore_points", earlier_restore_points)
    # The restore takes the hidden restore points for lost ones.
    with in_kit(restore(archived, tmp_path, "--accept-loss", "--keep-later")) as restored:
        again = Pair(pair.source, restored.bootstrap_servers)
        if later_count:
            assert "restored without a cut" in again.copy(topic, "--into", "all", status=1)
            assert "copied 2 records" in again.copy(topic, "--into", "all", "--accept-loss")
        assert "copied 0 records" in again.copy(topic, "--into", "all")
        assert len(read(again.target, "all")) == 5 + 2 * later_count
        send(pair.source, f"{topic}.new", 1)
        assert "copied 1 record" in again.copy(f"{topic}.new", "--into", "all")


def test_a_restored_target_continues(pair: Pair, topic: str, archived, tmp_path: Path) -> None:
    pair = Pair(pair.source, archived.bootstrap_servers)
    transact(transactional(pair.source, topic), topic, ["a", "b"])
    eventually(lambda: offsets(pair.source, topic).stop == 3)
    pair.copy(topic)
    directory = restore(archived, tmp_path)
    send(pair.source, topic, 5)
    with in_kit(directory) as restored:
        again = Pair(pair.source, restored.bootstrap_servers)
        assert "copied 5 records" in again.copy(topic)
        again.assert_same(topic)


def test_a_deleted_topic_returns_under_its_own_name(topic, archived, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(promotion, "QUIET_S", 0)
    servers = archived.bootstrap_servers
    send(servers, topic, 10)
    delete_records(servers, topic, 3)
    with group_of(servers, topic) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, 7)], asynchronous=False)
    records = read(servers, topic)
    run_here("cluster", "archive", "-b", servers, "--timeout", str(WAIT_S))
    run_here("topics", "delete", topic, "-y", "-b", servers)

    with in_kit(restore(archived, tmp_path, "--deleted", topic)) as before:
        pair = Pair(before.bootstrap_servers, servers)
        pair.copy(topic)
        pair.command("promote", topic)
    assert read(servers, topic) == records
    assert archived.committed(topic) == {(topic, 0): 7}
    send(servers, topic, 1)
    assert offsets(servers, topic) == range(3, 11)


def test_deleted_records_return_under_another_name(topic, archived, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(promotion, "QUIET_S", 0)
    servers = archived.bootstrap_servers
    send(servers, topic, 10)
    with group_of(servers, topic) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, 7)], asynchronous=False)
    records = read(servers, topic)
    directory = restore(archived, tmp_path, "--download")
    delete_records(servers, topic, 10)

    with in_kit(directory) as before:
        pair = Pair(before.bootstrap_servers, servers)
        assert "--as" in pair.copy(topic, status=1)
        pair.copy(topic, "--as", "before")
        with group_of(servers, topic) as member:
            member.subscribe([topic])
            eventually(lambda: member.poll(0.05) is None and member.assignment())
            assert "has members on the target" in pair.command("promote", "before", status=1)
            pair.copy(topic, "--as", "forced")
            pair.command("promote", "forced", "--force", "--yes")
        pair.command("promote", "before")
    assert read(servers, "before") == records
    assert archived.committed(topic) == {(topic, 0): 7, ("before", 0): 7}
    send(servers, "before", 1)
    assert offsets(servers, "before") == range(11)
