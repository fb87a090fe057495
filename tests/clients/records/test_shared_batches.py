"""Concurrent calls of `produce` and `aproduce` share batches, but no deadlines or results."""

from __future__ import annotations

import asyncio
import signal
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Awaitable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import freezegun
import pytest
from opentelemetry import trace

from raftlog import Admin, InvalidArgument, NotFound, Record, RecordFile, Refused, Unreachable
from raftlog.clients.connection.topic_changes import TopicChanges
from raftlog.clients.connection.wire import WireClient
from raftlog.clients.records.librdkafka_producer.partitioners import librdkafka_partition
from raftlog.clients.records.record import JobRecord
from raftlog.testing import Cluster
from tests.waiting import WAIT_S, eventually, until

pytestmark = pytest.mark.failover


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    cluster.reset()
    cluster.create_topic("events")
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as opened:
        yield opened


def together(calls: Iterable[Awaitable[object]]) -> list[Any]:
    async def gather() -> list[Any]:
        return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(gather())


def values(cluster: Cluster, topic: str = "events") -> list[bytes | None]:
    return [each.value for each in cluster.records(topic)]


def test_loops_share_requests_and_get_their_own_offsets(cluster: Cluster, admin: Admin) -> None:
    def publish(first: int) -> list[Any]:
        return together(admin.aproduce("events", [b"%d" % n]) for n in range(first, first + 200))

    with (
        cluster.delay("Metadata", seconds=0.001) as asks,
        cluster.delay("Produce", seconds=0.001) as writes,
        ThreadPoolExecutor(2) as threads,
    ):
        first, second = threads.map(publish, (0, 200))
    stored = values(cluster)
    found = [stored[each.end_offsets[0] - 1] for each in first + second]
    assert found == [b"%d" % n for n in range(400)]
    assert asks.hits + writes.hits < 100


@pytest.mark.parametrize(
    "bad",
    [
        Record("no key"),
        Record("x" * 70_000, key="k"),
        Record("x", key="k", partition=1),
        Record("only the broker refuses this", key="k", timestamp_ms=2**42),
    ],
)
def test_a_bad_record_fails_no_other_call(cluster: Cluster, admin: Admin, bad: Record) -> None:
    config = {
        "cleanup.policy": "compact",
        "max.message.bytes": "65536",
        "message.timestamp.after.max.ms": "3600000",
    }
    cluster.create_topic("strict", config=config)
    lists = [[Record(f"{n}{part}", key=f"{n}{part}") for part in "ab"] for n in range(10)]
    results = together(admin.aproduce("strict", each) for each in [*lists[:5], [bad], *lists[5:]])
    assert isinstance(results.pop(5), Refused)
    stored = values(cluster, "strict")
    assert len(stored) == 20
    for records, result in zip(lists, results, strict=True):
        end = result.end_offsets[0]
        assert stored[end - 2 : end] == [each.value for each in records]


def test_several_bad_records_fail_no_other_call(cluster: Cluster, admin: Admin) -> None:
    cluster.create_topic("strict", config={"message.timestamp.after.max.ms": "3600000"})
    records = 3 * [Record("bad", timestamp_ms=2**42), Record("good")]
    results = together(admin.aproduce("strict", [each]) for each in records)
    assert [type(each).__name__ for each in results] == 3 * ["Refused", "Produced"]
    assert values(cluster, "strict") == 3 * [b"good"]


def test_batches_fit_the_topic(cluster: Cluster, admin: Admin) -> None:
    admin.produce("events", ["with the default limit"])
    cluster.create_topic("small", config={"max.message.bytes": "4096"})
    records = [b"%0100d" % n for n in range(1100)]
    admin.produce("small", records[:200])
    admin.produce("small", iter(records))
    assert asyncio.run(admin.aproduce("small", records)).count == 1100
    command = [sys.executable, "-m", "raftlog_cli", "-b", cluster.bootstrap_servers, "produce"]
    subprocess.run([*command, "small"], input=b"\n".join(records), check=True, timeout=WAIT_S)
    assert values(cluster, "small") == records[:200] + 3 * records


