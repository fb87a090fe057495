"""A fetch that repeats the last one takes a shortcut, and its range is found in advance.

The consumer gets what the general path gives.
"""

from __future__ import annotations

import asyncio
import inspect
import random
import types
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from replica_harness import T0, TOPIC_ID, Broker, batch, fetch_one, one_broker, target
from test_transactional_appends import end, write
from test_zero_copy_reads import (
    LARGE,
    ZERO_COPY,
    content_of,
    filled,
    zero_copy_for_small_ranges,  # noqa: F401 (a fixture)
)

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.protocol.messages import decode_response, encode_request, parse_request_header
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataDelta
from raftlog.node.network.connection import RequestContext, ServerConnection
from raftlog.node.network.latencies import Latencies
from raftlog.node.server.apis.fetch import FetchHandlers
from raftlog.node.server.authorization.access import Access
from raftlog.node.storage.disk import files
from raftlog.node.storage.disk.files import OsFile
from raftlog.node.storage.reads import zero_copy

FETCH_BYTES = 30_000  # Five large batches fit.


class Consumer:
    """One connection to the handler of Fetch.

    With `has_session`, it also has partition 1, as Java's consumer would.
    """

    def __init__(
        self,
        broker: Broker,
        version: int = 12,
        *,
        has_session: bool = False,
        isolation: int = 0,
        **parts: Any,
    ) -> None:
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
        self.version = version
        self.isolation = isolation
        self.session_id = 0
        self.epoch = 0 if has_session else -1
        self.shortcuts = 0

    async def fetch(
        self,
        offset: int,
        *,
        leader_epoch: int = 0,
        skipped_epochs: int = 0,
        correlation_id: int = 1,
        rack: str = "",
    ) -> Any:
        asked = {"current_leader_epoch": leader_epoch, "partition_max_bytes": FETCH_BYTES}
        partitions = [{"partition": 0, "fetch_offset": offset, **asked}]
        if self.epoch == 0:
            partitions.append({"partition": 1, "fetch_offset": 0, **asked})
        topic = {"topic_id": TOPIC_ID} if self.version >= 13 else {"topic": "t"}
        limits = {
            "max_wait": 0,
            "min_bytes": 1,
            "max_bytes": 1 << 20,
            "isolation_level": self.isolation,
            "rack_id": rack,
        }
        session = {"session_id": self.session_id, "session_epoch": self.epoch + skipped_epochs}
        frame = encode_request(
            ApiKey.FETCH,
            self.version,
            correlation_id,
            "c",
            {**limits, **session, "topics": [{**topic, "partitions": partitions}]},
        )
        header = parse_request_header(frame)
        last = self.connection.last_fetched
        parts: Any = self.handlers.fetch(
            RequestContext(self.connection, *header[:4], "PLAINTEXT"),
            memoryview(frame)[header.body_offset :],
        )
        self.shortcuts += last is not None and self.connection.last_fetched is last
        self.content = b"".join(
            [
                await content_of(part)
                for part in (await parts if inspect.isawaitable(parts) else parts)
            ]
        )
        response = decode_response(ApiKey.FETCH, self.version, self.content)[1]
        if response.session_id:
            self.session_id = response.session_id
            self.epoch += 1
            self.content = self.content.replace(self.session_id.to_bytes(4, "big"), b"same", 1)
        return response


@pytest.mark.parametrize(
    ("version", "has_session", "isolation"),
    [
        pytest.param(11, False, 0, id="v11"),
        pytest.param(11, True, 0, id="v11-session"),
        pytest.param(12, True, 1, id="v12-session-read-committed"),
        pytest.param(13, False, 0, id="v13"),
        pytest.param(18, True, 0, id="v18-session"),
    ],
)
def test_the_responses_are_those_of_the_general_path(
    tmp_path: Path, version: int, has_session: bool, isolation: int
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,), (1,))
            rng = random.Random(version)
            offset = 0
            sequence = 0
            fast, general = (
                Consumer(broker, version, has_session=has_session, isolation=isolation)
                for _ in range(2)
            )
            for step in range(150):
                for _ in range(rng.choice((0, 6, 12))):
                    broker.manager.append(T0, batch(LARGE), acks=1, timeout_ms=60_000)
                if step % 20 == 3:
                    await write(broker, sequence)
                    sequence += 1
                elif step % 20 == 9:
                    await end(broker, committed=False)
                if step == 140:
                    broker.manager.append(
                        TopicPartition("t", 1), batch("news"), acks=1, timeout_ms=60_000
                    )
                asked = rng.choice([offset] * 12 + [-1, 10**9, offset // 2])
                options = {
                    "skipped_epochs": 5 * (step % 31 == 30),
                    "leader_epoch": int(step == 70),
                    "correlation_id": step,
                }
                partition = broker.manager.partitions_of("t")[0]
                sent = []
                general.connection.last_fetched = None
                for consumer in (fast, general):
                    before = partition.bytes_out
                    response = await consumer.fetch(asked, **options)
                    sent.append((consumer.content, partition.bytes_out - before))
                assert sent[0] == sent[1], step
                for found in (
                    found
                    for topic in response.responses
                    for found in topic.partitions
                    if found.partition_index == 0
                ):
                    offset = max(
                        [
                            offset,
                            *(
                                header.end_offset
                                for _, header in iterate_headers(found.records or b"")
                            ),
                        ]
                    )
            assert not general.shortcuts
            assert fast.shortcuts > 30

    asyncio.run(main())


async def caught_up(consumer: Consumer) -> Consumer:
    for offset in (1, 6):
        await consumer.fetch(offset)
    assert consumer.shortcuts == 1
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


def test_a_connection_keeps_no_large_request(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            consumer = await caught_up(Consumer(broker))
            for offset, rack, is_kept in ((11, "r" * 2000, False), (11, "r", True)):
                assert (await consumer.fetch(offset, rack=rack)).responses[0].partitions[0].records
                assert (consumer.connection.last_fetched is not None) == is_kept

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


@pytest.mark.parametrize(
    ("waited_s", "questions"), [(0.0, 0), (0.002, 1)], ids=["young-answer", "old-answer"]
)
def test_the_next_range_is_found_in_advance_and_only_a_young_answer_of_the_cache_counts(
    tmp_path: Path, waited_s: float, questions: int
) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            with mock.patch.object(files, "time", mock.Mock(monotonic=lambda: 1.0)) as time:
                await caught_up(Consumer(broker))
                await asyncio.sleep(0)
                time.monotonic = lambda: 1.0 + waited_s
                with (
                    mock.patch.object(OsFile, "read_at_cached") as read,
                    mock.patch.object(OsFile, "is_cached") as is_cached,
                ):
                    records = fetch_one(
                        broker, ZERO_COPY, target(11, size_bytes_max=FETCH_BYTES)
                    ).records
            assert (len(records), read.call_count, is_cached.call_count) == (
                5 * len(batch(LARGE)),
                0,
                questions,
            )

    asyncio.run(main())


def test_a_known_range_is_not_sent_beyond_the_end_or_after_a_truncation(tmp_path: Path) -> None:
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


def test_looking_ahead_does_not_open_a_closed_file(tmp_path: Path) -> None:
    async def main() -> None:
        async with filled(tmp_path) as broker:
            fetch_one(broker, ZERO_COPY, target(1, size_bytes_max=FETCH_BYTES))
            broker.log().segments.close()
            with mock.patch.object(OsFile, "read_at_cached") as read:
                zero_copy.look_ahead(broker.log(), 1, 20)
            assert not read.called

    asyncio.run(main())
