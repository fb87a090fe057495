"""Queues: dead letters, workers that are missing or stand still, and jobs that retention takes."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Any

import pytest

from raftlog import Record
from raftlog.base.dead_letters import TOPIC_NAME
from raftlog.clients.admin import holdups
from raftlog.pipelines.workers.ordered import partition, worker
from tests.pipelines.workers.workers import working
from tests.waiting import WAIT_S, eventually

from .stage import Stage
from .table import row

pytestmark = pytest.mark.long

BACKOFF = {"share.release.backoff.mode": "fixed", "share.release.backoff.ms": 60_000}


def start(stage: Stage, count: int = 2, **configs: Any) -> None:
    """Start a cluster with jobs in the topic `mails`. Their group has the same name."""
    stage.start(1, {"group.share.heartbeat.interval.ms": 100})
    stage.topic("mails", count, "-p", "1")
    if configs:
        stage.admin.alter_configs("group", "mails", configs=configs)


def take(stage: Stage, count: int, how: str, topic: str = "mails") -> list[Record]:
    options = {"share_group": "mails", "count": count, "acknowledge": how, "follow": True}
    return list(stage.admin.consume(topic, **options))


def running(stage: Stage, handler: Callable[..., object], **options: Any) -> AbstractContextManager:
    for module, name in ((worker, "SYNC_S"), (worker, "SKIPS_S"), (partition, "PAUSE_S_MAX")):
        stage.patch.setattr(module, name, 0.1)
    return working(stage.cluster.bootstrap_servers, "mails", handler, **options)


@row("bad-records")
@pytest.mark.parametrize("without", ["dismiss", "retry-dead"])
def test_a_queue_has_dead_letters(stage: Stage, without: str) -> None:
    start(stage)
    take(stage, 2, "reject")
    eventually(lambda: "2 dead letters" in stage.advice().text)
    stage.follow(without=[without])
    if without == "dismiss":
        assert len(take(stage, 2, "accept", "retry.mails.mails")) == 2


@row("dead-letters-deleted")
def test_open_dead_letters_were_deleted(stage: Stage) -> None:
    start(stage)
    take(stage, 2, "reject")
    stage.cluster.records("dlq.mails", count=2)
    stage.run("topics", "alter", "dlq.mails", "--config", "retention.ms=7d")
    stage.admin.delete_records("dlq.mails", before_offset="latest")
    stage.follow()
    assert stage.admin.describe_configs("topic", "dlq.mails")["retention.ms"].value == "-1"


@row("dead-letter-topic-unusable")
@pytest.mark.parametrize(
    ("name", "configs"),
    [
        ("dlq.own", None),
        ("dlq.own", {}),
        ("dlq.own", {"cleanup.policy": "compact"}),
        ("own", None),
    ],
    ids=["missing", "not enabled", "also compacted", "wrong name"],
)
def test_a_topic_takes_no_dead_letters(stage: Stage, name: str, configs: Any) -> None:
    start(stage, **{TOPIC_NAME: name})
    take(stage, 1, "accept")
    if configs is not None:
        stage.admin.create_topic(name, configs=configs)
    stage.follow()
    stage.produce("mails", 1)
    take(stage, 1, "reject")
    (topic,) = stage.cluster.newest_image().configs[32, "mails"].values()
    assert stage.cluster.records(topic, count=1)
    assert stage.admin.describe_configs("topic", topic)["retention.ms"].value == "-1"


@row("no-worker")
@pytest.mark.parametrize("is_retired", [True, False], ids=["retired", "started"])
def test_jobs_have_no_worker(stage: Stage, is_retired: bool) -> None:
    start(stage, 1)
    take(stage, 1, "accept")
    stage.admin.produce("mails", [Record("back-fill", timestamp_ms=1000)])
    assert stage.findings() == []
    stage.produce("mails", 1, age_s=600)
    if is_retired:
        stage.follow()
    else:
        stage.follow(without=["delete-offsets"], then=lambda: take(stage, 2, "accept"))


@row("queue-jobs-deleted")
def test_unfinished_jobs_were_deleted(stage: Stage) -> None:
    start(stage, 1)
    take(stage, 1, "accept")
    stage.produce("mails", 2)
    stage.admin.delete_records("mails", before_offset="latest")
    stage.follow()


@row("queue-window-full", "handler-fails")
def test_failed_jobs_fill_the_window(stage: Stage) -> None:
    start(stage, 100, **BACKOFF, **{"share.partition.max.record.locks": 100})
    take(stage, 100, "release")
    stage.admin.produce("mails", ["good"])
    stage.follow("may hold up its new jobs")
    assert take(stage, 1, "accept")[0].value == b"good"

    def let_them_run_again() -> None:
        stage.cluster.clock.advance(minutes=2).close()
        take(stage, 100, "accept")

    stage.follow("waiting after a failure", then=let_them_run_again)


@row("queue-retention-short")
def test_retention_is_shorter_than_the_retries(stage: Stage) -> None:
    start(stage, 1, **BACKOFF)
    take(stage, 1, "accept")
    stage.run("topics", "alter", "mails", "--config", "retention.ms=100000")
    stage.follow()


@row("waiting-jobs-at-risk")
@pytest.mark.parametrize("ordered", [False, True], ids=["shared", "ordered"])
def test_retention_can_delete_a_delayed_job(stage: Stage, ordered: bool) -> None:
    start(stage, 0)
    stage.admin.produce("mails", [Record("late", not_before=timedelta(days=3))])
    topic = "mails" if ordered else "retry.mails.__waiting.mails"
    with running(stage, id, ordered=ordered):
        stage.cluster.records(topic, count=1)
        limits = {"retention.ms": 86_400_000, "retention.bytes": 1 << 40}
        stage.admin.alter_configs("topic", topic, configs=limits)
        stage.follow()


@row("partition-held-up")
def test_a_record_holds_up_an_ordered_worker(stage: Stage) -> None:
    done = []

    def handle(record: Record) -> None:
        done.append(1 / record.offset)

    start(stage)
    with running(stage, handle, ordered=True):
        stage.follow(leaves=["bad-records"], loses=["offsets mails"])
        eventually(lambda: done == [1])
    assert len(stage.cluster.records("dlq.mails")) == 1


@row("workers-stand-still")
def test_a_handler_hangs(stage: Stage) -> None:
    stage.patch.setattr(holdups, "STILL_S", 0.2)
    may_end = threading.Event()
    start(stage)
    with running(stage, lambda record: record.offset and may_end.wait(WAIT_S), ordered=True):
        try:
            stage.follow(then=may_end.set, loses=["offsets mails"])
        finally:
            may_end.set()
