"""Equal fetches may share a read, but a change between them counts at once."""

from __future__ import annotations

import asyncio
import inspect
import random
import types
from pathlib import Path
from typing import Any

import pytest
from replica_harness import T0, TOPIC_ID, Broker, batch
from test_zero_copy_reads import (
    LARGE,
    content_of,
    filled,
    zero_copy_for_small_ranges,  # noqa: F401 (a fixture)
)

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.messages import decode_response, encode_request
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataDelta
from raftlog.node.network.connection import RequestContext, ServerConnection
from raftlog.node.network.latencies import Latencies
from raftlog.node.server.apis.fetch import FetchHandlers
from raftlog.node.server.authorization.access import Access
from raftlog.node.storage.reads import zero_copy

FETCH_BYTES = 30_000  # Five large batches fit.


class Consumer:
    """One connection to the handler of Fetch."""

    def __init__(self, broker: Broker, **parts: Any) -> None:
        self.handlers = FetchHandlers(
            broker.settings, replicas=broker.manager, metadata=broker.metadata, **parts
        )
        self.connection = ServerConnection(
            lambda *_: None,
            listener_name="PLAINTEXT",
            size_bytes_max=1 << 20,
            latencies=Latencies(),
        )
        self.connection.peer = "127.0.0.1:9"
        self.connection.sends_files = True

    async def fetch(self, offset: int) -> Any:
        asked = {"current_leader_epoch": 0, "partition_max_bytes": FETCH_BYTES}
        topic = {"topic": "t", "partitions": [{"partition": 0, "fetch_offset": offset, **asked}]}
        fields = {"max_wait": 0, "min_bytes": 1, "max_bytes": 1 << 20, "topics": [topic]}
        frame = encode_request(ApiKey.FETCH, 12, 1, "c", fields)
        header = parse_request_header(frame)
        parts: Any = self.handlers.fetch(
            RequestContext(self.connection, *header[:4], "PLAINTEXT"),
            memoryview(frame)[header.body_offset :],
        )
        parts = await parts if inspect.isawaitable(parts) else parts
        content = b"".join([await content_of(part) for part in parts])
        return decode_response(ApiKey.FETCH, 12, content)[1]


async def caught_up(consumer: Consumer) -> Consumer:
    for offset in (1, 6):
        await consumer.fetch(offset)
    return consumer


def test_a_new_leader_epoch_fences_the_consumer(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            consumer = await caught_up(Consumer(broker))
            broker.controller.change(0, leader=1)
            assert (await consumer.fetch(11)).responses[0].partitions[
                0
            ].error_code == ErrorCode.fenced_leader_epoch

    asyncio.run(main())


def test_a_removed_acl_counts_at_once(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            controller = broker.controller
            access = Access(broker.settings)
            names = {"resource_name": "t", "principal": "User:ANONYMOUS", "host": "*"}
            controller.commit(
                r.AccessControlEntryRecord(
                    id=TOPIC_ID,
                    resource_type=2,
                    pattern_type=3,
                    operation=3,
                    permission_type=3,
                    **names,
                )
            )
            access.follow(controller.image, MetadataDelta())
            consumer = await caught_up(Consumer(broker, access=access))
            controller.commit(r.RemoveAccessControlEntryRecord(id=TOPIC_ID))
            access.follow(controller.image, MetadataDelta(changed_acls=[TOPIC_ID]))
            assert (await consumer.fetch(11)).responses[0].partitions[
                0
            ].error_code == ErrorCode.topic_authorization_failed

    asyncio.run(main())


def test_a_new_quota_counts_at_once_and_so_does_its_end(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            quotas = types.SimpleNamespace(is_active=False, fetch_bytes_max=lambda _: 21_000)
            consumer = await caught_up(Consumer(broker, quotas=quotas))
            for quotas.is_active, count in ((True, 4), (False, 5)):
                assert len(
                    (await consumer.fetch(11)).responses[0].partitions[0].records
                ) == count * len(batch(LARGE))

    asyncio.run(main())


def test_a_range_is_not_sent_beyond_the_end_or_after_a_truncation(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            log = broker.log()
            for end_offset, count in ((20, 5), (5, 4)):
                file_range: Any = zero_copy.read_range(
                    log, 1, size_bytes_max=FETCH_BYTES, end_offset=end_offset, high_watermark=20
                )
                assert len(file_range) == count * len(batch(LARGE))
            del file_range
            log.zero_copy_end_offset = 0  # Nothing was sent.
            log.truncate_to(2)
            for _ in range(20):
                broker.manager.append(T0, batch(LARGE + "longer"), acks=1, timeout_ms=60_000)
            file_range = zero_copy.read_range(
                log, 1, size_bytes_max=FETCH_BYTES, end_offset=20, high_watermark=20
            )
            assert len(file_range) == len(batch(LARGE)) + 4 * len(batch(LARGE + "longer"))

    asyncio.run(main())


@pytest.mark.parametrize("seed", range(3))
def test_a_shared_read_is_what_the_file_gives_and_is_read_once(tmp_path, seed):
    async def main():
        async with filled(tmp_path) as broker:
            rng = random.Random(seed)
            log = broker.log()
            for step in range(300):
                if rng.random() < 0.05:
                    log.truncate_to(log.log_end_offset - 1)
                for _ in range(rng.choice((0, 0, 1, 2))):
                    records = batch(f"{step}" * rng.choice((1, 100, 2000)))
                    log.append_as_leader(records, leader_epoch=0, now_ms=0, is_fetched_next=True)
                start, end = (log.log_end_offset - rng.randrange(3) for _ in range(2))
                size_bytes_max = rng.choice((100, 500, 1 << 20, 1 << 20))
                stored = (
                    log.segments.read(start, size_bytes_max, end, False) if start < end else b""
                )
                first, second = (
                    log.read(start, size_bytes_max=size_bytes_max, end_offset=end) for _ in range(2)
                )
                assert first == second == stored
                if log.keeps_batches and 0 < len(stored) < 8000 < size_bytes_max:
                    assert first is second

    asyncio.run(main())


def test_a_read_that_its_limit_has_cut_short_is_not_shared_with_a_larger_limit(tmp_path):
    async def main():
        async with filled(tmp_path) as broker:
            log = broker.log()
            start = log.log_end_offset
            small, large = batch("a"), batch("b" * 100_000)
            for records in (small, large):
                log.append_as_leader(records, leader_epoch=0, now_ms=0, is_fetched_next=True)
            sizes = [
                len(log.read(start, size_bytes_max=size_bytes_max, end_offset=start + 2))
                for size_bytes_max in (50_000, 1 << 20)
            ]
            assert sizes == [len(small), len(small) + len(large)]

    asyncio.run(main())
