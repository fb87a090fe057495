"""Large fetches are sent with zero-copy.

No truncation changes a response that is on its way to a consumer.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import random
import socket
import struct
import weakref
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace
from replica_harness import (
    CONSUMER,
    PATIENT,
    T0,
    Broker,
    Controller,
    batch,
    brokers,
    content_of,
    fetch_one,
    follower,
    one_broker,
    target,
)
from test_sessions import Fetcher
from test_transactional_appends import write

from raftlog.base.environment import FileRange, Space
from raftlog.base.errors import FilesHeld
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import decode_response, encode_request
from raftlog.base.system import page_cache
from raftlog.node.broker.replication.leader import cached_reads, cold_reads
from raftlog.node.broker.replication.partitions.read_types import Isolation
from raftlog.node.core.metadata import records as r
from raftlog.node.server.answers import awaited
from raftlog.node.storage.directories import set_aside_logs
from raftlog.node.storage.disk import file_ranges, files
from raftlog.node.storage.disk.files import OsFile, OsFiles
from raftlog.node.storage.reads import zero_copy
from tests.compiling import needs_source
from tests.waiting import until

ZERO_COPY = replace(CONSUMER, takes_ranges=True)
LARGE = "x" * 5000


@pytest.fixture(autouse=True)
def zero_copy_for_small_ranges(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "probe").write_bytes(bytes(100))
    with contextlib.closing(OsFiles().open(str(tmp_path / "probe"))) as file:
        if not file.supports_zero_copy():
            pytest.skip("this system or file system does not support zero-copy")
    monkeypatch.setattr(zero_copy, "ZERO_COPY_BYTES_MIN", 17_000)


def segment_of(broker: Broker) -> Path:
    return Path(broker.log().segments.active.path())


@pytest.mark.parametrize(
    "sizes", [(1, 100, 100, 9000), (100, 3000, 5000)], ids=["mostly-small", "mostly-large"]
)
def test_a_zero_copy_range_has_the_batches_of_a_normal_read(
    tmp_path: Path, sizes: tuple[int, ...]
) -> None:
    async def main() -> None:
        rng = random.Random(1)
        range_count = 0
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            for _ in range(700):
                broker.manager.append(
                    T0,
                    batch(*["x" * rng.choice(sizes)] * rng.randint(1, 3)),
                    acks=1,
                    timeout_ms=60_000,
                )
            assert len(broker.log().segments) > 2
            for _ in range(200):
                wanted = target(
                    rng.randint(0, broker.log().log_end_offset),
                    size_bytes_max=rng.choice((1, 20_000, 50_000, 1 << 20)),
                )
                found = [broker.manager.read(limits, [wanted]) for limits in (ZERO_COPY, CONSUMER)]
                (file_range,), (copied,) = [
                    one if isinstance(one, list) else await one for one in found
                ]
                assert file_range._replace(records=await content_of(file_range.records)) == copied
                range_count += isinstance(file_range.records, FileRange)
            assert range_count > 50

    asyncio.run(main())


def test_only_committed_records_are_sent_with_zero_copy(tmp_path: Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 2, epoch=1)
            controller.create_topic("t", (1, 2))
            for _ in range(10):
                broker.manager.append(T0, batch(LARGE), acks=1, timeout_ms=60_000)
            copying = replace(follower(2), takes_ranges=True)
            size_bytes = len(batch(LARGE))
            fetch_one(broker, copying, target(6))
            cases = [
                (ZERO_COPY, 10, 6, True),
                (copying, 10, 10, False),
                (copying, 7, 7, False),
                (copying, 6, 6, True),
            ]
            for limits, count_max, count, is_range in cases:
                records = fetch_one(
                    broker, limits, target(0, size_bytes_max=count_max * size_bytes)
                ).records
                assert (len(records), isinstance(records, FileRange)) == (
                    count * size_bytes,
                    is_range,
                )
            broker.log().truncate_to(6)
            with pytest.raises(FilesHeld):
                broker.log().truncate_to(5)

    asyncio.run(main())


def test_cold_records_are_loaded_in_a_thread_and_then_sent_with_zero_copy(tmp_path: Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            for _ in range(150):
                broker.manager.append(T0, batch(LARGE), acks=1, timeout_ms=60_000)
            content = segment_of(broker).read_bytes()
            file = broker.log().segments.active.file
            if await file.is_in_flight(0):
                pytest.skip("the page cache has kept the file")
            assert not file.is_cached(0, len(content))
            found = broker.manager.read(ZERO_COPY, [target(0)])
            (fetched,) = found if isinstance(found, list) else await found
            assert isinstance(fetched.records, FileRange)
            assert await content_of(fetched.records) == content

    asyncio.run(main())


@contextlib.asynccontextmanager
async def filled(path: Path) -> AsyncIterator[Broker]:
    async with one_broker(path) as (controller, broker):
        controller.create_topic("t", (1,))
        for _ in range(20):
            broker.manager.append(T0, batch(LARGE), acks=1, timeout_ms=60_000)
        yield broker


@needs_source
@pytest.mark.parametrize("turn_bytes", [1 << 22, 20_000], ids=["at-once", "in-parts"])
def test_read_committed_gets_a_range_only_if_its_batches_are_intact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, turn_bytes: int
) -> None:
    for module in (cached_reads, cold_reads):
        monkeypatch.setattr(module, "TURN_BYTES_MAX", turn_bytes)
        monkeypatch.setattr(module, "CHECKED_PART_BYTES", 20_000)
    limits = replace(ZERO_COPY, isolation=Isolation.READ_COMMITTED)

    async def main() -> None:
        async with filled(tmp_path) as broker:
            (fetched,) = await awaited(broker.manager.read(limits, [target(0)]))
            assert isinstance(fetched.records, FileRange)
            assert await content_of(fetched.records) == segment_of(broker).read_bytes()

            with segment_of(broker).open("r+b") as file:
                file.seek(-100, os.SEEK_END)
                file.write(b"y")
            (fetched,) = await awaited(broker.manager.read(limits, [target(0)]))
            assert fetched.error_code
            assert not len(fetched.records)

    asyncio.run(main())


def test_large_batches_are_found_by_two_headers(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            with mock.patch.object(
                OsFile, "read_at_cached", autospec=True, side_effect=OsFile.read_at_cached
            ) as read:
                records = fetch_one(broker, ZERO_COPY, target(3, size_bytes_max=30_000)).records
            assert isinstance(records, FileRange)
            assert len(records) == 5 * len(batch(LARGE))
            assert [call.args[2] for call in read.call_args_list] == [64, 61]

    asyncio.run(main())


@pytest.mark.parametrize("has_session", [False, True], ids="has_session={}".format)
def test_a_waiting_fetch_keeps_no_file(tmp_path: Path, has_session: bool) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            limits = replace(ZERO_COPY, size_bytes_min=1 << 30, wait_ms_max=600_000)
            consumer = Fetcher(broker)
            if has_session:
                await consumer.fetch(ZERO_COPY, (0, 20))
            before = set(file_ranges._pins)
            waiting = consumer.ask(limits, (0, 0))
            assert not waiting.done()
            assert set(file_ranges._pins) <= before
            broker.manager._fetch_service.purgatory.close()
            ((_, fetched),) = (await waiting).items
            assert isinstance(fetched.records, FileRange)
            assert await content_of(fetched.records) == segment_of(broker).read_bytes()

    asyncio.run(main())


def test_a_consumer_behind_an_open_transaction_waits_although_the_records_are_cold(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            await write(broker, 0)
            for _ in range(20):
                broker.manager.append(T0, batch(LARGE), acks=1, timeout_ms=60_000)
            with mock.patch.object(OsFile, "read_at_cached", return_value=None):
                broker.manager.read(
                    replace(PATIENT, takes_ranges=True, isolation=Isolation.READ_COMMITTED),
                    [target(0)],
                )
                assert len(broker.manager._fetch_service.purgatory) == 1

    asyncio.run(main())


@pytest.mark.parametrize("missing", ["RWF_NOWAIT", "mincore"])
def test_nothing_is_loaded_or_taken_back_without_zero_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, missing: str
) -> None:
    if missing == "mincore":
        monkeypatch.setattr(page_cache, "_calls", lambda: None)
    else:
        monkeypatch.setattr(
            files,
            "pread_cached",
            mock.Mock(side_effect=OSError(errno.EOPNOTSUPP, "Operation not supported")),
        )
    monkeypatch.setattr(page_cache, "load", load := mock.Mock())

    async def main() -> None:
        async with filled(tmp_path) as broker:
            found = broker.manager.read(ZERO_COPY, [target(0)])
            assert isinstance(found, list) == (missing == "mincore")
            (fetched,) = found if isinstance(found, list) else await found
            assert fetched.records == segment_of(broker).read_bytes()
            assert not load.called
            assert not await broker.log().segments.active.file.is_in_flight(0)

    asyncio.run(main())


@pytest.mark.parametrize("is_parked", [False, True], ids="is_parked={}".format)
def test_a_session_does_not_keep_its_last_response(tmp_path: Path, is_parked: bool) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            consumer = Fetcher(broker)
            await consumer.fetch(ZERO_COPY, (0, 20))
            limits = replace(ZERO_COPY, wait_ms_max=1, size_bytes_min=1 << 20 if is_parked else 1)
            file_range = weakref.ref((await consumer.fetch(limits, (0, 0)))[0].records)
            await until(lambda: file_range() is None)

    asyncio.run(main())


def test_the_descriptor_may_be_released_while_records_are_taken_back(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            log = broker.log()
            loop = asyncio.get_running_loop()
            run = files._Syncs.run

            def release_and_sync(syncs: Any, fd: int) -> None:
                loop.call_soon_threadsafe(log.segments.active.close)
                run(syncs, fd)

            with mock.patch.object(files._Syncs, "run", release_and_sync):
                await zero_copy.take_back(broker.environment.files, log, 1)

    asyncio.run(main())


def test_one_segment_is_taken_back_at_a_time_and_zero_copy_pauses_meanwhile(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            partition = broker.manager.partitions_of("t")[0]
            entered = []
            may_end = asyncio.Event()

            async def take_back(*_: Any) -> None:
                entered.append(True)
                await may_end.wait()

            with mock.patch.object(zero_copy, "take_back", take_back):
                both = asyncio.gather(
                    *(
                        broker.manager.aside.take_back(partition, 1, is_wanted=lambda: True)
                        for _ in range(2)
                    )
                )
                await until(lambda: entered)
                assert len(entered) == 1
                assert not isinstance(fetch_one(broker, ZERO_COPY, target(0)).records, FileRange)
                may_end.set()
                assert await both == [True, True]
            assert isinstance(fetch_one(broker, ZERO_COPY, target(0)).records, FileRange)

    asyncio.run(main())


def test_a_follower_resumes_zero_copy_after_it_has_given_up_a_truncation(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            broker.controller.register(2, 2, epoch=1)
            broker.controller.change(0, replicas=(1, 2), isr=(1, 2), leader=2)
            assert not await broker.manager.aside.copy(
                broker.manager.partitions_of("t")[0],
                1,
                "of a test",
                is_wanted=lambda: False,
                is_cut=True,
            )
            assert isinstance(
                fetch_one(broker, replace(ZERO_COPY, rack=""), target(0)).records, FileRange
            )

    asyncio.run(main())


@contextlib.contextmanager
def unread_response(broker: Broker) -> Iterator[socket.socket]:
    """Send a consumer's fetch from offset 0, and yield its socket."""
    topics = [
        {
            "topic": "t",
            "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 20}],
        }
    ]
    frame = encode_request(
        ApiKey.FETCH,
        4,
        1,
        "c",
        {"replica_id": -1, "max_wait": 0, "min_bytes": 1, "max_bytes": 1 << 20, "topics": topics},
    )
    with socket.create_connection(("127.0.0.1", broker.listener.port)) as consumer:
        consumer.sendall(struct.pack(">i", len(frame)) + frame)
        yield consumer