def test_calls_that_time_out_hold_no_thread_and_send_nothing_later(
    cluster: Cluster, admin: Admin
) -> None:
    async def publish() -> None:
        thread_count = threading.active_count()
        with cluster.fail("Produce", error="NOT_ENOUGH_REPLICAS"):
            patient = asyncio.create_task(admin.aproduce("events", ["kept"]))
            hasty = (admin.aproduce("events", ["late"], delivery_timeout_s=1) for _ in range(100))
            errors = await asyncio.gather(*hasty, return_exceptions=True)
            assert threading.active_count() < thread_count + 10
        assert all(isinstance(each, Unreachable) for each in errors)
        await patient

    asyncio.run(publish())
    assert values(cluster) == [b"kept"]


def test_a_cancelled_call_leaves_its_neighbour_alone(cluster: Cluster, admin: Admin) -> None:
    async def publish() -> None:
        cancelled, other = (asyncio.create_task(admin.aproduce("events", [each])) for each in "ab")
        await asyncio.sleep(0)
        cancelled.cancel()
        await other

    with cluster.delay("Metadata", seconds=0.1, times=1):
        asyncio.run(publish())
    assert values(cluster) == [b"b"]


def test_changes_by_this_process_are_noticed_at_once(cluster: Cluster, admin: Admin) -> None:
    record = Record("v", key="a")
    admin.produce("events", [record])
    admin.add_partitions("events", total=8)
    assert admin.produce("events", [record]).end_offsets == {librdkafka_partition(b"a", 8): 1}
    cluster.reset()
    with pytest.raises(NotFound):
        admin.produce("events", [record])


def test_changes_by_other_processes_cause_no_wrong_result(cluster: Cluster, admin: Admin) -> None:
    admin.produce("events", ["first"])
    with mock.patch.object(TopicChanges, "note"):
        admin.add_partitions("events", total=2)
        record = Record("v", partition=1)
        assert admin.produce("events", [record]).end_offsets == {1: 1}
        admin.delete_topic("events")
        cluster.create_topic("events", partitions=2)
        assert admin.produce("events", [record]).end_offsets == {1: 1}
        admin.delete_topic("events")
        with pytest.raises(NotFound):
            admin.produce("events", [record])


@pytest.mark.parametrize(
    ("record", "partition"),
    [
        (Record("v", key="a"), librdkafka_partition(b"a", 8)),
        (Record("v", topic="original", partition=5), 5),
    ],
)
def test_records_follow_a_recreated_topic_at_once(
    cluster: Cluster, admin: Admin, record: Record, partition: int
) -> None:
    admin.produce("events", [record])
    with mock.patch.object(TopicChanges, "note"):
        admin.delete_topic("events")
        cluster.create_topic("events", partitions=8)
        assert admin.produce("events", [record]).end_offsets == {partition: 1}
        admin.delete_topic("events")
        cluster.create_topic("events")
        assert asyncio.run(admin.aproduce("events", [record])).end_offsets == {0: 1}


def test_a_record_for_a_vanished_partition_is_sent_again(cluster: Cluster, admin: Admin) -> None:
    admin.add_partitions("events", total=8)
    # This partitioner gives all records without a key the same partition, which is not 0.
    assert 0 not in admin.produce("events", ["old"], partitioner="murmur2").end_offsets
    with mock.patch.object(TopicChanges, "note"):
        admin.delete_topic("events")
        cluster.create_topic("events")
        admin.produce("events", ["new"], partitioner="murmur2", delivery_timeout_s=WAIT_S)
    assert values(cluster) == [b"new"]


def test_a_refusal_beside_a_stuck_partition_holds_no_call(cluster: Cluster, admin: Admin) -> None:
    async def publish() -> None:
        await admin.aproduce("strict", ["first"])
        await admin.aproduce("events", ["first"])
        with cluster.fail("Produce", error="NOT_ENOUGH_REPLICAS", topic="events"):
            stuck = asyncio.create_task(admin.aproduce("events", ["stuck"]))
            bad = asyncio.create_task(admin.aproduce("strict", [Record("v", timestamp_ms=2**42)]))
            await asyncio.create_task(admin.aproduce("strict", ["neighbour"]))
            with pytest.raises(Refused):
                await bad
            await admin.aproduce("strict", ["later"])
        await stuck

    cluster.create_topic("strict", config={"message.timestamp.after.max.ms": "3600000"})
    asyncio.run(asyncio.wait_for(publish(), WAIT_S))
    assert values(cluster, "strict") == [b"first", b"neighbour", b"later"]
    assert values(cluster) == [b"first", b"stuck"]


