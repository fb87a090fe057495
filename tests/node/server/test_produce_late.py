"""Batches that must be decoded before they are appended.

A thread decodes them, while the connection's next requests wait.
"""

from __future__ import annotations

import asyncio
import threading
import types
from collections import Counter
from collections.abc import Awaitable
from typing import Any

import pytest

from raftlog.base.errors import InvalidTimestamp, NotEnoughReplicas
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol import headers, messages
from raftlog.base.protocol.batches import Record, encode_batch, parse_header
from raftlog.base.protocol.codec_calls import DECOMPRESSED_INLINE_BYTES_MAX
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.messages import ApiKey
from raftlog.base.protocol.record_scan import RecordScan
from raftlog.node.broker.replication.validation_scheduler import ValidationScheduler
from raftlog.node.core.log.intake import UnvalidatedBatch
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.apis.produce import ProduceHandler
from raftlog.node.storage.log.appending import Appended

VALUE = bytes(2 * DECOMPRESSED_INLINE_BYTES_MAX)
BATCH = encode_batch([Record(0, 1000, None, VALUE, ())], compression=Compression.GZIP)
CONVERTED = encode_batch([Record(0, 1000, None, VALUE, ())])


class Intake:
    """The rules of a topic without compression, which refuse each batch with `error`."""

    codec = Compression.NONE
    level = None
    content_bytes_max = message_bytes_max = 1 << 20

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.threads: list[threading.Thread] = []

    def scan(self, header: Any, content: bytes, start: int, now_ms: int) -> RecordScan:
        self.threads.append(threading.current_thread())
        return RecordScan(
            header, content, start=start, needs_keys=False, oldest_ms=0, newest_ms=1000
        )

    def check_records(self, scan: RecordScan, now_ms: int) -> None:
        if self.error is not None:
            raise self.error


class Replicas:
    """Leads the topic "t" with two partitions. Batches for partition 0 must be decoded."""

    def __init__(self) -> None:
        self.intake = Intake()
        self.validation_scheduler = ValidationScheduler(validates_all=True)
        self.refused_writes: Counter[int] = Counter()
        self.appended: list[tuple[int, bytes]] = []
        self.error: Exception | None = None
        self.acks: asyncio.Future[Appended] | None = None

    def topic_name(self, topic_id: object) -> str:
        return "t"

    def required_acks(self, acks: int) -> int:
        return acks

    def admit(self, partition: TopicPartition, records: Any) -> Any:
        if partition.partition == 0:
            return UnvalidatedBatch(self.intake, bytes(records), parse_header(records), 5, True)  # type: ignore[arg-type]
        return records

    def append(
        self,
        partition: TopicPartition,
        records: Any,
        *,
        acks: int,
        timeout_ms: int,
        on_due: Any,
        verification: None = None,
    ) -> Any:
        if self.error is not None:
            raise self.error
        self.appended.append((partition.partition, bytes(records)))
        if acks == -1:
            self.acks = asyncio.get_running_loop().create_future()
            return self.acks
        return Appended(7, 7, -1, len(records), 0)


class Connection:
    peer = "127.0.0.1:9"
    frames_taken = 0
    notices = 0

    def take_frames(self) -> None:
        self.frames_taken += 1


class World:
    def __init__(self) -> None:
        self.replicas: Any = Replicas()
        self.connection: Any = Connection()
        metadata: Any = types.SimpleNamespace(image=types.SimpleNamespace(brokers={}))
        verifier: Any = None
        self.handler = ProduceHandler(self.replicas, metadata, verifier)

    def begin(self, *partitions: int, acks: int) -> Awaitable[Any]:
        data = [{"index": index, "records": BATCH} for index in partitions]
        frame = bytearray(
            messages.encode_request(
                ApiKey.PRODUCE,
                12,
                5,
                "me",
                {"acks": acks, "timeout": 9, "topic_data": [{"name": "t", "partition_data": data}]},
            )
        )
        header = headers.parse_request_header(frame)
        self.context = RequestContext(self.connection, *header[:4], "PLAINTEXT")
        answer = self.handler.produce(self.context, memoryview(frame)[header.body_offset :])
        frame[:] = bytes(len(frame))  # The receive buffer is reused.
        assert isinstance(answer, Awaitable)
        assert self.context.holds_connection
        return answer


def items_of(response: Any) -> list[Any]:
    return list(
        messages.decode_response(ApiKey.PRODUCE, 12, b"".join(response))[1]
        .responses[0]
        .partition_responses
    )


def test_a_large_batch_is_scanned_on_the_loop_before_it_is_appended() -> None:
    async def main() -> None:
        world = World()
        items = items_of(await world.begin(0, 1, acks=1))
        assert [(item.index, item.error_code, item.base_offset) for item in items] == [
            (0, 0, 7),
            (1, 0, 7),
        ]
        assert world.replicas.appended == [(1, BATCH), (0, CONVERTED)]
        assert world.replicas.intake.threads == [threading.current_thread()]
        assert not world.context.holds_connection
        assert world.connection.frames_taken == 1

    asyncio.run(main())


def test_the_next_request_does_not_wait_for_its_acks() -> None:
    async def main() -> None:
        world = World()
        answer = asyncio.ensure_future(world.begin(0, acks=-1))
        async with asyncio.timeout(60):
            while world.replicas.acks is None:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        await asyncio.sleep(0)
        assert not answer.done()
        assert not world.context.holds_connection
        world.replicas.acks.set_result(Appended(9, 9, -1, 1, 0))
        assert items_of(await answer)[0].base_offset == 9

    asyncio.run(main())


def test_errors_of_single_records_are_returned() -> None:
    async def main() -> None:
        world = World()
        world.replicas.intake.error = InvalidTimestamp(
            "too old", record_errors=[(0, "very old"), (3, "old")]
        )
        item = items_of(await world.begin(0, acks=1))[0]
        assert item.error_code.name == "invalid_timestamp"
        assert item.error_message == "too old"
        assert [
            (error.batch_index, error.batch_index_error_message) for error in item.record_errors
        ] == [(0, "very old"), (3, "old")]
        world.replicas.intake.error = None
        world.replicas.error = NotEnoughReplicas("one")
        assert items_of(await world.begin(0, acks=1))[0].error_code.name == "not_enough_replicas"
        assert world.replicas.appended == []

    asyncio.run(main())


def test_without_acks_an_error_closes_the_connection() -> None:
    async def main() -> None:
        world = World()
        assert await world.begin(0, acks=0) is None
        world.replicas.intake.error = InvalidTimestamp("too old")
        with pytest.raises(MalformedFrame, match="invalid_timestamp"):
            await world.begin(0, acks=0)

    asyncio.run(main())
