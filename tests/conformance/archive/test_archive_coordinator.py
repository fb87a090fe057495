"""The archive coordinator with a directory as its store: claims, states and deleted topics."""

from __future__ import annotations

import asyncio
import shutil
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from confluent_kafka import Producer

from raftlog import Admin
from raftlog.node.broker.archive.claim import Refused
from raftlog.node.broker.archive.manager import ArchiveManager
from raftlog.node.broker.archive.progress import REPORTING
from raftlog.node.broker.archive.renewals import CLAIMING
from raftlog.node.storage.archive.archived_cluster import (
    read_deleted,
    read_owner,
    read_state,
    take_over,
)
from raftlog.node.storage.stores.directory import DirectoryStore
from raftlog.testing import Cluster
from tests.waiting import PATIENT, WAIT_S, eventually

TIERED = {"remote.storage.enable": "true", "segment.bytes": 20_000, "retention.ms": -1}


@pytest.fixture
def place(tmp_path: Path) -> Path:
    (tmp_path / "archive").mkdir()
    return tmp_path / "archive"


def cluster_for(
    place: Path, directory: Path | None = None, settings: dict[str, Any] | None = None
) -> Cluster:
    own = {
        "archive.url": str(place),
        "archive.interval.ms": 1000,
        "archive.history.ms": 0,
        "log.retention.check.interval.ms": 100,
    }
    return Cluster(
        1, {**PATIENT, **own, **(settings or {})}, directory=directory and str(directory)
    )


def read(place: Path, reader: Callable[..., Awaitable[Any]], **options: Any) -> Any:
    async def main() -> Any:
        store = DirectoryStore(str(place))
        try:
            return await reader(store, **options)
        finally:
            await store.close()

    return asyncio.run(main())


def state(place: Path) -> Any:
    eventually(lambda: [path for path in place.glob("raftlog/state/*") if not path.suffix])
    return read(place, read_state, notice=pytest.fail).image


def deleted(place: Path) -> dict[str, Any]:
    return {note.topic.name: note for note in read(place, read_deleted, notice=pytest.fail)}


def archive_manager(cluster: Cluster) -> ArchiveManager:
    return cluster.node(1).broker.archive_manager


def refusal(cluster: Cluster, words: str) -> str:
    return eventually(
        lambda: (
            words in (found := archive_manager(cluster).archive.problems.get(CLAIMING, ""))
            and found
        ),
        words,
    )


def produce(cluster: Cluster, topic: str = "orders", count: int = 60) -> None:
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers})
    for number in range(1, count + 1):
        producer.produce(topic, b"x" * 1000)
        if number % 5 == 0:  # Requests that arrive together may share a segment beyond its size.
            assert producer.flush(WAIT_S) == 0


def archived(cluster: Cluster, end_offset: int, topic: str = "orders") -> None:
    eventually(
        lambda: cluster.run(
            lambda: any(
                tier.name.topic == topic and tier.copied_end == end_offset
                for tier in archive_manager(cluster).tiered_states
            )
        )
    )


def set_for_all(cluster: Cluster, name: str, value: str) -> None:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.alter_configs("broker", "default", configs={name: value})


def files(place: Path, pattern: str = "**/*") -> set[Path]:
    return {path for path in place.glob(pattern) if path.is_file()}


def test_the_state_follows_the_cluster_and_few_are_kept(place: Path) -> None:
    with cluster_for(place) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        cluster.create_topic("orders")
        admin.add_partitions("orders", total=3)
        eventually(lambda: state(place).partition(("orders", 2)))
        for value in map(str, range(1000, 1007)):
            admin.alter_configs("topic", "orders", configs={"retention.ms": value})
            eventually(
                lambda value=value: (
                    state(place).topic_configs("orders").get("retention.ms") == value
                )
            )
        eventually(lambda: len(files(place, "raftlog/state/*")) == 5)
        cluster.reset()
        cluster.create_topic("next")
        eventually(lambda: "next" in state(place).topics)
        assert read(place, read_owner).generation == 1


def test_a_place_with_other_files_is_refused_and_a_read_only_cluster_writes_nothing(
    place: Path,
) -> None:
    with cluster_for(place, settings={"archive.read.only": True}) as cluster:
        cluster.create_topic("orders", config=TIERED)
        produce(cluster)
        eventually(lambda: archive_manager(cluster).tiered_states)
    assert list(place.iterdir()) == []
    (place / "holiday.jpg").touch()
    with cluster_for(place) as cluster:
        refusal(cluster, "is not empty, and is no archive of raftlog: it has holiday.jpg")
        assert files(place) == {place / "holiday.jpg"}


def test_of_two_new_clusters_one_gets_the_archive(place: Path) -> None:
    hidden = place.with_name("hidden")
    place.rename(hidden)
    with cluster_for(place) as first, cluster_for(place) as second:
        hidden.rename(place)
        owner_id = eventually(lambda: read(place, read_owner)).cluster_id
        refusal(second if owner_id == first.cluster_id else first, f"belongs to cluster {owner_id}")
        state(place)
        assert read(place, read_state, notice=pytest.fail).head.cluster_id == owner_id