def test_a_lone_task_leaves_a_slow_answer_to_the_thread(cluster: Cluster, admin: Admin) -> None:
    async def publish() -> None:
        await admin.aproduce("events", ["first"])
        with cluster.fail("Produce", error="NOT_ENOUGH_REPLICAS") as refusals:
            call = asyncio.create_task(admin.aproduce("events", ["slow"]))
            await until(lambda: refusals.hits > 0)
        await call

    asyncio.run(publish())
    assert values(cluster) == [b"first", b"slow"]


def test_a_call_without_a_limit_notices_an_outage(cluster: Cluster, admin: Admin) -> None:
    with Admin(cluster.bootstrap_servers, timeout_s=0.5) as hasty:
        hasty.produce("events", ["first"], delivery_timeout_s=WAIT_S)
        with cluster.kill(1), pytest.raises(Unreachable, match="cluster unreachable"):
            hasty.produce("events", ["late"])
    admin.produce("events", ["next"])
    assert values(cluster) == [b"first", b"next"]


def test_a_timeout_names_the_outage_and_the_counts(cluster: Cluster, admin: Admin) -> None:
    admin.produce("events", ["first"])
    with cluster.kill(1), pytest.raises(Unreachable, match=r"gave up after 2 s: .*; 1 sent"):
        admin.produce("events", ["late"], delivery_timeout_s=2)


@pytest.mark.parametrize(
    ("api", "error"), [("InitProducerId", "UNKNOWN_SERVER_ERROR"), ("Produce", "CORRUPT_MESSAGE")]
)
def test_a_passing_error_fails_no_call(
    cluster: Cluster, admin: Admin, api: str, error: str
) -> None:
    with cluster.fail(api, error=error, times=1):
        admin.produce("events", ["once"])
    assert values(cluster) == [b"once"]


def test_a_failed_handshake_is_repeated_and_named(cluster: Cluster, admin: Admin) -> None:
    """A broker that stops, or the proxy in front of it, closes a connection in this way."""

    def connect(_session: object, server: tuple[str, int], timeout_s: float) -> WireClient:
        login = mock.Mock()
        login.context.wrap_socket.side_effect = error
        with socket.create_connection(server) as opened:
            return WireClient(*server, timeout_s=timeout_s, login=login, connected=opened)

    error = ssl.SSLEOFError()
    error.reason = "EOF"
    admin.produce("events", [])
    with ThreadPoolExecutor(1) as thread:
        with mock.patch(
            "raftlog.clients.records.shared_producer.leader_link.open_connection", connect
        ):
            patient = thread.submit(admin.produce, "events", ["patient"])
            with pytest.raises(Unreachable, match=r"gave up after 1 s: .* TLS handshake failed"):
                admin.produce("events", ["hasty"], delivery_timeout_s=1)
        patient.result()
    assert values(cluster) == [b"patient"]


@mock.patch("raftlog.clients.records.kept_producers.IDLE_S_MAX", 0.05)
def test_an_idle_producer_closes_without_a_further_call(admin: Admin) -> None:
    admin.produce("events", iter(["v"]))
    eventually(lambda: not admin._producers._idle)


def test_a_wait_for_metadata_does_not_shuffle_calls(cluster: Cluster, admin: Admin) -> None:
    cluster.create_topic("other")
    together([admin.aproduce("other", ["loads the encoders"])])
    records = [b"%d" % n for n in range(20)]
    with cluster.delay("Metadata", seconds=0.2, times=1):
        together(admin.aproduce("events", [each]) for each in records)
    assert values(cluster) == records


def test_a_long_call_uses_added_partitions(admin: Admin) -> None:
    def records() -> Iterator[Record]:
        yield from 1000 * [Record("v", key="a")]
        admin.add_partitions("events", total=8)
        yield Record("v", key="a")

    result = asyncio.run(admin.aproduce("events", records()))
    assert result.end_offsets == {0: 1000, librdkafka_partition(b"a", 8): 1}


def test_the_waits_of_a_long_call_do_not_add_up(cluster: Cluster, admin: Admin) -> None:
    with cluster.delay("Produce", seconds=0.2):
        result = asyncio.run(admin.aproduce("events", 16_000 * [b"v"], delivery_timeout_s=3))
    assert result.count == 16_000


