"""Calls that begin in order are stored in order, and none waits for metadata that it has."""

from __future__ import annotations

import asyncio
import gc
import itertools
import random
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftlog import Admin, Record, Refused, Unreachable
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol import batches
from raftlog.base.protocol.compression import Compression
from raftlog.base.system import sockets
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.topic_changes import TopicChanges
from raftlog.clients.records.librdkafka_producer import topics
from raftlog.clients.records.librdkafka_producer.partitioners import (
    _HASHES,
    OF_LIBRDKAFKA,
    librdkafka_partition,
)
from raftlog.testing import Cluster
from tests.seeds import seeds
from tests.waiting import WAIT_S, eventually, until

pytestmark = pytest.mark.failover

PRELOADED = """
import sys, raftlog
admin = raftlog.Admin(sys.argv[1], timeout_s=60)
import gevent.monkey
gevent.monkey.patch_all()
for options in ({}, {"registry": "local", "schema": sys.argv[3]}):
    calls = [gevent.spawn(admin.produce, sys.argv[2], ["1"], **options) for _ in range(20)]
    gevent.joinall(calls, raise_error=True)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as opened:
        yield opened


@pytest.fixture
def topic(cluster: Cluster, tmp_path: Path) -> str:
    cluster.create_topic(tmp_path.name)
    return tmp_path.name


def numbers_in(records: Iterable[Record]) -> list[int]:
    return [int(each.value or b"") for each in records]


def test_calls_of_all_kinds_keep_their_order(cluster: Cluster, admin: Admin) -> None:
    kinds: list[dict[str, Any]] = [
        {},
        {"delivery_timeout_s": WAIT_S},
        {"compression": "zstd"},
        {"acks": 0},
        {"acks": 1},
        {"partitioner": "java"},
    ]
    numbers = itertools.count()

    async def publish() -> None:
        tasks = []
        for place, size in enumerate([1, 2500, *200 * [1], 1000, 3, 1]):
            records = [Record(str(next(numbers)), key="device") for _ in range(size)]
            call = admin.aproduce("strict", records, **kinds[place // 3 % len(kinds)])
            tasks.append(asyncio.create_task(call))
            if place == 19:
                bad = asyncio.create_task(
                    admin.aproduce("strict", [Record("0", timestamp_ms=2**42)])
                )
            await asyncio.sleep(0.001 if place % 3 == 0 else 0)
        await asyncio.gather(*tasks)
        with pytest.raises(Refused):
            await bad

    cluster.create_topic("strict", config={"message.timestamp.after.max.ms": "3600000"})
    asyncio.run(publish())
    assert numbers_in(cluster.records("strict")) == list(range(next(numbers)))


@pytest.mark.parametrize("seed", seeds(20, short=0, long=1))
def test_order_through_delays_timeouts_and_changes_of_leader(seed: int) -> None:
    rng = random.Random(seed)

    async def publish(cluster: Cluster, admin: Admin) -> list[Any]:
        faults: list[Callable[[], Any]] = [
            lambda: cluster.delay("Produce", seconds=WAIT_S, times=2),
            lambda: cluster.delay("Metadata", seconds=WAIT_S),
            lambda: cluster.lose_response("Produce"),
            lambda: cluster.disconnect("Produce"),
            lambda: cluster.kill(cluster.leader_of("events", 0)),
            lambda: cluster.pause(cluster.leader_of("events", 1)),
        ]
        tasks: list[asyncio.Task[Any]] = []
        for fault in rng.sample(faults, len(faults)):
            with ExitStack() as stack:
                stack.enter_context(await asyncio.to_thread(fault))
                for _ in range(60):
                    record = Record(str(len(tasks)), key=rng.choice("abcdef"))
                    limit_s = rng.choice([1, 1, WAIT_S])
                    call = admin.aproduce("events", [record], delivery_timeout_s=limit_s)
                    tasks.append(asyncio.create_task(call))
                    if rng.random() < 0.05:
                        rng.choice(tasks[-5:]).cancel()
                    await asyncio.sleep(rng.choice([0, 0.05]))
                await asyncio.to_thread(stack.close)
        return await asyncio.gather(*tasks, return_exceptions=True)

    with Cluster(3) as cluster, Admin(cluster.bootstrap_servers) as admin:
        cluster.create_topic("events", partitions=2)
        results = asyncio.run(publish(cluster, admin))
        admin.produce("events", [Record(str(len(results)), partition=each) for each in (0, 1)])
        stored = cluster.records("events")
    logs = [numbers_in(each for each in stored if each.partition == number) for number in (0, 1)]
    assert logs == [sorted(set(log)) for log in logs]
    assert {type(each).__name__ for each in results} >= {"Produced", "Unreachable"}
    for number, result in enumerate(results):
        if not isinstance(result, Unreachable | asyncio.CancelledError):
            ((partition, end_offset),) = result.end_offsets.items()
            assert logs[partition][end_offset - 1] == number


@pytest.mark.parametrize("form", [list, iter])
def test_the_producer_id_outlives_a_timeout(
    cluster: Cluster, admin: Admin, topic: str, form: Callable[[list[str]], Iterable[str]]
) -> None:
    def is_sent(value: str) -> bool:
        with suppress(Unreachable):
            return admin.produce(topic, form([value]), delivery_timeout_s=1).count == 1
        return False

    eventually(lambda: is_sent("1"))
    with cluster.disconnect("Produce"):
        assert not is_sent("2")
    eventually(lambda: is_sent("3"))
    (producer,) = admin.list_producers((topic, 0))
    assert producer.producer_epoch > 0  # So the broker would refuse the late batch.
    assert set(numbers_in(cluster.records(topic))) == {1, 3}


def test_a_cancellation_resets_the_connection(cluster: Cluster, admin: Admin, topic: str) -> None:
    """TCP would otherwise send the request again, also behind one of another producer."""

    async def cancel() -> None:
        with cluster.delay("Produce", seconds=WAIT_S) as fault:
            call = asyncio.create_task(admin.aproduce(topic, ["1"]))
            await until(lambda: fault.hits)
            call.cancel()
            await asyncio.wait([call])

    with mock.patch.object(sockets, "abort", wraps=sockets.abort) as abort:
        asyncio.run(cancel())
    abort.assert_called_once()
    assert admin.produce(topic, ["2"]).count == 1


def test_a_producer_looks_for_its_leaders_after_a_timeout(
    cluster: Cluster, admin: Admin, topic: str
) -> None:
    """Otherwise each call with a short limit would time out, and make the next one do so."""
    with cluster.fail("Produce", error="NOT_ENOUGH_REPLICAS"), pytest.raises(Unreachable):
        admin.produce(topic, iter(["1"]), delivery_timeout_s=1)
    with (
        mock.patch("raftlog.clients.records.kept_producers.has_topic") as look_up,
        suppress(Unreachable),
    ):
        admin.produce(topic, iter([]), delivery_timeout_s=1)
    look_up.assert_called_once()


def test_a_partition_client_continues_after_a_lost_answer(
    cluster: Cluster, admin: Admin, topic: str
) -> None:
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
        client = PartitionClient(brokers, TopicPartition(topic, 0))
        client.write([batches.Record(0, -1, None, b"1")], Compression.NONE)
        brokers.retry_s = 0
        with cluster.lose_response("Produce"), pytest.raises(Unreachable):
            client.write([batches.Record(0, -1, None, b"2")], Compression.NONE)
        client.write([batches.Record(0, -1, None, b"3")], Compression.NONE)
    assert numbers_in(cluster.records(topic)) == [1, 2, 3]
    assert len(admin.list_producers((topic, 0))) == 1


def test_no_call_waits_for_metadata_that_it_has(cluster: Cluster, admin: Admin) -> None:
    cluster.create_topic("known", partitions=2)
    admin.produce("known", [Record("first", key="a")])
    with cluster.delay("Metadata", seconds=3 * WAIT_S):
        admin.produce("known", [Record("v", key="a"), "v", Record("v", topic="old", partition=5)])
        admin.produce("known", ["v"], acks=0)
        asyncio.run(admin.aproduce("known", 1001 * [Record("v", key="a")]))
    eventually(lambda: len(cluster.records("known")) == 1006)


def test_a_process_that_was_frozen_asks_for_metadata_again(cluster: Cluster, topic: str) -> None:
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
        known = topics.Topics(brokers)
        known.ask(topic)
        with mock.patch.object(topics, "REST_S_MAX", WAIT_S), known.resting():
            assert known.kept(topic) is not None
        with mock.patch.object(topics, "REST_S_MAX", -1), known.resting():
            assert known.kept(topic) is None
        known.ask(topic)
        assert known.kept(topic) is not None


def test_an_idle_writer_learns_of_partitions_while_they_are_added(admin: Admin, topic: str) -> None:
    def is_known() -> bool:
        kept = admin._publisher.topics.kept(topic)
        return kept is not None and kept.limits.partition_count == 8

    record = Record("v", key="a")
    admin.produce(topic, [record])
    with (
        mock.patch.object(TopicChanges, "note"),
        mock.patch(
            "raftlog.pipelines.job_state.partitions.wait_for_writers", lambda: eventually(is_known)
        ),
    ):
        admin.add_partitions(topic, total=8)
    assert admin.produce(topic, [record]).end_offsets == {librdkafka_partition(b"a", 8): 1}


@pytest.mark.parametrize("partitioner", OF_LIBRDKAFKA[1:])
def test_keys_go_where_librdkafka_puts_them(
    cluster: Cluster, admin: Admin, partitioner: str
) -> None:
    keys: list[bytes | None] = [random.Random(size).randbytes(size) for size in range(1, 30)]
    if partitioner != "consistent_random":
        keys += [b""] if partitioner.endswith("random") else [b"", None]
    records = [Record("v", key=key) for key in keys]
    cluster.create_topic(partitioner, partitions=7)
    admin.produce(partitioner, records, partitioner=partitioner)
    # Older releases of confluent-kafka do not offer the hashes.
    with mock.patch(
        "raftlog.clients.records.librdkafka_producer.partitioners._hash_of", _HASHES.get
    ):
        admin.produce(partitioner, records, partitioner=partitioner)
    admin.produce(partitioner, iter(records), partitioner=partitioner)
    assert len({(each.key, each.partition) for each in cluster.records(partitioner)}) == len(keys)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::ResourceWarning")
@mock.patch("raftlog.clients.connection.brokers.BUSY_S_MAX", 0.01)
def test_ctrl_c_anywhere_leaves_the_admin_usable(
    cluster: Cluster, admin: Admin, topic: str
) -> None:
    def interrupt(frame: Any, event: str, function: Any) -> None:
        """Python handles signals when a function begins, and after a call of a C function."""
        # Here, 3.14 leaves any lock locked, also its own library's. 3.15 handles no signal.
        if event == "c_return" and function.__name__ == "__enter__":
            return
        is_ours = "raftlog.base.protocol" not in frame.f_globals.get("__name__", "")
        if event in ("call", "c_return") and is_ours and next(steps) == target:
            raise KeyboardInterrupt

    admin.produce(topic, ["-1"])
    errors = []  # Like an interactive session, keep the frames alive.
    for target in itertools.count():
        steps = itertools.count()
        TopicChanges.note()  # The call must ask for metadata.
        try:
            sys.setprofile(interrupt)
            admin.produce(topic, [Record(str(2 * target), key="a")])
            sys.setprofile(None)
        except KeyboardInterrupt as error:
            errors.append(error)
        admin.produce(topic, [str(2 * target + 1)], delivery_timeout_s=WAIT_S)
        if next(steps) <= target:
            break
    stored = numbers_in(cluster.records(topic))
    assert stored == sorted(set(stored))
    assert len(errors) > 100
    errors.clear()
    gc.collect()  # Their warnings belong to this test.
    assert len(admin.list_producers((topic, 0))) == 1


@pytest.mark.long
def test_an_admin_may_be_older_than_gevents_patch(
    cluster: Cluster, topic: str, tmp_path: Path
) -> None:
    pytest.importorskip("gevent", reason="needs gevent")
    schema = tmp_path / "value.avsc"
    schema.write_text('"int"')
    command = [sys.executable, "-c", PRELOADED, cluster.bootstrap_servers, topic, str(schema)]
    subprocess.run(command, check=True, timeout=WAIT_S)
    assert len(cluster.records(topic)) == 40
