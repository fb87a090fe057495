"""Every produced batch is validated, and the producers of valid ones notice nothing."""

from __future__ import annotations

import asyncio
import functools
import gzip
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import zstandard
from replica_harness import Broker, settings_of
from test_gathered_produce import Wire, of, one

from raftlog.base import compiled
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import (
    EPOCH_END,
    Compression,
    decode_records,
    iterate_batches,
    parse_header,
)
from tests.odd_batches import (
    ACCEPTED,
    GOOD,
    GZIP,
    LZ4,
    REFUSED,
    SNAPPY,
    TIME_MS,
    TOO_LARGE,
    ZSTD,
    batch_of,
    lz4_frame,
    records,
    varint,
    xerial,
)
from tests.waiting import until

OK = ErrorCode.none
INVALID = ErrorCode.invalid_record
BAD = REFUSED["too few records"]
LARGE_BAD = REFUSED["a large batch with a byte too many"]
PARTITIONS = 4
CHECKED = [
    GOOD,
    batch_of(gzip.compress(records()), GZIP),
    ACCEPTED["snappy, three blocks"],
    ACCEPTED["lz4, empty last block"],
    ACCEPTED["zstd, two frames"],
]


def codec_of(batch: bytes) -> int:
    return parse_header(batch).compression


class World:
    def __init__(self, broker: Broker, directory: Path, is_fast_path: bool) -> None:
        self.broker = broker
        self.connect = functools.partial(Wire, broker, is_fast_path=is_fast_path)
        self._directory = directory

    def validate_only_required(self) -> None:
        settings = settings_of(self._directory, 1, {"log.validate.all.batches": "false"})
        self.broker.manager.reconfigure(settings)

    def stored(self) -> list[bytes]:
        log = self.broker.log()
        read = log.read(0, size_bytes_max=1 << 20, end_offset=log.log_end_offset)
        return [bytes(batch) for _, batch in iterate_batches(read)]


