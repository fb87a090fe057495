"""A reader gets all records or an error, even if fields outside the CRC are damaged."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import SimpleNamespace as Fields
from typing import Any
from uuid import UUID

import pytest

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch, parse_header
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.known_brokers import KnownBrokers
from raftlog.clients.records.batch_fetcher import fetcher, leaders, stalls
from raftlog.clients.records.batch_fetcher.broker_threads import Request
from raftlog.clients.records.record_reader import reader
from raftlog.clients.records.record_reader.reader import Events, Reader, Selection

KEY = TopicPartition("t", 0)
OTHER = TopicPartition("t", 1)
SESSION: Any = Fields(addresses=[("host", 9)], known=KnownBrokers(), reach=lambda: ("host", 9))
BROKER = r"broker 7 \(host:9\)"
BATCH_COUNT = 8
SECONDS_MAX = 1000


def batch_at(offset: int, count: int = 1) -> bytes:
    return encode_batch(
        [Record(0, 0, None, b"%3d" % (offset + delta)) for delta in range(count)],
        base_offset=offset,
        leader_epoch=0,
    )


class Broker:
    """Stands in for a reader's links and its clock.

    It sends the bytes of KEY unchecked, and OTHER always has a new record.

    As Kafka, it searches the headers from an index entry on. Its index was built before any damage.
    """

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        batches: Sequence[bytes],
        *,
        per_fetch: int,
        per_entry: int = 1,
    ) -> None:
        self.batches = list(batches)
        self.end_offset = parse_header(batches[-1]).end_offset
        self.error_codes: list[int] = []
        self.sends_nothing_at: int | None = None
        self.is_compacted = False
        monkeypatch.setattr(reader, "may_have_gaps", lambda _session, _topic: self.is_compacted)
        self.warnings: list[str] = []
        self._index = {
            parse_header(batches[number]).base_offset: number
            for number in range(0, len(batches), per_entry)
        }
        self._per_fetch = per_fetch
        self._requests: list[Request] = []
        self.send = self._requests.append
        self.now_s = 0.0
        self.addresses = ()
        monkeypatch.setattr(fetcher, "BrokerThreads", lambda *_: self)
        for module in (fetcher, leaders, reader):
            monkeypatch.setattr(module, "monotonic_s", lambda: self.now_s)

    def receive(self, _wait_s: float) -> tuple[Request, Any] | None:
        self.now_s += 0.1
        assert self.now_s < SECONDS_MAX, "the reader hangs"
        if not self._requests:
            return None
        request = self._requests.pop(0)
        if request.api_key == ApiKey.METADATA:
            partitions = [
                Fields(partition_index=number, leader_id=7, leader_epoch=0) for number in (0, 1)
            ]
            topic = Fields(name="t", topic_id=UUID(int=1), error_code=0, partitions=partitions)
            return request, Fields(brokers=[Fields(node_id=7, host="host", port=9)], topics=[topic])
        items = [
            self._fetched(wanted["partition"], wanted["fetch_offset"])
            for wanted in request.fields["topics"][0]["partitions"]
        ]
        return request, Fields(
            error_code=0,
            session_id=0,
            throttle_time=0,
            responses=[Fields(topic="t", topic_id=None, partitions=items)],
        )

    def _fetched(self, partition: int, offset: int) -> Fields:
        item = Fields(
            partition_index=partition,
            error_code=0,
            diverging_epoch=None,
            records=b"",
            high_watermark=self.end_offset,
        )
        if partition == OTHER.partition:
            item.records = batch_at(offset)
            item.high_watermark = offset + 1
        elif self.error_codes:
            item.error_code = self.error_codes.pop(0)
        elif offset > self.end_offset:
            item.error_code = Code.OFFSET_OUT_OF_RANGE
        elif offset not in (self.end_offset, self.sends_nothing_at):
            first = max(
                (number for base_offset, number in self._index.items() if base_offset <= offset),
                default=0,
            )
            while (
                first < len(self.batches) and parse_header(self.batches[first]).last_offset < offset
            ):
                first += 1
            item.records = b"".join(self.batches[first : first + self._per_fetch])
        return item

    def flip(self, number: int, *, field_end: int, bit: int) -> None:
        damaged = bytearray(self.batches[number])
        damaged[field_end - 1 - bit // 8] ^= 1 << bit % 8
        self.batches[number] = bytes(damaged)

    def read(self, *, follows_other: bool = False) -> Iterator[int]:
        """Yield the true offsets of the records of KEY, which are their values."""
        events = Events()
        events.warn = self.warnings.append
        reading = Reader(SESSION, ["t"], events=events)
        starts = {KEY: 0, OTHER: 0} if follows_other else {KEY: 0}
        reading.assign(starts, {KEY: self.end_offset})
        for record in reading.records(Selection(follow=follows_other)):
            if record.partition == KEY.partition:
                yield int(record.value)


def read_until_error(broker: Broker, pattern: str, **options: bool) -> list[int]:
    offsets: list[int] = []
    with pytest.raises(ClientError, match=pattern):
        offsets.extend(broker.read(**options))
    return offsets


@pytest.mark.parametrize("record_count", [1, 5], ids="record_count={}".format)
@pytest.mark.parametrize("per_fetch", [1, 3, BATCH_COUNT], ids="per_fetch={}".format)
def test_a_flipped_base_offset_skips_nothing(
    monkeypatch: pytest.MonkeyPatch, record_count: int, per_fetch: int
) -> None:
    for number in range(1, BATCH_COUNT):
        for bit in (0, 1, 2, 3, 4, 9, 62, 63):
            batches = [batch_at(each * record_count, record_count) for each in range(BATCH_COUNT)]
            broker = Broker(monkeypatch, batches, per_fetch=per_fetch)
            broker.flip(number, field_end=8, bit=bit)
            offset = number * record_count
            if (
                number % per_fetch == 0
                and parse_header(broker.batches[number]).last_offset < offset
            ):
                # The broker's own search passes the batch, as in a gap of compaction.
                if number < BATCH_COUNT - 1:
                    assert len(list(broker.read())) == (BATCH_COUNT - 1) * record_count
                    (warning,) = broker.warnings
                    assert warning.startswith(
                        f"t-0: broker 7 (host:9) has no records from offset {offset} to "
                        f"{offset + record_count - 1}."
                    )
                continue
            offsets = read_until_error(
                broker, f"t-0: the batch at offset {offset} can't be read: .*{BROKER}"
            )
            assert offsets == list(range(offset))


@pytest.mark.parametrize("bit", [0, 3, 5, 12, 31], ids="bit={}".format)
@pytest.mark.parametrize("follows_other", [False, True], ids="follows_other={}".format)
def test_a_flipped_length_does_not_hang(
    monkeypatch: pytest.MonkeyPatch, bit: int, follows_other: bool
) -> None:
    broker = Broker(
        monkeypatch, [batch_at(offset) for offset in range(BATCH_COUNT)], per_fetch=BATCH_COUNT
    )
    broker.flip(3, field_end=12, bit=bit)
    assert read_until_error(
        broker, f"t-0: the batch at offset 3 can't be read: .*{BROKER}", follows_other=follows_other
    ) == [0, 1, 2]


@pytest.mark.parametrize("follows_other", [False, True], ids="follows_other={}".format)
def test_a_broker_that_sends_nothing_is_named(
    monkeypatch: pytest.MonkeyPatch, follows_other: bool
) -> None:
    # It would ask a real cluster for more reasons.
    monkeypatch.setattr(Reader, "_check_silence", lambda *_: None)
    broker = Broker(monkeypatch, [batch_at(offset) for offset in range(BATCH_COUNT)], per_fetch=1)
    broker.sends_nothing_at = 3
    assert read_until_error(
        broker, f"t-0: {BROKER} sends no records for offset 3", follows_other=follows_other
    ) == [0, 1, 2]
    assert broker.now_s > reader.SILENCE_S_MAX + stalls.STALL_S
    assert len(broker.warnings) == 1


@pytest.mark.parametrize("per_fetch", [1, 2, BATCH_COUNT], ids="per_fetch={}".format)
@pytest.mark.parametrize("per_entry", [1, 3], ids="per_entry={}".format)
def test_the_gaps_of_compaction_are_valid(
    monkeypatch: pytest.MonkeyPatch, per_fetch: int, per_entry: int
) -> None:
    offsets = [2, 3, 10, 500, 501, 503, 900]
    broker = Broker(
        monkeypatch,
        [batch_at(offset) for offset in offsets],
        per_fetch=per_fetch,
        per_entry=per_entry,
    )
    broker.is_compacted = True
    assert list(broker.read()) == offsets
    assert not broker.warnings


def test_a_batch_may_be_compacted_away_before_it_is_confirmed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    broker = Broker(
        monkeypatch, [batch_at(offset) for offset in (0, 5, 9)], per_fetch=1, per_entry=3
    )
    fetched = broker._fetched

    def compacting(partition: int, offset: int) -> Fields:
        if offset == 5:
            del broker.batches[1]
        return fetched(partition, offset)

    monkeypatch.setattr(broker, "_fetched", compacting)
    assert list(broker.read()) == [0, 9]


def test_a_storage_error_is_retried_while_the_broker_repairs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    broker = Broker(monkeypatch, [batch_at(0), batch_at(1)], per_fetch=1)
    broker.error_codes = [Code.KAFKA_STORAGE_ERROR] * 10
    assert list(broker.read()) == [0, 1]


@pytest.mark.parametrize(
    "code", [Code.KAFKA_STORAGE_ERROR, Code.CORRUPT_MESSAGE], ids=lambda code: code.name
)
def test_a_lasting_error_also_ends_a_reader_that_follows(
    monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    broker = Broker(monkeypatch, [batch_at(0)], per_fetch=1)
    broker.error_codes = [code] * 10_000
    assert read_until_error(broker, f"t-0: {BROKER} can't read offset 0", follows_other=True) == []
    assert (broker.now_s > reader.SILENCE_S_MAX) == (code == Code.KAFKA_STORAGE_ERROR)
