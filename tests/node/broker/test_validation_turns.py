"""No batch holds up the event loop or another client, whatever its shape.

The work is counted where it is done, and not by the scheduler's own estimates.
"""

from __future__ import annotations

import asyncio
import gzip
import zlib
from collections import Counter
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.protocol import compression, produced_content, record_scan
from raftlog.base.protocol.batches import HEADER_BYTES, parse_header
from raftlog.base.protocol.codec_calls import CodecCall
from raftlog.base.protocol.compression import Compression, compress, decompress
from raftlog.node.broker.replication import validation_scheduler
from raftlog.node.broker.replication.shared_places import SharedPlaces
from raftlog.node.broker.replication.validation_scheduler import ValidationScheduler
from raftlog.node.core.log.intake import Intake
from raftlog.testing.simulation import virtual_time
from tests.odd_batches import TIME_MS, batch_of, records, sized, varint
from tests.seeds import seeds

GZIP, SNAPPY, LZ4, ZSTD = list(Compression)[1:]
INTAKE = Intake(TopicConfig.resolve(Settings(node_id=1), {}))
ONE = records([0])
ORDINARY = records([0], value=sized(b" ".join(b"%d" % n**2 for n in range(12_000))))
# The most that the event loop may do in one turn. Each takes about 10 ms.
TURN_LIMITS = {
    "items": 10_000,
    "key bytes": 2**20,
    "gzip input": 2**18,
    "other input": 2**22,
    "output": 2**23,
    "blocks": 4000,
}


