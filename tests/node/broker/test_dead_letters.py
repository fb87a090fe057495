"""Records that a share group gives up are written to the dead letter topic."""

from __future__ import annotations

import pathlib
import uuid
from typing import Any
from unittest import mock

import pytest
from replica_harness import T0
from share_harness import PLACE, REJECT, World, with_world

from raftlog.base.errors import ErrorCode, NotEnoughReplicas
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    Record,
    build_batch,
    decode_records,
    encode_batch,
    parse_header,
)
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.health_report import QueueReport
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.sharing.config import ShareConfig
from raftlog.node.broker.sharing.dead_letters import DeadLetterWriter
from raftlog.node.broker.sharing.share_fetch import ShareFetch
from raftlog.node.core.sharing.records_in_flight import Rules
from raftlog.node.storage.segments import unpacking
from tests.waiting import until

DLQ_ID = uuid.UUID(int=12345)
RULES = Rules(lock_ms=30_000, deliveries_max=2, locks_max=2000, has_dead_letters=True)


class Creator:
    """An active controller that creates the topic it is asked for."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.configs: dict[str, str] = {}

    async def request(self, api_key: int, fields: Any, *, timeout_ms: int) -> Fields:
        assert api_key == ApiKey.CREATE_TOPICS
        (topic,) = fields["topics"]
        self.configs = {config["name"]: config["value"] for config in topic["configs"]}
        create(self._world, topic["name"])
        return Fields(topics=(Fields(error_code=ErrorCode.none),))


def create(world: World, name: str) -> None:
    world.controller.create_topic(name, (1,), topic_id=DLQ_ID)
    world.controller.configure(name, "errors.deadletterqueue.group.enable", "true")


def letters(world: World) -> list[Record]:
    log = world.broker.logs.get(("dlq.t", 0))  # type: ignore[arg-type]
    found = (
        b"" if log is None else log.read(0, size_bytes_max=1 << 20, end_offset=log.log_end_offset)
    )
    return decode_records(found) if found else []


def begin_writing(world: World, *, copies: bool, auto_create: bool = False) -> Creator:
    creator = Creator(world)
    settings = world.broker.settings
    object.__setattr__(settings, "errors_deadletterqueue_auto_create_topics_enable", auto_create)
    world.writer = DeadLetterWriter(
        world.broker.environment,
        settings,
        replicas=world.broker.manager,
        metadata=world.broker.metadata,
        controller=creator,
    )
    world.config = ShareConfig(
        rules=RULES, offset_reset="earliest", dead_letter_topic="dlq.t", copies_dead_letters=copies
    )
    return creator


async def reject(world: World, *, copies: bool = False, auto_create: bool = False) -> Creator:
    """Let a member reject the second of three records, and let the lock of the others end twice."""
    creator = begin_writing(world, copies=copies, auto_create=auto_create)
    world.produce("a", "b", "c")
    member = world.member("m")
    await member.fetch()
    assert await member.acknowledge(1, 2, REJECT) is None
    return creator


def test_dead_letters_say_where_they_come_from_and_why(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        create(world, "dlq.t")
        await reject(world)
        await until(lambda: len(letters(world)) == 1)
        (letter,) = letters(world)
        assert (letter.key, letter.value) == (None, None)
        assert dict(letter.headers) == {
            "__dlq.errors.topic": b"t",
            "__dlq.errors.partition": b"0",
            "__dlq.errors.offset": b"1",
            "__dlq.errors.group": b"g",
            "__dlq.errors.delivery.count": b"1",
            "__dlq.errors.message": b"Offset rejected by client.",
        }
        world.clock.skip(30_000)
        assert await world.member("n").fetch() == ["a", "b", "c"]
        world.clock.skip(30_000)
        await until(lambda: len(letters(world)) == 3)
        assert {dict(letter.headers)["__dlq.errors.message"] for letter in letters(world)[1:]} == {
            b"Offset delivery count exceeded the threshold."
        }
        await until(lambda: world.states.state.start_offset == 3)

    with_world(tmp_path, test)


def test_dead_letters_can_have_the_original_records_in_a_topic_that_is_created(
    tmp_path: pathlib.Path,
) -> None:
    async def test(world: World) -> None:
        creator = await reject(world, copies=True, auto_create=True)
        await until(lambda: len(letters(world)) == 1)
        assert letters(world)[0].value == b"b"
        assert creator.configs["errors.deadletterqueue.group.enable"] == "true"
        assert creator.configs["retention.ms"] == "-1"

    with_world(tmp_path, test)


def test_without_a_topic_the_records_are_finished_all_the_same(tmp_path: pathlib.Path) -> None:
    async def test(world: World) -> None:
        await reject(world)
        assert world.writer is not None
        await until(lambda: world.writer is not None and world.writer.failed_count == 1)
        (partition,) = world.groups.partitions()
        await partition.settled()
        assert world.states.writes[-1][2] == [(1, 1, 4, 1)]
        (report,) = world.groups.reports()
        assert (report.given_up, report.lost) == (1, 1)
        assert "does not exist" in report.letter_error

    with_world(tmp_path, test)


def test_letters_wait_for_as_long_as_their_topic_is_unavailable(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.node.broker.sharing.dead_letters.PAUSE_MS", 1)

    async def test(world: World) -> None:
        create(world, "dlq.t")
        outage = NotEnoughReplicas("too few replicas")
        with mock.patch.object(DeadLetterWriter, "_append", side_effect=outage) as append:
            await reject(world)
            await until(lambda: append.call_count > 20)
            assert world.groups.reports() == (QueueReport("g", stuck_error=str(outage)),)
        await until(lambda: world.groups.reports() == (QueueReport("g", given_up=1),))
        assert len(letters(world)) == 1

    with_world(tmp_path, test)


def test_a_batch_is_unpacked_once_for_all_its_letters(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[int] = []
    content_of = unpacking.content_of

    def counted(header: Any, *more: Any, **limits: Any) -> bytes:
        opened.append(header.base_offset)
        return content_of(header, *more, **limits)

    monkeypatch.setattr(unpacking, "content_of", counted)

    async def test(world: World) -> None:
        create(world, "dlq.t")
        begin_writing(world, copies=True)
        records = [
            Record(0, 1, b"key %d" % number if number % 2 else None, b"%020d" % number)
            for number in range(1500)
        ]
        world.broker.manager.append(T0, encode_batch(records), acks=1, timeout_ms=0)
        member = world.member("m")
        await member.fetch()
        for offset in range(0, 300, 3):
            await member.acknowledge(offset, offset + 1, REJECT)
        await member.acknowledge(300, 1500, REJECT)
        await until(lambda: world.writer is not None and world.writer.written_count == 1300)
        assert [letter[2:4] for letter in letters(world)] == [
            record[2:4] for record in [*records[:300:3], *records[300:]]
        ]
        assert opened == [0]

    with_world(tmp_path, test)


@pytest.mark.parametrize("is_huge", [True, False], ids=["too large", "damaged"])
def test_a_batch_that_cant_be_opened_gets_letters_without_its_records(
    tmp_path: pathlib.Path, is_huge: bool
) -> None:
    odd = encode_batch(
        [Record(0, 1, b"key", bytes(40_000_000 if is_huge else 100))], compression=Compression.ZSTD
    )
    if not is_huge:
        odd = build_batch(parse_header(odd), odd[HEADER_BYTES + 3 :], compression=Compression.ZSTD)

    async def test(world: World) -> None:
        create(world, "dlq.t")
        begin_writing(world, copies=True)
        world.broker.manager.append(T0, odd, acks=1, timeout_ms=0)
        member = world.member("m")
        await world.groups.fetch(
            member.session,
            [PLACE],
            ShareFetch(
                member="m",
                wait_ms_max=60_000,
                size_bytes_min=1,
                size_bytes_max=1 << 20,
                count_max=2,
            ),
        )
        world.produce("good")
        assert await member.fetch() == ["good"]
        assert await member.acknowledge(0, 2, REJECT) is None
        await until(lambda: len(letters(world)) == 2)
        assert [
            (letter.value, dict(letter.headers)["__dlq.errors.offset"]) for letter in letters(world)
        ] == [(None, b"0"), (b"good", b"1")]

    with_world(tmp_path, test)
