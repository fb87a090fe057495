"""What a handler gets, what its dead letter keeps, and when a worker ends or starts again."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raftlog
from raftlog import Admin, Record, Reject
from raftlog.base.protocol.letter_headers import failure_in
from raftlog.pipelines.workers import handlers
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.workers.workers import QUICK_RETRIES, working
from tests.waiting import WAIT_S, eventually

QUICK_HEARTBEATS = {
    "group.share.min.heartbeat.interval.ms": "100",
    "group.share.heartbeat.interval.ms": "100",
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, QUICK_HEARTBEATS) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    cluster.reset()
    cluster.create_topic("jobs")
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as opened:
        configs = {"share.delivery.count.limit": 2, **QUICK_RETRIES}
        opened.alter_configs("group", "jobs", configs=configs)
        yield opened


def drain(cluster: Cluster, handler: Any, topic: str = "jobs", **options: Any) -> None:
    options |= {"bootstrap_servers": cluster.bootstrap_servers, "timeout_s": WAIT_S}
    raftlog.work(topic, handler, group="jobs", until_empty=True, **options)


def reject(job: Any) -> None:
    raise Reject(f"card {job.offset} expired")


def test_until_empty_waits_for_retries_and_each_letter_has_its_reason(cluster, admin, caplog):
    # pytest-xdist can't report a captured log that has the lone surrogate below.
    caplog.set_level("CRITICAL", "raftlog.work")
    admin.produce("jobs", ["reject", "reject", "raise", "good"])
    runs = []

    def handle(job: Any) -> None:
        runs.append((job.offset, job.attempt))
        if job.data == "reject":
            reject(job)
        if job.data == "raise":
            raise OSError(f"attempt {job.attempt} \udcff" + "x" * 5000)

    drain(cluster, handle, threads=4, value_type=str)
    assert sorted(runs) == [(0, 1), (1, 1), (2, 1), (2, 2), (3, 1)]
    host = socket.gethostname()
    place = f" (at test_whole_jobs.py:{handle.__code__.co_firstlineno + 5} in handle)"
    assert sorted(failure_in(each.headers) for each in admin.consume("dlq.jobs")) == [
        ("OSError: attempt 2 ?".ljust(1000 - len(place), "x") + place, host),
        ("Reject: card 0 expired", host),
        ("Reject: card 1 expired", host),
    ]
    listed, _ = run_here(
        "groups", "dismiss-dead-letters", "jobs", "-n", "-b", cluster.bootstrap_servers
    )
    assert f"failed on {host}: Reject: card 1 expired" in listed


@pytest.mark.parametrize("topic", ["jobs", "missing"])
def test_until_empty_returns_without_any_job(cluster, admin, topic: str) -> None:
    jobs: list[Any] = []
    drain(cluster, jobs.append, topic)
    assert not jobs


@pytest.mark.parametrize("is_old", [False, True], ids=["new topic", "topic of the last release"])
def test_a_job_is_retried_whole_after_its_originals_are_gone(cluster, admin, is_old: bool) -> None:
    if is_old:
        admin.create_topic("dlq.jobs", configs={"errors.deadletterqueue.group.enable": True})
    admin.alter_configs("topic", "jobs", configs={"max.message.bytes": 10_000_000})
    headers = (("tenant", b"north"), ("tenant", None))
    admin.produce("jobs", [b"x" * 2_000_000, Record(None, headers=headers)])
    for topic in ("jobs", "retry.jobs.jobs"):
        drain(cluster, reject)
        run_here(
            "topics",
            "delete-records",
            topic,
            "--offset",
            "0=2",
            "-y",
            "-b",
            cluster.bootstrap_servers,
        )
        assert not list(admin.consume(topic))
        assert admin.retry_dead_letters("jobs").count == 2
    jobs: list[Any] = []
    drain(cluster, jobs.append)
    assert [(job.topic, job.offset, len(job.value or b""), job.headers) for job in jobs] == [
        ("jobs", 0, 2_000_000, ()),
        ("jobs", 1, 0, headers),
    ]


def test_a_letter_topic_keeps_its_own_size_limit(cluster, admin, caplog) -> None:
    configs = {"errors.deadletterqueue.group.enable": True, "max.message.bytes": 5000}
    admin.create_topic("dlq.jobs", configs=configs)
    admin.produce("jobs", [b"x" * 5000])
    drain(cluster, reject)
    assert [each.value for each in admin.consume("dlq.jobs")] == [None]
    assert "raise max.message.bytes of topic 'dlq.jobs'" in caplog.text


def test_values_are_decoded_by_their_schema(cluster, admin, tmp_path: Path) -> None:
    schema = tmp_path / "order.avsc"
    fields = [{"name": "number", "type": "int"}]
    schema.write_text(json.dumps({"type": "record", "name": "Order", "fields": fields}))
    admin.produce("jobs", [{"number": 17}], registry="local", schema=schema)
    admin.produce("jobs", [b"\0\0\0\1\0unknown schema"])
    jobs: list[Any] = []
    drain(cluster, jobs.append, registry="local")
    assert [job.data for job in jobs] == [{"number": 17}]
    (letter,) = admin.consume("dlq.jobs")
    assert "256" in failure_in(letter.headers).exception


def test_an_int64_of_protobuf_fits_an_int(cluster, admin, tmp_path) -> None:
    schema = tmp_path / "job.proto"
    schema.write_text('syntax = "proto3"; message Job { int64 number = 1; }')
    admin.produce("jobs", [{"number": 2**60 + 1}], registry="local", schema=schema)
    jobs: list[Any] = []
    drain(cluster, jobs.append, registry="local", value_type=dict[str, int])
    assert [job.data for job in jobs] == [{"number": 2**60 + 1}]


def test_a_schema_that_was_missing_is_used_once_it_exists(cluster, admin, tmp_path: Path) -> None:
    schema = tmp_path / "number.avsc"
    schema.write_text('"int"')
    early = b"\0\0\0\0\1\2"
    admin.produce("jobs", [early, "0"])
    jobs: list[Any] = []
    with working(cluster.bootstrap_servers, "jobs", jobs.append, registry="local"):
        eventually(lambda: jobs)
        admin.produce("jobs", ["1"], registry="local", schema=schema)
        assert cluster.records("jobs")[-1].value == early
        eventually(lambda: [job.data for job in jobs] == [0, 1])


def test_an_overdue_job_frees_its_place_but_goes_to_no_other_worker(
    cluster, admin, monkeypatch
) -> None:
    monkeypatch.setattr(handlers, "GRACE_S_MIN", WAIT_S)
    admin.produce("jobs", ["slow", "next"])
    runs = []

    def handle(job: Any) -> None:
        runs.append(job.offset)
        eventually(lambda: len(runs) > 1)

    drain(cluster, handle, time_limit_s=0.05)
    assert runs == [0, 1]
    assert not cluster.records("dlq.jobs")


def test_a_success_after_the_grace_period_saves_the_retry(
    admin, cluster, monkeypatch, caplog
) -> None:
    monkeypatch.setattr(handlers, "GRACE_S_MIN", 0)
    admin.alter_configs("group", "jobs", configs={"share.release.backoff.ms": 30_000})
    admin.produce("jobs", ["slow"])
    runs = []
    may_end = threading.Event()

    def handle(job: Any) -> None:
        runs.append(job.attempt)
        may_end.wait(WAIT_S)

    with working(cluster.bootstrap_servers, "jobs", handle, time_limit_s=0.05):
        eventually(lambda: runs and not cluster.records_in_flight("jobs"))
        may_end.set()
        eventually(lambda: "has succeeded" in caplog.text)
        cluster.clock.advance(seconds=30)
        cluster.wait_until_consumed("jobs", timeout=WAIT_S)
    assert runs == [1]


def test_a_worker_follows_new_partitions_a_reset_and_a_new_cluster() -> None:
    runs = []
    loops = set()

    async def handle(job: Any) -> None:
        runs.append(job.value)
        loops.add(asyncio.get_running_loop())

    def send(cluster: Cluster, value: bytes, partition: int = 0) -> None:
        with Admin(servers, timeout_s=WAIT_S) as admin:
            admin.create_topic("jobs", partitions=1, if_not_exists=True)
            if partition:
                admin.add_partitions("jobs", total=2)
            admin.produce("jobs", [Record(value, partition=partition)])
        eventually(lambda: value in runs and not cluster.lag("jobs"))

    with Cluster(1, QUICK_HEARTBEATS) as first:
        servers = first.bootstrap_servers
        with working(servers, "jobs", handle, timeout_s=2):
            send(first, b"first")
            send(first, b"added", partition=1)
            first.reset()
            send(first, b"reset")
            first.close()
            with Cluster(1, QUICK_HEARTBEATS, port=int(servers.rpartition(":")[2])) as second:
                send(second, b"new")
    assert runs == [b"first", b"added", b"reset", b"new"]
    assert len(loops) == 1