def test_after_a_takeover_the_old_cluster_serves_but_leaves_the_archive_alone(place: Path) -> None:
    with cluster_for(place) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        cluster.create_topic("orders", config={**TIERED, "local.retention.bytes": 1})
        produce(cluster)
        archived(cluster, 60)
        read(
            place,
            take_over,
            cluster_id="restored",
            now_ms=int(time.time() * 1000),
            random=Random(1),
        )
        refusal(cluster, "was taken over by a restore, as cluster restored")
        before = files(place, "orders-*/*/*")
        produce(cluster)
        assert len(cluster.records("orders", count=120)) == 120
        admin.alter_configs("topic", "orders", configs={"retention.ms": "1"})
        eventually(lambda: admin.describe_offsets("orders")["orders", 0].start_offset >= 60)
        # No deletion begins before a report has the new start.
        eventually(lambda: REPORTING in archive_manager(cluster).archive.problems)
        (tier,) = archive_manager(cluster).tiered_states
        with pytest.raises(Refused):
            cluster.call(archive_manager(cluster).removals.remove_needless(tier))
        assert files(place, "orders-*/*/*") == before


def test_directories_whose_clone_has_used_the_archive_are_refused(
    place: Path, tmp_path: Path
) -> None:
    with cluster_for(place, tmp_path / "original") as original:
        state(place)
        original.stop(1)
        shutil.copytree(tmp_path / "original", tmp_path / "copy")
        second = cluster_for(place, tmp_path / "copy")
        second._starter._cluster_id = original.cluster_id
        with second:
            second.create_topic("orders")
            eventually(lambda: "orders" in state(place).topics)
        original.restart(1)
        refusal(original, "is used by a copy of this cluster's directories")


def test_an_empty_mount_point_is_an_outage_until_the_operator_begins_a_new_archive(
    place: Path,
) -> None:
    def unmount() -> None:
        cluster.stop(1)
        eventually(
            lambda: (
                "archive" not in {thread.name for thread in set(threading.enumerate()) - earlier}
            ),
            "the last writes",
        )
        place.rename(drive)
        place.mkdir()
        cluster.restart(1)
        refusal(cluster, "is missing or empty")

    def begins_anew() -> set[Path]:
        """Ask again: an archive coordinator without a controller ignores the claim override."""
        set_for_all(cluster, "archive.claim", "new")
        time.sleep(0.5)
        return files(place, "raftlog/owners/*")

    drive = place.with_name("drive")
    earlier = set(threading.enumerate())
    with cluster_for(place) as cluster:
        cluster.create_topic("orders", config={**TIERED, "local.retention.bytes": 30_000})
        set_for_all(cluster, "archive.claim", "new")  # It has no effect now, and none later.
        eventually(lambda: "archive.claim" not in cluster.newest_image().broker_configs(1))
        produce(cluster)
        archived(cluster, 60)
        unmount()
        produce(cluster)
        eventually(lambda: "uploading to the archive" in archive_manager(cluster).archive.problems)
        place.rmdir()  # It is still empty.
        drive.rename(place)
        archived(cluster, 120)

        eventually(lambda: cluster.node(1).logs.get(("orders", 0)).local_start_offset > 60)
        unmount()
        log = cluster.node(1).logs.get(("orders", 0))
        local_start = log.local_start_offset
        eventually(begins_anew)
        eventually(
            lambda: (
                log.log_start_offset == local_start and files(place, "orders-*/0/*.rsm-manifest")
            )
        )
        produce(cluster)
        archived(cluster, 180)
        eventually(lambda: log.local_start_offset > 120)
        assert [
            record.offset for record in cluster.records("orders", count=180 - local_start)
        ] == list(range(local_start, 180))
        assert "orders" in state(place).topics
        assert read(place, read_owner).generation == 2


def test_a_deleted_topic_stays_for_its_time(place: Path) -> None:
    with cluster_for(place) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        for name, config in (
            ("orders", TIERED),
            ("kept", TIERED),
            ("prices", {"remote.storage.enable": "false"}),
        ):
            cluster.create_topic(name, config=config)
        for name in ("orders", "kept"):
            produce(cluster, name)
            archived(cluster, 60, name)
        produce(cluster, "prices")
        eventually(lambda: files(place, "raftlog/copies/prices-*/*/*"))
        before = files(place, "orders-*/*/*")
        kept = files(place, "kept-*/*/*")
        admin.delete_topics(["orders", "prices"])
        eventually(lambda: {"orders", "prices"} <= deleted(place).keys())
        assert deleted(place)["orders"].configs["segment.bytes"] == "20000"
        cluster.clock.advance(days=6)
        number = read(place, read_owner).number
        eventually(lambda: read(place, read_owner).number > number + 2)
        assert files(place, "orders-*/*/*") == before
        cluster.clock.advance(days=2)
        eventually(lambda: not files(place, "raftlog/deleted/*"))
        assert (files(place, "orders-*/*/*"), files(place, "kept-*/*/*")) == (set(), kept)
        eventually(lambda: not files(place, "raftlog/copies/prices-*/*/*"))
        assert not any(
            remote.finished
            for name, remote in archive_manager(cluster).archive.topic.catalog.partitions.items()
            if name.topic == "orders"
        )


def test_the_segments_of_a_deleted_topic_without_a_note_do_not_stay_for_ever(place: Path) -> None:
    with cluster_for(place) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        cluster.create_topic("orders", config=TIERED)
        produce(cluster)
        archived(cluster, 60)
        admin.delete_topic("orders")
        eventually(lambda: "orders" not in state(place).topics and deleted(place))
        for note in files(place, "raftlog/deleted/*"):
            note.unlink()
        set_for_all(cluster, "archive.deleted.topics.retention.ms", "0")
        eventually(lambda: not files(place, "orders-*/*/*"))