def records_from(consumer: socket.socket) -> bytes:
    (size,) = struct.unpack(">i", consumer.recv(4, socket.MSG_WAITALL))
    return bytes(
        decode_response(ApiKey.FETCH, 4, consumer.recv(size, socket.MSG_WAITALL))[1]
        .responses[0]
        .partitions[0]
        .records
    )


@contextlib.asynccontextmanager
async def ahead_alone(path: Path) -> AsyncIterator[tuple[Controller, Broker]]:
    """Broker 1 leads, and has committed three records while broker 2 is down."""
    async with brokers(path, 2, {"replica.fetch.backoff.ms": "20"}) as (controller, (one, two)):
        controller.create_topic("t", (1, 2))
        await one.manager.append(T0, batch(LARGE), acks=-1, timeout_ms=60_000)
        await two.close()
        controller.fence(2)
        controller.change(0, isr=(1,))
        for _ in range(3):
            one.manager.append(T0, batch(LARGE), acks=1, timeout_ms=60_000)
        await until(lambda: fetch_one(one, CONSUMER, target(0)).high_watermark == 4)
        yield controller, one


@pytest.mark.parametrize("is_restarted", [False, True], ids="is_restarted={}".format)
def test_an_unclean_election_does_not_change_a_response_in_the_consumers_socket(
    tmp_path: Path, is_restarted: bool
) -> None:
    async def main() -> None:
        async with ahead_alone(tmp_path) as (controller, one):
            content = segment_of(one).read_bytes()
            with unread_response(one) as consumer:
                await until(lambda: one.log().zero_copy_end_offset == 4)
                if is_restarted:
                    await one.close()
                controller.change(0, leader=2, isr=(2,), leader_recovery_state=r.RECOVERING)
                controller.change(0, leader_recovery_state=r.RECOVERED)
                two = await Broker(tmp_path, 2, controller).join(epoch=12)
                two.manager.append(T0, batch("y" * 30_000), acks=1, timeout_ms=60_000)
                if is_restarted:
                    one = await Broker(tmp_path, 1, controller).join(epoch=21)
                await until(
                    lambda: (
                        1 in controller.image.partition(T0).isr and one.log().log_end_offset == 2
                    )
                )
                assert records_from(consumer) == content
            assert segment_of(one).read_bytes() == segment_of(two).read_bytes()
            assert not list(segment_of(one).parent.glob("*.log.tmp"))

    asyncio.run(main())


