"""Produce requests of many connections that are appended together.

Clients must not see a difference, except in speed.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import pathlib
import random
import struct
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Any
from unittest import mock
from unittest.mock import Mock

import pytest
from replica_harness import T0, TOPIC_ID, Broker, batch, brokers

from raftlog.base import compiled
from raftlog.base.errors import ErrorCode, StorageError
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    Compression,
    build_batch,
    iterate_headers,
    parse_header,
)
from raftlog.base.protocol.messages import decode_response, encode_request
from raftlog.node.broker.replication.joint_appends import GATHERED_BYTES_MAX, JointAppends
from raftlog.node.broker.replication.partitions.purgatory import Waiter
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataDelta
from raftlog.node.network.connection import ServerConnection
from raftlog.node.network.latencies import Latencies
from raftlog.node.server.apis import produce_fast_path
from raftlog.node.server.apis.produce import BATCHES_AT_ONCE_MAX
from raftlog.node.server.authorization.access import Access
from raftlog.node.storage.disk.files import OsFile
from tests.compiling import needs_source
from tests.waiting import until

pytestmark = pytest.mark.failover

NEWEST = 13


class Wire(asyncio.Transport):
    """A connection without a socket: what is sent arrives at once, and each write is kept."""

    def __init__(
        self, broker: Broker, *, is_fast_path: bool = True, may_stall: bool = False
    ) -> None:
        super().__init__()
        self.writes: list[bytes] = []
        self.is_closed = self.is_paused = False
        self.latencies = Latencies()
        self.connection = ServerConnection(
            broker.router.dispatch,
            listener_name="PLAINTEXT",
            size_bytes_max=1 << 20,
            latencies=self.latencies,
            fast_path=broker.fast_path if is_fast_path else None,
        )
        self.connection.connection_made(self)
        if not may_stall:
            # Otherwise a busy machine looks like a stalled write, and the next requests wait.
            self.connection._usual_wait_s = math.inf
        self._versions: dict[int, int] = {}
        self._sent = 0

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return ("127.0.0.1", 4321) if name == "peername" else default

    def write(self, data: Any) -> None:
        self.writes.append(bytes(data))

    def writelines(self, buffers: Any) -> None:
        self.writes.append(b"".join(map(bytes, buffers)))

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self.is_closed

    def close(self) -> None:
        self.is_closed = True

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def send(self, *requests: bytes) -> None:
        data = b"".join(struct.pack(">i", len(request)) + request for request in requests)
        while data:
            space = self.connection.get_buffer(-1)
            assert space, "the connection takes no more requests"
            part = data[: len(space)]
            data = data[len(space) :]
            space[: len(part)] = part
            self.connection.buffer_updated(len(part))

    def produce(
        self,
        partitions: Mapping[int, bytes],
        *,
        acks: int = -1,
        version: int = NEWEST,
        timeout_ms: int = 60_000,
        topic: str = "t",
    ) -> bytes:
        """Return the next request."""
        name = {"topic_id": TOPIC_ID} if version >= 13 else {"name": topic}
        data = [{"index": index, "records": records} for index, records in partitions.items()]
        fields = {
            "transactional_id": None,
            "acks": acks,
            "timeout": timeout_ms,
            "topic_data": [{**name, "partition_data": data}],
        }
        self._versions[self._sent] = version
        self._sent += 1
        return encode_request(ApiKey.PRODUCE, version, self._sent - 1, "client", fields)

    def answers(self) -> list[list[tuple[int, int]]]:
        """Return the error code and the base offset of each partition, for each response so far.

        They must be in order.
        """
        data = b"".join(self.writes)
        found = []
        while data:
            size = 4 + struct.unpack_from(">i", data)[0]
            correlation_id, fields = decode_response(
                ApiKey.PRODUCE, self._versions[len(found)], data[4:size]
            )
            assert correlation_id == len(found)
            found.append(
                [
                    (item.error_code, item.base_offset)
                    for topic in fields.responses
                    for item in topic.partition_responses
                ]
            )
            data = data[size:]
        return found


@contextlib.asynccontextmanager
async def one(
    directory: pathlib.Path,
    *assignments: tuple[int, ...],
    settings: Mapping[str, str] | None = None,
) -> AsyncIterator[tuple[Any, Broker]]:
    async with brokers(directory, 1, settings) as (controller, (broker,)):
        controller.create_topic("t", *(assignments or ((1,), (1,))))
        await broker.manager.wait_until_created()
        yield controller, broker


@contextlib.contextmanager
def counted_writes(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """Yield the number of buffers of each write to a log.

    Other files are written in the background.
    """
    counts: list[int] = []
    write = OsFile.write_at

    def write_at(self: OsFile, offset: int, buffers: Sequence[Any]) -> None:
        if self._path.endswith(".log"):
            counts.append(len(buffers))
        write(self, offset, buffers)

    with monkeypatch.context() as patched:
        patched.setattr(OsFile, "write_at", write_at)
        yield counts


def of(producer_id: int, sequence: int, *values: str, **fields: Any) -> bytes:
    return batch(
        *(values or (f"{producer_id}:{sequence}",)),
        producer_id=producer_id,
        producer_epoch=0,
        base_sequence=sequence,
        **fields,
    )


def test_a_missing_largest_timestamp_is_corrected(tmp_path: pathlib.Path) -> None:
    right = batch("a", "b")
    header = parse_header(right)
    sent = build_batch(
        header._replace(max_timestamp_ms=-1), right[HEADER_BYTES:], compression=Compression.NONE
    )

    async def main() -> None:
        async with one(tmp_path) as (_, broker):
            wire = Wire(broker)
            wire.send(*(wire.produce({0: sent}) for _ in range(4)))
            await until(lambda: len(wire.answers()) == 4)
            stored = broker.log().read(0, size_bytes_max=1 << 20, end_offset=8)
            assert [each.max_timestamp_ms for _, each in iterate_headers(stored)] == [
                header.max_timestamp_ms
            ] * 4

    asyncio.run(main())


def test_one_write_for_all_requests_of_a_turn_and_one_send_per_connection(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one(tmp_path) as (_, broker):
            wires = [Wire(broker) for _ in range(3)]
            for number, wire in enumerate(wires):
                # The first batch of a producer is checked in full.
                wire.send(wire.produce({0: of(number, 0)}))
            await asyncio.sleep(0)
            with counted_writes(monkeypatch) as counts:
                for number, wire in enumerate(wires):
                    wire.writes.clear()
                    wire._versions = {}
                    wire._sent = 0
                    wire.send(
                        *(wire.produce({0: of(number, sequence)}) for sequence in range(1, 6))
                    )
                assert counts == []
                await until(lambda: all(wire.writes for wire in wires))
            assert counts == [2 * 15]  # The start of each batch, and its rest.
            assert [len(wire.writes) for wire in wires] == [1, 1, 1]
            assert [wire.answers() for wire in wires] == [
                [[(0, 3 + 5 * number + place)] for place in range(5)] for number in range(3)
            ]
            assert broker.values()[3:] == [
                f"{number}:{sequence}" for number in range(3) for sequence in range(1, 6)
            ]
            assert sum(wires[0].latencies[ApiKey.PRODUCE].counts) == 6
            partition = broker.manager.led("t", 0)
            assert partition is not None
            assert partition.records_in == 18

    asyncio.run(main())


def requests_of(wire: Wire, rng: random.Random, count: int) -> list[bytes]:
    """Return random requests of three producers: most are ordinary, the others repeat, skip or
    damage something, or are large.
    """
    sequences = {(producer, partition): 0 for producer in range(3) for partition in range(2)}
    requests = []
    for _ in range(count):
        producer = rng.randrange(4) - 1
        # The other requests differ from the last one only in their partitions.
        if not requests or rng.random() < 0.3:
            version = rng.choice((3, 7, 8, 9, 11, NEWEST, NEWEST))
            acks = rng.choice((-1, -1, 1))
        data = {}
        for partition in rng.choice(((0,), (1,), (0,), (1,), (0, 1), (1, 0), (5,), (1, 5))):
            values = [f"{len(requests)}-{number}" for number in range(rng.randint(1, 3))]
            if rng.random() < 0.05:
                values[0] *= 10_000
            if producer < 0 or partition > 1:
                data[partition] = batch(*values)
                continue
            sequence = sequences[producer, partition]
            fate = rng.random()
            if fate < 0.1:
                sequence = max(sequence - 1, 0)
            elif fate < 0.15:
                sequence += 7
            else:
                sequences[producer, partition] += len(values)
            records = of(producer, sequence, *values)
            if fate > 0.97:
                records = records[:-1] + bytes([records[-1] ^ 1])
                sequences[producer, partition] -= len(values)
            data[partition] = records
        requests.append(wire.produce(data, acks=acks, version=version))
    return requests


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.soak_except(seed=list(range(6)))
def test_the_same_answers_and_the_same_log_as_without_it(tmp_path: pathlib.Path, seed: int) -> None:
    async def run(directory: pathlib.Path, *, is_fast_path: bool) -> Any:
        rng = random.Random(seed)
        async with one(directory) as (controller, broker):
            if seed % 4 == 1:
                controller.configure("t", "message.timestamp.type", "LogAppendTime")
            if seed % 4 == 2:
                controller.configure("t", "compression.type", "gzip")
            wire = Wire(broker, is_fast_path=is_fast_path)
            requests = requests_of(wire, rng, 120)
            while requests:
                count = rng.randint(1, 8)
                wire.send(*requests[:count])
                del requests[:count]
                await asyncio.sleep(0)
                await until(lambda: not wire.is_paused)
            await until(lambda: len(wire.answers()) == 120)
            producers = {
                producer_id: (state.epoch, state.batches)
                for producer_id, state in broker.manager.producers(T0).items()
            }
            if seed % 4 == 1:  # Their times differ.
                producers.clear()
            return wire.answers(), broker.values(), broker.values(index=1), producers

    expected = asyncio.run(run(tmp_path / "plain", is_fast_path=False))
    found = asyncio.run(run(tmp_path / "fast", is_fast_path=True))
    assert found == expected


@needs_source
def test_a_batch_that_is_given_back_is_expected_again(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one(tmp_path) as (_, broker):
            wire = Wire(broker)
            wire.send(wire.produce({0: of(1, 0)}))
            await until(lambda: len(wire.answers()) == 1)
            partition = broker.manager.led("t", 0)
            assert partition is not None
            gathered = JointAppends(broker.manager, broker.environment.clock)

            def takes(sequence: int) -> bool:
                records = bytes(of(1, sequence))
                return gathered.take(
                    partition, records, 0, len(records), Mock(acks=(-1, 1000)), False
                )

            assert takes(1)
            assert takes(2)
            gathered.give_back(partition)
            assert not takes(1)
            assert not takes(3)
            assert takes(2)
            assert takes(3)
            gathered.append()
            assert broker.values() == [f"1:{sequence}" for sequence in range(4)]

    asyncio.run(main())


def test_the_end_of_a_transaction_comes_after_its_batches(tmp_path: pathlib.Path) -> None:
    """A batch that was gathered before the marker must not be appended behind it: it would begin a
    transaction without an end.
    """

    async def main() -> None:
        async with one(tmp_path) as (_, broker):
            wire = Wire(broker)
            first = of(7, 0, transactional=True)
            verification = broker.manager.begin_verification(
                T0, producer_id=7, producer_epoch=0, first_sequence=0
            )
            broker.manager.append(T0, first, acks=1, timeout_ms=0, verification=verification)
            data = {"transactional_id": "id", "acks": -1, "timeout": 60_000}
            topics = [
                {
                    "topic_id": TOPIC_ID,
                    "partition_data": [{"index": 0, "records": of(7, 1, transactional=True)}],
                }
            ]
            wire._versions[0] = NEWEST
            wire.send(
                encode_request(ApiKey.PRODUCE, NEWEST, 0, "client", {**data, "topic_data": topics})
            )
            assert broker.log().log_end_offset == 1
            await broker.manager.append_marker(
                T0,
                producer_id=7,
                producer_epoch=0,
                marker=EndMarker(committed=True, coordinator_epoch=0),
            )
            await until(wire.answers)
            assert wire.answers() == [[(0, 1)]]
            assert broker.log().log_end_offset == 3
            assert broker.log().producers.transactions.stable_offset(3) == 3

    asyncio.run(main())


def test_a_lost_leadership_in_the_middle_of_a_turn(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one(tmp_path, (1, 2), (1,)) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.change(0, isr=(1,))
            wire = Wire(broker)
            wire.send(wire.produce({0: batch("a"), 1: batch("a")}))
            controller.change(0, leader=2)
            await until(wire.answers)
            assert wire.answers() == [[(ErrorCode.not_leader_or_follower, -1), (0, 0)]]
            wire.send(wire.produce({0: batch("b"), 1: batch("b")}))
            await until(lambda: len(wire.answers()) == 2)
            assert wire.answers()[1] == [(ErrorCode.not_leader_or_follower, -1), (0, 1)]

    asyncio.run(main())


def test_acks_of_all_replicas_and_their_timeout(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (leader, follower)):
            controller.create_topic("t", (1, 2))
            await leader.manager.wait_until_created()
            wire = Wire(leader)
            wire.send(wire.produce({0: batch("a")}), wire.produce({0: batch("b")}))
            await until(lambda: len(wire.answers()) == 2)
            assert wire.answers() == [[(0, 0)], [(0, 1)]]
            assert follower.values() == ["a", "b"]
            await follower.kill()
            wire.send(
                wire.produce({0: batch("c")}, timeout_ms=50), wire.produce({0: batch("d")}, acks=1)
            )
            await until(lambda: len(wire.answers()) == 4)
            assert wire.answers()[2:] == [[(ErrorCode.request_timed_out, -1)], [(0, 3)]]

    asyncio.run(main())


def test_a_full_disk(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with one(tmp_path) as (_, broker):
            wires = [Wire(broker) for _ in range(2)]

            def refuse(*_: object) -> None:
                raise StorageError("can't write /data/t-0/0.log: no space left on device")

            with monkeypatch.context() as patched:
                patched.setattr(OsFile, "write_at", refuse)
                for wire in wires:
                    wire.send(wire.produce({0: batch("a")}))
                await until(lambda: all(wire.answers() for wire in wires))
            assert [wire.answers() for wire in wires] == [
                [[(ErrorCode.kafka_storage_error, -1)]]
            ] * 2
            assert broker.disk_failures == ["can't write /data/t-0/0.log: no space left on device"]

    asyncio.run(main())


@pytest.mark.parametrize("version", [12, NEWEST], ids="version={}".format)
def test_a_deleted_topic_that_is_created_again(tmp_path: pathlib.Path, version: int) -> None:
    async def main() -> None:
        async with one(tmp_path) as (controller, broker):
            wire = Wire(broker)
            wire.send(wire.produce({0: batch("a")}, version=version))
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            await until(wire.answers)
            assert wire.answers()[0][0][0] == ErrorCode.not_leader_or_follower
            controller.create_topic("t", (1,))
            await broker.manager.wait_until_created()
            wire.send(wire.produce({0: batch("b")}, version=version))
            await until(lambda: len(wire.answers()) == 2)
            assert wire.answers()[1] == [(0, 0)]
            wire.send(wire.produce({0: batch("c")}, version=version))
            assert broker.log().log_end_offset == 1  # It is gathered again.
            await until(lambda: len(wire.answers()) == 3)
            assert broker.values() == ["b", "c"]

    asyncio.run(main())


def test_a_client_that_changes_between_partitions_is_remembered(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one(tmp_path, (1,), (1,), (1, 2)) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.change(2, leader=2)
            wire = Wire(broker)
            wire.send(wire.produce({0: batch("a")}))
            last = wire.connection.last_produced
            wire.send(wire.produce({1: batch("b")}), wire.produce({0: batch("c")}))
            assert last is not None
            assert wire.connection.last_produced is last
            wire.send(*(wire.produce({index: batch("d")}) for index in (2, 1, 3, 1, -1)))
            await until(lambda: len(wire.answers()) == 8)
            elsewhere = (ErrorCode.not_leader_or_follower, -1)
            unknown = (ErrorCode.unknown_topic_or_partition, -1)
            assert [answer for (answer,) in wire.answers()] == [
                (0, 0),
                (0, 0),
                (0, 1),
                elsewhere,
                (0, 1),
                unknown,
                (0, 2),
                unknown,
            ]
            assert (broker.values(), broker.values(index=1)) == (["a", "c"], ["b", "d", "d"])

    asyncio.run(main())


@needs_source
@pytest.mark.parametrize("version", [7, 9, NEWEST])
def test_any_choice_of_partitions_takes_the_fast_path_without_parsing(tmp_path, version):
    async def main():
        async with one(tmp_path, *[(1,)] * 30) as (_, broker):
            rng = random.Random(version)
            wire = Wire(broker)
            ends = [0] * 30
            parse = mock.Mock(wraps=produce_fast_path.parse_produce_request)
            with mock.patch.object(produce_fast_path, "parse_produce_request", parse):
                for count in range(1, 31):
                    indexes = rng.sample(range(30), count)
                    large = batch("x" * 16_000)  # Java's client sends up to 1 MiB of such batches.
                    wire.send(wire.produce(dict.fromkeys(indexes, large), version=version))
                    await until(lambda count=count: len(wire.answers()) == count)
                    assert wire.answers()[-1] == [(0, ends[index]) for index in indexes]
                    for index in indexes:
                        ends[index] += 1
            assert (parse.call_count, wire.latencies[ApiKey.PRODUCE].general_count) == (1, 0)

    asyncio.run(main())


@pytest.mark.parametrize("cause", ["no acks", "large batch", "many batches", "much validation"])
def test_large_requests_that_miss_the_fast_path_are_seldom_tried(tmp_path, cause):
    """Each attempt copies the request, and may parse or validate it in vain."""
    ordinary = dict.fromkeys(range(20), batch("x" * 16_000))
    missing = {
        "no acks": ordinary,
        "large batch": {0: batch("x" * 300_000)},
        "many batches": dict.fromkeys(range(BATCHES_AT_ONCE_MAX + 1), batch("x" * 1500)),
        "much validation": dict.fromkeys(range(20), batch(*["x" * 80] * 180)),
    }[cause]
    if cause == "much validation" and compiled.is_used():
        pytest.skip("compiled code validates this much in one turn")
    count = 10

    class Frame:
        """Counts the copies that the fast path makes."""

        copies = 0

        def __init__(self, content: bytes) -> None:
            self._content = content

        def __len__(self) -> int:
            return len(self._content)

        def tobytes(self) -> bytes:
            Frame.copies += 1
            return self._content

    async def main():
        async with one(tmp_path, *[(1,)] * 20) as (_, broker):
            wire = Wire(broker)

            async def is_taken(partitions, acks=-1):
                frame = Frame(wire.produce(partitions, acks=acks))
                slot = broker.fast_path.take(wire.connection, frame)
                await asyncio.sleep(0)
                return slot is not None

            for _ in range(count):
                assert not await is_taken(missing, acks=0 if cause == "no acks" else -1)
            assert Frame.copies <= 2
            # The connection does not lose the fast path for good.
            taken = [await is_taken(ordinary) for _ in range(count + 2)]
            assert taken[-2:] == [True, True]

    asyncio.run(main())


def test_a_connection_does_not_keep_the_partitions_of_a_deleted_topic(tmp_path):
    async def main():
        async with one(tmp_path) as (controller, broker):
            wire = Wire(broker)
            wire.send(wire.produce({0: batch("a")}))
            await until(wire.answers)
            (known,) = wire.connection.last_produced.template.topics.values()
            assert known.value
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            assert not known.value

    asyncio.run(main())


def test_a_write_that_waits_while_its_topic_is_deleted_gets_an_error(tmp_path):
    async def main():
        async with brokers(tmp_path, 2) as (controller, (leader, follower)):
            controller.create_topic("t", (1, 2))
            await leader.manager.wait_until_created()
            await follower.kill()
            wire = Wire(leader)
            wire.send(wire.produce({0: batch("a")}))
            await until(leader.values)
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            await until(wire.answers)
            assert wire.answers() == [[(ErrorCode.not_leader_or_follower, -1)]]

    asyncio.run(main())


def test_a_new_limit_of_the_topic_applies_to_the_next_request(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one(tmp_path) as (controller, broker):
            wire = Wire(broker)
            wire.send(wire.produce({0: batch("a" * 500)}))
            controller.configure("t", "max.message.bytes", "400")
            wire.send(wire.produce({0: batch("b" * 500)}))
            await until(lambda: len(wire.answers()) == 2)
            assert wire.answers() == [[(0, 0)], [(ErrorCode.message_too_large, -1)]]

    asyncio.run(main())


def test_many_bytes_are_appended_before_the_end_of_the_turn(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one(tmp_path) as (_, broker):
            wire = Wire(broker)
            records = batch("a" * 30_000)
            wire.send(*(wire.produce({0: records, 1: records}) for _ in range(30)))
            assert 0 < 2 * (30 - broker.log().log_end_offset) * len(records) <= GATHERED_BYTES_MAX
            await until(lambda: len(wire.answers()) == 30)
            assert wire.answers() == [[(0, offset)] * 2 for offset in range(30)]

    asyncio.run(main())


def test_no_segment_grows_beyond_its_limit(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one(tmp_path) as (controller, broker):
            controller.configure("t", "segment.bytes", "2000")
            wire = Wire(broker)
            values = [str(sequence) * 200 for sequence in range(30)]
            wire.send(
                *(
                    wire.produce({1: batch("a"), 0: of(1, sequence, value)})
                    for sequence, value in enumerate(values)
                )
            )
            await until(lambda: len(wire.answers()) == 30)
            assert wire.answers() == [[(0, offset)] * 2 for offset in range(30)]
            assert (
                max(segment.size_bytes for segment in broker.log().segments.from_offset(0)) <= 2000
            )

    asyncio.run(main())


def test_an_isolated_leader_lets_a_batch_that_is_out_of_order_be_sent_elsewhere(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one(tmp_path) as (_, broker):
            wire = Wire(broker)
            wire.send(*(wire.produce({0: of(1, sequence)}) for sequence in (0, 2, 2)))
            await until(lambda: len(wire.answers()) == 3)
            broker.manager.set_cut_off_check(lambda: True)
            wire.send(*(wire.produce({0: of(1, sequence)}) for sequence in (2, 2, 1)))
            await until(lambda: len(wire.answers()) == 6)
            assert wire.answers() == [
                [(0, 0)],
                [(ErrorCode.not_enough_replicas, -1)],  # A new leader first asks for a retry.
                [(ErrorCode.out_of_order_sequence_number, -1)],
                [(ErrorCode.not_enough_replicas, -1)],
                [(ErrorCode.not_leader_or_follower, -1)],
                [(0, 1)],
            ]
            assert broker.manager.leader_of(T0) == (-1, -1), "it must not name itself"

    asyncio.run(main())


def test_a_permission_that_is_taken_away(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 1) as (controller, (broker,)):
            controller.create_topic("t", (1,))
            await broker.manager.wait_until_created()
            access = broker.access = broker.fast_path._access = Access(broker.settings)
            acl = r.AccessControlEntryRecord(
                id=TOPIC_ID,
                resource_type=2,
                resource_name="t",
                pattern_type=3,
                principal="User:ANONYMOUS",
                host="*",
                operation=4,
                permission_type=3,
            )
            access.follow(controller.image, MetadataDelta())
            controller.commit(acl)
            access.follow(controller.image, MetadataDelta(changed_acls=[TOPIC_ID]))
            wire = Wire(broker)
            wire.send(wire.produce({0: batch("a")}))
            assert wire.connection.last_produced is not None
            controller.commit(r.RemoveAccessControlEntryRecord(id=TOPIC_ID))
            access.follow(controller.image, MetadataDelta(changed_acls=[TOPIC_ID]))
            wire.send(wire.produce({0: batch("b")}))
            assert wire.connection.last_produced is None
            await until(lambda: len(wire.answers()) == 2)

    asyncio.run(main())


def test_another_request_sees_what_was_produced_before_it(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one(tmp_path) as (_, broker):
            wire = Wire(broker)
            topics = [
                {
                    "name": "t",
                    "partitions": [
                        {"partition_index": 0, "timestamp": -1, "current_leader_epoch": -1}
                    ],
                }
            ]
            offsets = encode_request(
                ApiKey.LIST_OFFSETS,
                7,
                1,
                "client",
                {"replica_id": -1, "isolation_level": 0, "topics": topics},
            )
            wire.send(wire.produce({0: batch("a")}), offsets)
            await until(
                lambda: b"".join(wire.writes).count(b"\0\0\0\1") > 1 or len(wire.writes) > 1
            )
            data = b"".join(wire.writes)
            size = 4 + struct.unpack_from(">i", data)[0]
            _, answer = decode_response(ApiKey.LIST_OFFSETS, 7, data[size + 4 :])
            assert answer.topics[0].partitions[0].offset == 1

    asyncio.run(main())


def test_a_client_beyond_its_quota_has_to_wait(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one(tmp_path) as (controller, broker):
            entity = (r.QuotaEntity(entity_type="client-id", entity_name=None),)
            controller.commit(
                r.ClientQuotaRecord(
                    entity=entity, key="producer_byte_rate", value=10.0, remove=False
                )
            )
            broker.quotas.follow(controller.image, MetadataDelta())
            broker.router.measure = broker.quotas.handle
            wire = Wire(broker)
            wire.send(wire.produce({0: batch("a" * 500)}), wire.produce({0: batch("b")}))
            await until(wire.answers)
            assert wire.connection.last_produced is not None
            assert wire.connection._pause is not None
            _, answer = decode_response(ApiKey.PRODUCE, NEWEST, wire.writes[0][4:])
            assert answer.throttle_time > 1000
            wire.connection.connection_lost(None)

    asyncio.run(main())


@needs_source
@pytest.mark.parametrize(("count", "first"), [(1, "follower"), (2, "flush")])
def test_a_shared_flush_begins_before_the_followers_are_answered(
    count: int, first: str, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In either order, the clients are answered only when the leader's flush has ended."""
    settings = {"log.flush.interval.messages": "1", "replica.fetch.wait.max.ms": "3600000"}

    async def main() -> None:
        async with brokers(tmp_path, 2, settings) as (controller, (leader, follower)):
            controller.create_topic("t", (1, 2))
            for broker in (leader, follower):
                await broker.manager.wait_until_created()
            await leader.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            # A background flush may have overtaken this one. The next would have to wait for it.
            await leader.manager._syncs.wait()
            purgatory = leader.fast_path._purgatory
            await until(lambda: len(purgatory) == 1)

            events: list[str] = []
            may_flush = asyncio.Event()
            release = purgatory.release
            flusher = type(leader.log().flusher)
            sync_later = flusher.sync_later

            def note_release(waiter: Waiter) -> None:
                events.append("follower")
                release(waiter)

            async def held_sync(self: Any, *arguments: Any, **options: Any) -> None:
                if self is leader.log().flusher:
                    events.append("flush")
                    await may_flush.wait()
                await sync_later(self, *arguments, **options)

            monkeypatch.setattr(purgatory, "release", note_release)
            monkeypatch.setattr(flusher, "sync_later", held_sync)
            wire = Wire(leader)
            wire.send(*(wire.produce({0: batch("b")}) for _ in range(count)))
            try:
                # The follower has flushed the records, and has said so with its next fetch.
                await until(lambda: follower.log().settled_offset == 1 + count)
                await until(lambda: len(purgatory) == 1)
                assert events[0] == first
                assert not wire.answers()
            finally:
                may_flush.set()
            await until(lambda: len(wire.answers()) == count)
            assert wire.answers() == [[(0, 1 + index)] for index in range(count)]

    asyncio.run(main())