def empty_deflate_blocks(size_bytes: int) -> bytes:
    member = gzip.compress(ONE)
    four_with_fixed_codes = bytes.fromhex("0208208000")
    return member[:10] + four_with_fixed_codes * (size_bytes // 5) + member[10:]


def lz4_blocks_of_one_byte(size_bytes: int) -> bytes:
    content = records([0], value=sized(bytes(size_bytes // 5)))
    blocks = b"".join(b"\1\0\0\x80%c" % byte for byte in content)
    return bytes.fromhex("04224d18604082") + blocks + bytes(4)


def repeated(codec: Compression, piece: bytes) -> tuple[Compression, Callable[[int], bytes]]:
    return codec, lambda size_bytes: compress(ONE, codec) + piece * (size_bytes // len(piece))


# Each returns about that many compressed bytes, with one record.
FRAMINGS = {
    "gzip blocks": (GZIP, empty_deflate_blocks),
    "gzip members": repeated(GZIP, gzip.compress(b"")),
    "snappy blocks": repeated(SNAPPY, b"\0\0\0\1\0"),
    "snappy streams": repeated(SNAPPY, compress(b"", SNAPPY)),
    "lz4 blocks": (LZ4, lz4_blocks_of_one_byte),
    "zstd frames": repeated(ZSTD, compress(b"", ZSTD)),
    "zstd skippable frames": repeated(ZSTD, b"\x50\x2a\x4d\x18\0\0\0\0"),
}
# Each returns about that many bytes of records, and their number.
CONTENTS: dict[str, Callable[[int], tuple[bytes, int]]] = {
    "headers": lambda size: (records([0], headers=varint(size // 2) + b"\0\1" * (size // 2)), 1),
    "records": lambda size: (records(range(size // 12)), size // 12),
    "a long key": lambda size: (
        records([0], headers=b"\2" + sized("€".encode() * (size // 3)) + b"\1"),
        1,
    ),
    "many long keys": lambda size: (
        records(range(size // 4000 + 1), headers=b"\2" + sized(b"k" * 4000) + b"\1"),
        size // 4000 + 1,
    ),
    "zeros": lambda size: (records([0], value=sized(bytes(size))), 1),
}
CHEAP_CONTENTS = ("a long key", "many long keys", "zeros")


def with_content(name: str, codec: Compression, size_bytes: int) -> bytes:
    content, count = CONTENTS[name](size_bytes)
    return batch_of(compress(content, codec), codec, count=count)


class Meter:
    """Counts the work on the event loop by turn. A simulated thread runs on the loop, too."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.largest: Counter[str] = Counter()
        self.total: Counter[str] = Counter()  # Also in threads.
        self._turn: Counter[str] = Counter()
        self.of_huge_calls: Counter[str] = Counter()  # They leave the other thread free.
        self._is_in_thread = False
        run, step = CodecCall.run, record_scan.RecordScan.step
        decode, bounded = record_scan.utf_8_decode, produced_content.decompress_bounded
        blocks, lz4_bytes = compression._snappy_blocks, produced_content._lz4_frame_bytes

        def run_in_thread(call: CodecCall[Any]) -> None:
            self._is_in_thread = True
            before = self.total.copy()
            run(call)
            if call.is_huge:
                self.of_huge_calls += self.total - before
            self._is_in_thread = False

        def counted_step(scan: Any) -> bool:
            index, headers, at = scan._index, scan._headers_left, scan._at
            has_more = step(scan)
            self.add("items", scan._index - index + max(headers - scan._headers_left, 0))
            if scan._index - index > 1 and b"kkkk" in scan.content[at : at + 100]:
                self.add("key bytes", scan._at - at)
            return has_more

        def counted_decode(key: bytes, *options: Any) -> Any:
            self.add("key bytes", len(key))
            return decode(key, *options)

        def counted_decompression(data: Any, codec: int, **options: Any) -> Any:
            self.add("gzip input" if codec == GZIP else "other input", len(data))
            size_bytes = options["size_bytes_max"]  # If it fails.
            try:
                size_bytes = len(content := bounded(data, codec, **options))
                return content
            finally:
                self.add("output", size_bytes)

        def counted_blocks(*arguments: Any) -> Any:
            for block in blocks(*arguments):
                self.add("blocks", 1)
                yield block

        def counted_lz4(payload: Any, *limit: int) -> int:
            size_bytes = lz4_bytes(payload, *limit)
            self.add("blocks", bytes(payload).count(b"\1\0\0\x80"))
            return size_bytes

        def counted_member(bits: int) -> Any:
            self.add("blocks", 1)
            return zlib.decompressobj(bits)

        patch.setattr(CodecCall, "run", run_in_thread)
        patch.setattr(record_scan.RecordScan, "step", counted_step)
        patch.setattr(record_scan, "utf_8_decode", counted_decode)
        patch.setattr(produced_content, "decompress_bounded", counted_decompression)
        patch.setattr(produced_content, "_lz4_frame_bytes", counted_lz4)
        patch.setattr(compression, "_snappy_blocks", counted_blocks)
        patch.setattr(
            compression, "zlib", SimpleNamespace(decompressobj=counted_member, error=zlib.error)
        )

    def add(self, kind: str, amount: int) -> None:
        self.total[kind] += amount
        if self._is_in_thread:
            return
        if not self._turn:
            asyncio.get_running_loop().call_soon(self._turn.clear)
        self._turn[kind] += amount
        self.largest |= self._turn


async def validate(scheduler: ValidationScheduler, batch: bytes, client: str) -> bytes:
    validation = scheduler.begin(INTAKE.admit(batch, TIME_MS, True))
    return validation.try_at_once() or await validation.finish(client)


def content_of(batch: bytes) -> bytes:
    return decompress(batch[HEADER_BYTES:], parse_header(batch).compression)


@pytest.mark.parametrize("seed", seeds(5, short=1, long=1))
@pytest.mark.parametrize("shape", [*FRAMINGS, *CONTENTS])
def test_no_turn_has_much_work(shape: str, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Many connections send small batches of one shape at once, and some send large ones."""
    rng = Random(f"{seed} {shape}")
    batches = []
    if shape in FRAMINGS:
        codec, payload_of = FRAMINGS[shape]
        for size_bytes, count in (60, 200), (1000, 60), (30_000, 8), (60_000, 3), (300_000, 1):
            payload = payload_of(rng.randint(size_bytes * 3 // 4, size_bytes))
            batches += [batch_of(payload, codec, count=1)] * count
    else:
        for codec in GZIP, SNAPPY, LZ4, ZSTD:
            largest = 12 * 2**20 if shape in CHEAP_CONTENTS else 60_000
            for size_bytes, count in (2000, 15), (30_000, 1), (largest, 1):
                size = rng.randint(size_bytes * 3 // 4, size_bytes)
                batches += [with_content(shape, codec, size)] * count
    rng.shuffle(batches)
    meter = Meter(monkeypatch)

    async def main() -> list[bytes]:
        scheduler = ValidationScheduler(validates_all=True)
        return await asyncio.gather(*(validate(scheduler, each, "one") for each in batches))

    stored = dict(zip(batches, virtual_time.run(main()), strict=True))
    monkeypatch.undo()
    assert meter.total
    assert not meter.largest - Counter(TURN_LIMITS), meter.largest
    assert all(new == old or content_of(new) == ONE for old, new in stored.items())


@pytest.mark.parametrize(
    ("costly", "other", "work"),
    [
        ("huge", "ordinary", "items"),
        ("huge", "huge but simple", "items"),
        ("many headers", "ordinary", "items"),
        ("many blocks", "ordinary", "blocks"),
    ],
)
def test_a_batch_waits_for_a_small_part_of_the_work_on_others(
    costly: str, other: str, work: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All have the same client id. The costly batches lose their places, and are still right."""
    monkeypatch.setattr(validation_scheduler, "PLACE_WORK_MIN", 2_000_000)
    monkeypatch.setattr(validation_scheduler, "PLACE_WORK_FACTOR", 0)
    headers = varint(8000) + b"\0\1" * 8000
    large = records([0], value=sized(bytes(2**17)), headers=headers)
    huge = records([0], value=sized(bytes(4 * 2**20)), headers=headers)
    batches = {
        "huge": lambda: batch_of(compress(huge, ZSTD), ZSTD, count=1),
        "many headers": lambda: batch_of(compress(large, ZSTD), ZSTD, count=1),
        "many blocks": lambda: batch_of(FRAMINGS["snappy blocks"][1](30_000), SNAPPY, count=1),
        "ordinary": lambda: batch_of(gzip.compress(ORDINARY), GZIP, count=1),
        "huge but simple": lambda: with_content("zeros", ZSTD, 5 * 2**20),
    }
    batch = batches[costly]()
    meter = Meter(monkeypatch)

    async def main() -> None:
        scheduler = ValidationScheduler(validates_all=True)
        tasks = [asyncio.ensure_future(validate(scheduler, batch, "app")) for _ in range(12)]
        await asyncio.sleep(0)
        await validate(scheduler, batches[other](), "app")
        waited = meter.total[work] - meter.of_huge_calls[work]
        stored = await asyncio.gather(*tasks)
        assert waited < meter.total[work] / 4
        assert {content_of(each) for each in stored} == {content_of(batch)}

    virtual_time.run(main())


def test_clients_get_places_in_turns_and_a_cancelled_task_keeps_none() -> None:
    async def main() -> None:
        places = SharedPlaces(1)
        served = []

        async def use(client: str) -> None:
            await places.take(client)
            served.append(client)
            places.give_back()

        await places.take("holder")
        tasks = [asyncio.ensure_future(use(client)) for client in "xyaaaabb"]
        await asyncio.sleep(0)
        tasks[0].cancel()  # While it waits.
        places.give_back()
        tasks[1].cancel()  # After it has got the place.
        await asyncio.wait(tasks)
        assert "".join(served) == "ababaa"
        await places.take("last")

    virtual_time.run(main())
