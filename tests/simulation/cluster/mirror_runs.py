"""Runs with nothing but a mirror topic: two mirrors compete, and an ordinary producer intrudes.

The source is made up. The checker knows its records, and reads the copy with aiokafka.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import random
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Any, Final

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import (
    BatchHeader,
    Compression,
    Record,
    build_batch,
    encode_batch,
    parse_header,
)
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerUnreachable
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import LATEST, Admin, Client, Gone
from tests.simulation.cluster.damage.plans import with_scrubs
from tests.simulation.cluster.plans import FAULTS_UNTIL_S, Plan, plan
from tests.simulation.cluster.records import HEADER_BYTES, Seen, committed_in, end_of
from tests.simulation.cluster.simulate import RECOVERY_S_MAX, Outcome, Run

TOPIC: Final = "mirrored"
MIRROR_ID: Final = "__raftlog_mirror"
CONFIGS: Final = {
    "mirror.source": "elsewhere",
    "min.insync.replicas": "2",
    "retention.ms": "-1",
    "segment.bytes": "2048",
}
LOG_APPEND_TIME: Final = 0x08  # An attribute of a batch.
OLD_MS: Final = 1_500_000_000_000
BATCH_OFFSETS_MAX: Final = 2**31 - 1
GAPS: Final = (*[0] * 20, *[1] * 10, *[700] * 4, BATCH_OFFSETS_MAX - 3, 5_000_000_000)
SOURCE_BATCHES: Final = 2000


def empty(start_offset: int, end_offset: int) -> Iterator[bytes]:
    """Yield empty batches that take these offsets."""
    for offset in range(start_offset, end_offset, BATCH_OFFSETS_MAX):
        delta = min(end_offset - offset, BATCH_OFFSETS_MAX) - 1
        header = BatchHeader(offset, 0, -1, 2, 0, 0, delta, -1, -1, -1, -1, -1, 0)
        yield build_batch(header, b"", compression=Compression.NONE)


def batch_of(records: Sequence[Seen], *, spare: int = 0, is_stamped: bool = False) -> bytes:
    """Return a batch that has `spare` more offsets after its last record, as after a compaction."""
    first = records[0].offset
    builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 20)
    for record in records:
        builder.append(record.offset - first, record.timestamp_ms, record.key, record.value, [])
    batch = bytes(builder.build())
    header = parse_header(batch)._replace(
        base_offset=first,
        last_offset_delta=records[-1].offset - first + spare,
        attributes=LOG_APPEND_TIME if is_stamped else 0,
    )
    return build_batch(header, batch[HEADER_BYTES:], compression=Compression.NONE)


def produce_fields(topic: str, batches: bytes, transactional_id: str | None) -> dict[str, Any]:
    return {
        "transactional_id": transactional_id,
        "acks": -1,
        "timeout": 4000,
        "topic_data": [{"name": topic, "partition_data": [{"index": 0, "records": batches}]}],
    }


def marker_fields(topic: str) -> dict[str, Any]:
    marker = {
        "producer_id": 7,
        "producer_epoch": 0,
        "transaction_result": False,
        "topics": [{"name": topic, "partition_indexes": [0]}],
        "coordinator_epoch": 0,
    }
    return {"markers": [marker]}


class Source:
    """The committed batches of a partition in another cluster, with gaps in and between them."""

    def __init__(self, rng: random.Random) -> None:
        self._batches: list[list[Seen]] = []
        self._spares: list[int] = []
        self._starts: list[int] = []
        offset = 0
        for number in range(SOURCE_BATCHES):
            offset += rng.choice(GAPS)
            offsets = range(offset, offset + rng.randint(1, 5), rng.choice((1, 1, 2)))
            self._starts.append(offset)
            self._batches.append([Seen(at, OLD_MS + number, b"k", b"%d" % at) for at in offsets])
            self._spares.append(rng.choice((0, 0, 0, 2)))
            offset = offsets[-1] + 1 + self._spares[-1]

    def records_below(self, end_offset: int) -> list[Seen]:
        return [record for batch in self._batches for record in batch if record.offset < end_offset]

    def batches_from(self, offset: int, rng: random.Random) -> list[bytes]:
        """Return some batches. They may end in a gap, and each call divides the gaps anew."""
        batches = list[bytes]()
        first = bisect_left(self._starts, offset)
        for number in range(first, min(first + rng.randint(1, 3), SOURCE_BATCHES)):
            start_offset = self._starts[number]
            if offset < start_offset and rng.random() < 0.4:
                return [*batches, *empty(offset, rng.randint(offset + 1, start_offset))]
            batches += empty(offset, start_offset)
            records = self._batches[number]
            is_stamped = number % 5 == 0
            batches.append(batch_of(records, spare=self._spares[number], is_stamped=is_stamped))
            offset = end_of(batches[-1])
        return batches


@dataclasses.dataclass
class Ledger:
    """What the mirrors have sent, and what was wrong."""

    source: Source
    problems: list[str]
    sent_ends: set[int] = dataclasses.field(default_factory=lambda: {0})
    acknowledged: list[tuple[int, int]] = dataclasses.field(default_factory=list)

    def check_end_offset(self, end_offset: int) -> None:
        if end_offset not in self.sent_ends:
            self.problems.append(f"mirror shifted: no mirror's batch ends at {end_offset}")

    def check(self, found: Sequence[Seen], end_offset: int) -> None:
        """Compare the whole copy with the source and the acknowledgements."""
        self.check_end_offset(end_offset)
        for seen, expected in itertools.zip_longest(found, self.source.records_below(end_offset)):
            if seen != expected:
                self.problems.append(f"mirror differs: it has {seen}, the source has {expected}")
                break
        for before, after in itertools.pairwise([*sorted(self.acknowledged), (end_offset, None)]):
            if after[0] < before[1]:
                self.problems.append(f"mirror lost records: {before} was acknowledged, and {after}")


class Visitor(Client):
    """A client of the mirror topic."""

    async def ask_leader(self, api_key: ApiKey, fields: dict[str, Any], **options: Any) -> Fields:
        """Raises Gone, PeerUnreachable."""
        if self.rng.random() < 0.2:
            self.forget_leader(TOPIC, 0)
        return await self.ask(await self.leader_port(TOPIC, 0), api_key, fields, **options)

    async def produce(self, fields: dict[str, Any]) -> Fields:
        return (await self.ask_leader(ApiKey.PRODUCE, fields)).responses[0].partition_responses[0]

    async def end_offset(self) -> int:
        topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "timestamp": LATEST}]}]
        answer = await self.ask_leader(ApiKey.LIST_OFFSETS, {"replica_id": -1, "topics": topics})
        found = answer.topics[0].partitions[0]
        if found.error_code:
            raise Gone(f"no end offset: {found.error_code}")
        return found.offset

    @contextlib.contextmanager
    def trying(self) -> Iterator[None]:
        try:
            yield
        except Gone, PeerUnreachable:
            self.forget_leader(TOPIC, 0)

    async def mirror(self, ledger: Ledger, *, until_s: float) -> None:
        """Copy the source, until `until_s` has passed and something is acknowledged."""
        position = None
        while asyncio.get_running_loop().time() < until_s or not ledger.acknowledged:
            await self.pause()
            with self.trying():
                if position is None:
                    position = await self.end_offset()
                    ledger.check_end_offset(position)
                batches = ledger.source.batches_from(position, self.rng)
                ledger.sent_ends.update(map(end_of, batches))
                start_offset = position
                if self.rng.random() < 0.7:  # Otherwise a failed request is repeated.
                    position = None
                result = await self.produce(produce_fields(TOPIC, b"".join(batches), MIRROR_ID))
                if result.error_code == ErrorCode.none:
                    position = end_of(batches[-1])
                    ledger.acknowledged.append((start_offset, position))

    async def intrude(self, ledger: Ledger, *, until_s: float) -> None:
        """Send ordinary records, and the markers of transactions."""
        while asyncio.get_running_loop().time() < until_s:
            await self.pause()
            with self.trying():
                if self.rng.random() < 0.2:
                    await self.ask_leader(ApiKey.WRITE_TXN_MARKERS, marker_fields(TOPIC), version=1)
                    continue
                batch = encode_batch([Record(0, OLD_MS, b"k", b"foreign")])
                fields = produce_fields(TOPIC, batch, None) | {"acks": self.rng.choice((-1, 1))}
                result = await self.produce(fields)
                if result.error_code == ErrorCode.none:
                    ledger.problems.append(f"foreign record: accepted at {result.base_offset}")

    async def read_all(self) -> tuple[list[Seen], int]:
        """Return the records, and the end offset."""
        records = list[Seen]()
        offset = 0
        while True:
            await self.pause(10)
            with self.trying():
                if offset >= await self.end_offset():
                    return records, offset
                target = {"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
                fields = {
                    "replica_id": -1,
                    "max_wait": 100,
                    "min_bytes": 1,
                    "max_bytes": 1 << 20,
                    "topics": [{"topic": TOPIC, "partitions": [target]}],
                }
                found = (await self.ask_leader(ApiKey.FETCH, fields)).responses[0].partitions[0]
                seen, offset = committed_in(bytes(found.records or b""), (), offset)
                records += seen


class MirrorRun(Run):
    async def _run_cluster(self, watch: Watch) -> None:
        loop = asyncio.get_running_loop()
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        admin = Admin(*self._client("admin"))
        await admin.create_topic(TOPIC, partitions=1, replicas=3, configs=CONFIGS)

        ledger = Ledger(Source(random.Random(f"{self._plan.seed} source")), watch.problems)
        until_s = loop.time() + self._plan.until_s
        self._tempo.begin(loop.time())
        watching = loop.create_task(watch.run())
        await asyncio.gather(
            self._run_faults(),
            Visitor(*self._client("mirror")).mirror(ledger, until_s=until_s),
            Visitor(*self._client("mirror")).mirror(ledger, until_s=until_s),
            Visitor(*self._client("producer")).intrude(ledger, until_s=until_s),
        )
        async with asyncio.timeout(RECOVERY_S_MAX):
            await cluster.wait_until_whole()
            await watch.wait_for_metadata()
            ledger.check(*await Visitor(*self._client("final")).read_all())
        watching.cancel()
        await watch.check_end()


def simulate(
    seed: int,
    *,
    faults_until_s: float = FAULTS_UNTIL_S,
    windows: bool = False,
    damage: bool | None = None,
) -> Outcome:
    """Run with the faults of a seed. If `damage` is None, the seed decides about damaged files."""
    drawn = with_scrubs(plan(seed, until_s=faults_until_s, windows=windows), damage=damage)
    return run_plan(dataclasses.replace(drawn, mirrors=True))


def run_plan(drawn: Plan) -> Outcome:
    return virtual_time.run(MirrorRun(drawn).run())