def test_a_stopped_clock_stops_no_deadline(cluster: Cluster, admin: Admin) -> None:
    with freezegun.freeze_time("2020-01-01"):
        assert asyncio.run(admin.aproduce("events", ["first"])).count == 1
        with cluster.disconnect("Produce"), pytest.raises(Unreachable):
            asyncio.run(admin.aproduce("events", ["late"], delivery_timeout_s=1))


def test_a_signal_handler_can_publish_and_end_a_call(admin: Admin) -> None:
    def say_goodbye(*_: object) -> None:
        admin.produce("events", ["goodbye"])
        raise KeyboardInterrupt

    def publish_until_interrupted() -> None:
        threading.Timer(0.01, signal.raise_signal, [signal.SIGINT]).start()
        while True:
            admin.produce("events", ["more"])

    before = signal.signal(signal.SIGINT, say_goodbye)
    try:
        admin.produce("events", ["first"])
        with pytest.raises(KeyboardInterrupt):
            publish_until_interrupted()
    finally:
        signal.signal(signal.SIGINT, before)
    assert admin.produce("events", ["next"]).count == 1


def test_a_missing_offset_is_not_invented(admin: Admin) -> None:
    with mock.patch("raftlog.base.protocol.lone_produce.result_in", return_value=(0, -1)):
        result = admin.produce("events", ["v"])
    assert (result.count, result.end_offsets) == (1, {})


def test_aproduce_applies_schemas(cluster: Cluster, admin: Admin, tmp_path: Path) -> None:
    schema = tmp_path / "value.avsc"
    schema.write_text('"int"')
    good, bad = together(
        admin.aproduce("events", [each], registry="local", schema=schema) for each in ("7", '"x"')
    )
    assert (good.count, values(cluster)) == (1, [b"\0\0\0\0\1\x0e"])
    assert "nothing was sent" in str(bad)


def test_a_file_is_sent_from_a_thread(admin: Admin, tmp_path: Path) -> None:
    (tmp_path / "lines").write_text("a\n")
    file: Any = RecordFile(tmp_path / "lines")
    with pytest.raises(InvalidArgument, match="to_thread"):
        asyncio.run(admin.aproduce("events", file))
    assert asyncio.run(asyncio.to_thread(admin.produce, "events", file)).count == 1


def test_new_records_get_the_callers_trace(admin: Admin) -> None:
    context = trace.SpanContext(1, 2, False, trace_state=trace.TraceState([("a", "b")]))
    records = [Record("new"), Record("v", headers={"traceparent": "own"}), Record("v", topic="old")]
    with trace.use_span(trace.NonRecordingSpan(context)):
        asyncio.run(admin.aproduce("events", records))
    assert [dict(each.headers) for each in admin.consume("events")] == [
        {"traceparent": b"00-%032x-%016x-00" % (1, 2), "tracestate": b"a=b"},
        {"traceparent": b"own"},
        {},
    ]


def test_a_forwarded_job_uses_further_partitions(cluster: Cluster, admin: Admin) -> None:
    def partitions_of(records: Iterable[Record]) -> list[int]:
        return list(admin.produce("wide", records).end_offsets)

    cluster.create_topic("wide", partitions=8)
    job = JobRecord("v", key="a", topic="events", partition=0)
    assert partitions_of([job]) == partitions_of(iter([job])) == [librdkafka_partition(b"a", 8)]
    assert partitions_of([JobRecord("v", key="a", topic="wide", partition=0)]) == [0]
    assert partitions_of([Record("copy", key="a", topic="events", partition=0)]) == [0]


FORK_WITH_GEVENT = """
from gevent import monkey
monkey.patch_all()
import os, signal, sys, time, raftlog
admin = raftlog.Admin(sys.argv[1])
admin.produce("events", ["parent"])
inherited = admin._publisher.producer
if child := os.fork():
    sys.exit(os.waitpid(child, 0)[1] != 0)
signal.alarm(30)
inherited.close()
while inherited._links:
    time.sleep(0.01)
admin.produce("events", ["child"])
"""


@pytest.mark.usefixtures("admin")
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_child_with_gevent_outlives_its_parents_idle_producer(cluster: Cluster) -> None:
    pytest.importorskip("gevent", reason="needs gevent")
    command = [sys.executable, "-c", FORK_WITH_GEVENT, cluster.bootstrap_servers]
    subprocess.run(command, check=True, timeout=WAIT_S)
    assert values(cluster) == [b"parent", b"child"]
