"""Damaged files, scrubs, compaction and the archive."""

from __future__ import annotations

import os
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftlog import Record
from raftlog.base.protocol.health_report import GrowingBacklog
from tests.waiting import eventually

from .stage import MIB, Stage
from .table import row

pytestmark = pytest.mark.long


@row("damage")
def test_the_only_copy_of_a_record_is_damaged(stage: Stage) -> None:
    stage.start()
    stage.run("topics", "create", "orders", "-p", "1")
    for value in ("first", "damaged", "last"):
        stage.admin.produce("orders", [value], compression="none")
    stage.remember()
    (segment,) = stage.home(1).glob("data/orders-0/*.log")
    with segment.open("r+b") as file:
        file.seek(segment.read_bytes().index(b"damaged"))
        file.write(b"?")
    stage.run("cluster", "scrub", status=None)
    stage.follow("has no intact copy", loses=["records orders"])
    assert stage.offsets("orders") == [0, 2]


@row("files")
def test_the_id_of_a_topic_is_damaged(stage: Stage) -> None:
    stage.start()
    stage.topic("orders", 3, "-p", "1")
    stage.remember()
    stage.cluster.stop(1)
    (stage.home(1) / "data/orders-0/partition.metadata").write_text("damaged")
    stage.follow(doctor=[str(stage.home(1))], then=lambda: stage.restart(1))


@row("scrubs")
def test_a_scrub_is_overdue(stage: Stage) -> None:
    slow = {"log.scrub.bytes.per.second": 1024}
    stage.start(1, slow, start_time=datetime.now(UTC) - timedelta(days=90))
    stage.topic("orders")
    stage.run("cluster", "scrub")
    stage.cluster.clock.of_nodes.ahead_ms = 0
    stage.follow(fill={"BYTES": 10 * MIB})


@row("cleaner")
def test_the_cleaner_has_given_up_a_log(stage: Stage) -> None:
    stage.start()
    stage.topic("users", 0, "-p", "1", "--config", "cleanup.policy=compact")
    replicas = stage.cluster.node(1).broker.replicas
    stage.cluster.run(
        lambda: replicas.cleaner._uncleanable.add(replicas.partitions_of("users")[0].log)
    )
    stage.follow(then=lambda: stage.restart(1))


@row("compaction-backlog")
def test_a_throttled_cleaner_falls_behind(stage: Stage) -> None:
    stage.start(1, {"log.cleaner.io.max.bytes.per.second": MIB, "log.cleaner.backoff.ms": 50})
    configs = {"cleanup.policy": "compact", "segment.bytes": MIB, "min.compaction.lag.ms": 0}
    stage.admin.create_topic("users", partitions=1, configs=configs)
    for _ in range(3):
        stage.admin.produce("users", [Record(os.urandom(600_000), key="a")])
    # A real trend takes a quarter of an hour, so the broker only reports one.
    trend = GrowingBacklog(
        size_bytes=2, grown_bytes=1, duration_ms=1, partitions=("users-0",), is_throttled=True
    )
    with stage.patch.context() as patch:
        cleaner = stage.cluster.node(1).broker.replicas.cleaner
        patch.setattr(type(cleaner), "growing_backlog", lambda _: trend)
        stage.follow(then=patch.undo, loses=["records users"])
    eventually(lambda: cleaner.backlog_bytes == 0)


@row("archive")
def test_the_store_of_the_archive_is_not_mounted(stage: Stage, tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    archive.mkdir()
    stage.start(1, {"archive.url": archive, "archive.interval.ms": 60_000})
    stage.topic("orders", 3, "-p", "1")
    stage.run("cluster", "archive")
    unmounted = archive.rename(tmp_path / "unmounted")
    stage.follow(then=lambda: shutil.move(unmounted, archive))