@pytest.fixture(params=[True, False], ids=["fast-path", "general-path"])
def run(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    async def main(test: Callable[[World], Awaitable[None]], settings: Any) -> None:
        async with one(tmp_path, *[(1,)] * PARTITIONS, settings=settings) as (_, broker):
            await test(World(broker, tmp_path, request.param))

    return lambda test, settings=None: asyncio.run(main(test, settings))


async def codes(wire: Wire, *batches: bytes) -> list[int]:
    """Pipeline a request for each batch, and return the error codes."""
    before = len(wire.answers())
    wire.send(*(wire.produce({0: batch}) for batch in batches))
    await until(lambda: len(wire.answers()) == before + len(batches))
    return [code for ((code, _),) in wire.answers()[before:]]


@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_malformed_batches_are_refused_and_logged_once(
    run: Any, policy: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def test(world: World) -> None:
        for name, batch in REFUSED.items():
            assert await codes(world.connect(), batch) == [INVALID], name
        assert world.broker.log().log_end_offset == 0

    run(test, {"log.cleanup.policy": policy})
    (line,) = (line for line in caplog.messages if "malformed" in line)
    assert "t-0 from client 'client' (User:ANONYMOUS at 127.0.0.1:4321): record 2" in line


def test_what_kafka_accepts_is_stored_unchanged_or_corrected(run: Any) -> None:
    async def test(world: World) -> None:
        wire = world.connect()  # Its later requests can take the fast path.
        for name, batch in ACCEPTED.items():
            assert await codes(wire, batch) == [OK], name
        changed = []
        for (name, sent), stored in zip(ACCEPTED.items(), world.stored(), strict=True):
            if stored[EPOCH_END:] != sent[EPOCH_END:]:
                changed.append(name)
                assert codec_of(stored) == codec_of(sent)
                assert [record.value for record in decode_records(stored)] == [b"v"] * 3
        assert changed == [
            "MaxTimestamp too early",
            "MaxTimestamp too late",
            "gzip, two members",
            "gzip, empty first member",
            "gzip, empty last member",
            "gzip with padding",
            "snappy, two streams",
            "snappy with padding",
            "lz4 with padding",
            "lz4 content checksum",
            "lz4 content size",
        ]

    run(test)


@pytest.mark.parametrize("delta_ms", [60_000, 5, -5])
def test_every_batch_gets_its_true_max_timestamp(run: Any, delta_ms: int) -> None:
    async def test(world: World) -> None:
        content = records([0], delta_ms=-9) + records([1], delta_ms=delta_ms)
        content += records([2], delta_ms=-7)
        many = content + records(range(3, 3000), delta_ms=-8)
        batches = [batch_of(content), batch_of(gzip.compress(content), GZIP)]
        assert set(await codes(world.connect(), *batches, batch_of(many, count=3000))) == {OK}
        found = [parse_header(batch).max_timestamp_ms for batch in world.stored()]
        assert found == [TIME_MS + delta_ms] * 3

    run(test)


def test_a_flaw_in_the_framing_hides_no_malformed_record(run: Any) -> None:
    async def test(world: World) -> None:
        bad = records((0, 1))
        batches = [
            batch_of(gzip.compress(bad) + bytes(30), GZIP),
            batch_of(xerial(bad) + bytes(3), SNAPPY),
            batch_of(lz4_frame(bad, content_checksum=True)[:-4] + b"1234", LZ4),
        ]
        assert await codes(world.connect(), *batches) == [INVALID] * 3
        assert await codes(world.connect(), batch_of(xerial(records()) + bytes(3), SNAPPY)) == [OK]

    run(test)


def test_other_errors_keep_their_codes(run: Any) -> None:
    async def test(world: World) -> None:
        future = batch_of(records(delta_ms=2**50))
        assert await codes(world.connect(), BAD[:-1] + b"!", LARGE_BAD, future) == [
            ErrorCode.corrupt_message,
            ErrorCode.message_too_large,
            ErrorCode.invalid_timestamp,
        ]

    run(test, {"message.max.bytes": "1000"})


def test_each_malformed_batch_is_refused_after_good_ones(run: Any) -> None:
    async def test(world: World) -> None:
        for name, bad in REFUSED.items():
            good = next(each for each in CHECKED if codec_of(each) == codec_of(bad))
            assert await codes(world.connect(), *[good] * 6, bad) == [OK] * 6 + [INVALID], name

    run(test)


def test_a_busy_broker_refuses_each_malformed_batch(run: Any) -> None:
    async def test(world: World) -> None:
        full = batch_of(records(range(900)), count=900)
        sent = [codes(world.connect(), *[full] * 6, BAD) for _ in range(20)]
        assert await asyncio.gather(*sent) == [[OK] * 6 + [INVALID]] * 20

    run(test)


def test_a_huge_batch_is_read_to_its_end_or_refused(run: Any) -> None:
    count = 150_000
    content = records([0], headers=varint(count) + b"\0\0" * count) + b"!"
    huge_bad = batch_of(zstandard.compress(content), ZSTD, count=1)

    async def test(world: World) -> None:
        found = await codes(world.connect(), huge_bad, TOO_LARGE)
        assert found == [INVALID, ErrorCode.message_too_large]

    run(test)


def test_a_compacted_topic_is_validated_also_without_the_setting(run: Any) -> None:
    async def test(world: World) -> None:
        keyless = batch_of(records(key=varint(-1)))
        late = ACCEPTED["MaxTimestamp too early"]
        assert await codes(world.connect(), keyless, BAD, late) == [INVALID, INVALID, OK]
        (stored,) = world.stored()
        assert parse_header(stored).max_timestamp_ms == TIME_MS + 5

    run(test, {"log.cleanup.policy": "compact", "log.validate.all.batches": "false"})


@pytest.mark.parametrize("bad", [BAD, LARGE_BAD], ids=["small", "large"])
def test_only_the_bad_partition_of_a_request_is_refused(run: Any, bad: bytes) -> None:
    async def test(world: World) -> None:
        wire = world.connect()
        wire.send(wire.produce(dict(enumerate([GOOD] * (PARTITIONS - 1) + [bad]))))
        await until(wire.answers)
        assert wire.answers() == [[(OK, 0)] * (PARTITIONS - 1) + [(INVALID, -1)]]
        assert world.broker.log().log_end_offset == 3

    run(test)


def test_the_setting_applies_to_open_connections(run: Any) -> None:
    async def test(world: World) -> None:
        wire = world.connect()
        assert await codes(wire, GOOD, BAD, LARGE_BAD) == [OK, INVALID, INVALID]
        world.validate_only_required()
        assert await codes(wire, BAD, LARGE_BAD) == [OK, OK]
        assert await codes(wire, BAD[:-1] + b"!") == [ErrorCode.corrupt_message]

    run(test)


def test_pipelined_requests_keep_their_order(run: Any) -> None:
    async def test(world: World) -> None:
        values = [str(number) * (1 if number % 3 else 20_000) for number in range(30)]
        batches = [
            of(7, number, value, compression=(Compression.GZIP, Compression.ZSTD)[number % 2])
            for number, value in enumerate(values)
        ]
        assert set(await codes(world.connect(), *batches)) == {OK}
        assert world.broker.values() == values

    run(test)


def test_the_batches_of_many_connections_take_many_turns(run: Any) -> None:
    async def test(world: World) -> None:
        batch = batch_of(records(range(1500)), count=1500)
        for _ in range(40):
            wire = world.connect()
            wire.send(wire.produce({0: batch}))
        appended = 0
        while appended < 40:
            await asyncio.sleep(0)
            before = appended
            appended = world.broker.log().log_end_offset // 1500
            # Compiled code checks more in a turn.
            assert appended - before <= 6 or compiled.is_used()

    run(test)