@pytest.mark.parametrize("is_kept", [True, False], ids="is_kept={}".format)
def test_a_replica_waits_for_room_before_it_copies_its_segment(
    tmp_path: Path, is_kept: bool
) -> None:
    """There is room for the records that are set aside, but not for the whole segment."""

    async def main() -> None:
        async with ahead_alone(tmp_path) as (controller, one):
            segment = segment_of(one)
            usable_bytes = set_aside_logs.SPARE_BYTES + segment_of(one).stat().st_size - 1
            content = segment.read_bytes()
            with unread_response(one) as consumer, contextlib.ExitStack() as stack:
                await until(lambda: one.log().zero_copy_end_offset == 4)
                if not is_kept:
                    stack.enter_context(
                        mock.patch.object(one.manager.aside, "reason_to_keep", return_value=None)
                    )
                    # Only the log knows what it has sent with zero-copy.
                    one.manager.partitions_of("t")[0].leading.high_watermark = 1
                with mock.patch.object(
                    one.environment.files, "space_later", return_value=Space(1 << 40, usable_bytes)
                ):
                    inode = segment.stat().st_ino
                    controller.change(0, leader=2, isr=(2,), leader_recovery_state=r.RECOVERING)
                    controller.change(0, leader_recovery_state=r.RECOVERED)
                    two = await Broker(tmp_path, 2, controller).join(epoch=12)
                    two.manager.append(T0, batch("y"), acks=1, timeout_ms=60_000)
                    await until(lambda: T0 in one.manager.aside.waiting)
                    assert (segment.stat().st_ino, segment.read_bytes(), one.disk_failures) == (
                        inode,
                        content,
                        [],
                    )
                await until(
                    lambda: (
                        1 in controller.image.partition(T0).isr and one.log().log_end_offset == 2
                    )
                )
                assert records_from(consumer) == content
                assert not one.manager.aside.waiting

    asyncio.run(main())


def test_a_deleted_topic_does_not_change_a_response_in_the_consumers_socket(tmp_path: Path) -> None:
    async def main() -> None:
        async with ahead_alone(tmp_path) as (controller, one):
            segment = segment_of(one)
            content = segment.read_bytes()
            with unread_response(one) as consumer:
                await until(lambda: one.log().zero_copy_end_offset == 4)
                controller.commit(r.RemoveTopicRecord(topic_id=one.log().topic_id))
                await until(lambda: not segment.exists())
                assert records_from(consumer) == content

    asyncio.run(main())
