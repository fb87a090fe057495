"""Turns the answer to a Fetch into records.

Only one batch is unpacked at a time, because 100 kB of zstd may be gigabytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Final, NamedTuple

from raftlog.base import compiled
from raftlog.base.errors import CorruptMessage, MessageTooLarge, RaftlogError
from raftlog.base.ids import NO_LEADER_EPOCH, TopicPartition
from raftlog.base.protocol.aborts import Aborts
from raftlog.base.protocol.batches import (
    COMPRESSION_MASK,
    HEADER_BYTES,
    LOG_APPEND_TIME,
    MAGIC,
    MAGIC_POSITION,
    BatchHeader,
    parse_header,
    verify,
)
from raftlog.base.protocol.compression import decompress_bounded
from raftlog.base.protocol.record_fields import read_varint
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.text.record_types import Consumed

from .batch_order import Order, check_order
from .old_formats import as_batch, merged_size_at, message_size_at, old_records

# The limit for a compressed batch when it is unpacked. librdkafka has the same limit for zstd.
BATCH_BYTES_MAX: Final = 100_000_000
EXPECTED_RATIO_MAX: Final = 32  # One batch of zeros must not give the next one a huge buffer.

_read_run: Final = compiled.standalone().read_run  # From record_fields.py, compiled if possible.


class DamagedBatch(ClientError):
    """A batch can't be read, and another try will not change that."""


class _MalformedRecords(CorruptMessage):
    """The records of a batch can't be read, although its CRC is correct."""

    code = CorruptMessage.code

    def __init__(self, reason: object, header: BatchHeader) -> None:
        super().__init__(str(reason))
        self.end_offset = header.end_offset


def _skip_advice(key: TopicPartition, end_offset: int) -> str:
    """Return advice for a malformed batch. All replicas have the same, so no repair helps."""
    place = with_options([key.topic], "--partition", key.partition, "--offset", end_offset)
    consume = shell_command("raftlog", "consume", *place)
    reset = shell_command(
        *("raftlog", "groups", "reset-offsets", "GROUP"),
        *(f"--topic={key.topic}:{key.partition}", "--to-offset", end_offset, "--execute"),
    )
    return (
        "Its CRC is correct, so its producer wrote it like this. "
        f"Read the records after it with `{consume}`, or move a group past it with `{reset}`"
    )


def scrub_advice(key: TopicPartition) -> str:
    """Return advice for a damaged batch.

    A broker sends batches without checking them, so it may not know of the damage.
    """
    command = shell_command("raftlog", "cluster", "scrub", names=[key.topic])
    return f"Run `{command}`: it checks the files, and repairs them from an intact copy"


def unreadable(key: TopicPartition, offset: int, reason: object, broker: str) -> DamagedBatch:
    """Return the error for a damaged batch. `broker` names its sender, or is empty."""
    source = f"; it came from {broker}" if broker else ""
    problem = f"{key}: the batch at offset {offset} can't be read: {reason}{source}"
    if isinstance(reason, _MalformedRecords):
        return DamagedBatch(f"{problem}. {_skip_advice(key, reason.end_offset)}")
    return DamagedBatch(f"{problem}. {scrub_advice(key)}")


class Packed(NamedTuple):
    """The records of one batch as bytes, without compression.

    Only those from the offset `start` to `end` are wanted.
    """

    content: bytes
    header: BatchHeader
    key: TopicPartition
    start: int
    end: int
    broker: str = ""

    def records(self) -> list[Consumed]:
        """Return the wanted records. Raises ClientError."""
        try:
            return list(chain.from_iterable(_runs(self)))
        except RaftlogError as error:
            raise unreadable(self.key, self.start, error, self.broker) from None


class CommittedBatches(NamedTuple):
    """Batches with records, as they were fetched. The response goes on to `end_offset`.

    `compacted_offset` is the last offset whose record is gone, or -1 if there is none.
    """

    batches: list[tuple[BatchHeader, bytes | memoryview]]
    end_offset: int
    compacted_offset: int
    size_bytes: int


def _compacted_offset(header: BatchHeader, next_offset: int) -> int:
    """Return the last offset that may be gone from `next_offset` to the batch's end, or -1."""
    # A marker without a producer is what raftlog sends in place of empty batches.
    is_skip = header.is_control and header.producer_id < 0
    if header.record_count <= header.last_offset_delta or is_skip:
        return header.last_offset
    return header.base_offset - 1 if header.base_offset > next_offset else -1


class Batches:
    """The records in some batches of a partition, from an offset on.

    `aborted` has the first offset and the producer id of each transaction to leave out. `broker`
    names the sender in errors. `order` limits how much of `data` is read. By default, that is the
    complete batches before the first damaged header.
    """

    def __init__(
        self,
        key: TopicPartition,
        data: bytes,
        start: int,
        *,
        aborted: Sequence[tuple[int, int]] = (),
        broker: str = "",
        order: Order | None = None,
    ) -> None:
        self.key = key
        self.broker = broker
        self._expected_ratio = 0  # How many times larger the next batch may be when decompressed.
        self._order = order or check_order(data, start).complete
        self.offset = start  # Where the current batch begins, or `start` if that is later.
        self.end_offset = start  # Where it ends.
        self.leader_epoch = -1  # The leader epoch of the current batch.
        self.compacted_offset = -1  # As in CommittedBatches, for the batches that were opened.
        self.size_bytes = len(data)
        self.unpacked_bytes = 0  # The size of what was opened so far, without compression.
        self._data = data
        self._aborted = aborted

    def checked(self, end: int | None = None) -> Iterator[Consumed]:
        """Like `until`, with the size limit of `consume`. Raises ClientError."""
        return chain.from_iterable(self.runs(end))

    def runs(self, end: int | None, times_ms: range | None = None) -> Iterator[list[Consumed]]:
        """Like `checked`, but yield lists of records, each from one batch. A list may be empty.

        With `times_ms`, only the records with these timestamps are yielded.
        """
        since_ms = 0 if times_ms is None else times_ms.start
        with self._as_client_errors():
            for each in self._opened(end, BATCH_BYTES_MAX, since_ms=since_ms):
                if times_ms is None:
                    yield from _runs(each)
                elif not isinstance(each, Packed) or _may_have_earlier(each, times_ms.stop):
                    yield from (_within(run, times_ms) for run in _runs(each))

    def packed(self, end: int) -> Iterator[Packed | Consumed]:
        """Like `checked`, but yield whole batches.

        Only messages from before Kafka 0.11 come one by one.
        """
        with self._as_client_errors():
            yield from self._opened(end, BATCH_BYTES_MAX)

    def committed(self) -> CommittedBatches:
        """Return the committed batches, checked but not unpacked. Raises ClientError.

        Messages from before Kafka 0.11 become batches. If a header is damaged, only the
        batches before it are returned, and fetching from there raises.
        """
        data = memoryview(self._data)
        aborts = Aborts(self._aborted)
        batches: list[tuple[BatchHeader, bytes | memoryview]] = []
        next_offset = self.offset
        compacted_offset = -1
        position = 0
        with self._as_client_errors():
            while position < self._order.size_bytes:
                if data[position + MAGIC_POSITION] < MAGIC:
                    size_bytes = merged_size_at(data[: self._order.size_bytes], position)
                    found = self._converted(data[position : position + size_bytes])
                else:
                    header = verify(data, position)
                    size_bytes = header.size_bytes
                    found = [(header, data[position : position + size_bytes])]
                position += size_bytes

                for header, batch in found:
                    compacted_offset = max(compacted_offset, _compacted_offset(header, next_offset))
                    next_offset = max(next_offset, header.end_offset)
                    if not aborts.is_hidden(header) and header.record_count:
                        batches.append((header, batch))
            if self._order.problem is not None and not position:
                raise CorruptMessage(self._order.problem)
        return CommittedBatches(batches, next_offset, compacted_offset, position)

    def _converted(self, messages: memoryview) -> list[tuple[BatchHeader, bytes | memoryview]]:
        batch = as_batch(messages, self.key, size_bytes_max=BATCH_BYTES_MAX)
        return [(parse_header(batch), batch)] if batch else []

    @contextmanager
    def _as_client_errors(self) -> Iterator[None]:
        try:
            yield
        except MessageTooLarge:
            reason = (
                f"the batch at offset {self.offset} has more than {BATCH_BYTES_MAX // 10**6} MB "
                "when it is unpacked"
            )
            raise ClientError(
                f"{self.key}: {reason}; the records after it begin at offset {self.end_offset}"
            ) from None
        except RaftlogError as error:
            raise unreadable(self.key, self.offset, error, self.broker) from None

    def until(self, end: int | None = None, *, size_bytes_max: int) -> Iterator[Consumed]:
        """Yield the records before `end`.

        Later batches are not unpacked. Afterwards, `offset` says where to continue.

        Raises RaftlogError, and MessageTooLarge if a compressed batch has more than
        `size_bytes_max` when it is unpacked.
        """
        for each in self._opened(end, size_bytes_max):
            yield from chain.from_iterable(_runs(each))

    def _opened(
        self, end: int | None, size_bytes_max: int, *, since_ms: int = 0
    ) -> Iterator[Packed | Consumed]:
        """Yield the decompressed batches, except control batches and aborted transactions.

        Batches whose records are all older than `since_ms` are left out, too.
        """
        data = self._data
        position = 0
        size_bytes = self._order.size_bytes
        aborts = Aborts(self._aborted)
        while position < size_bytes:
            start = position
            if data[start + MAGIC_POSITION] < MAGIC:
                position += message_size_at(data, start)
                yield from self._old_records(memoryview(data)[start:position], end, size_bytes_max)
                continue
            if end is not None and int.from_bytes(data[position : position + 8]) >= end:
                if self.offset < end:
                    self.compacted_offset = end - 1
                self.offset = end
                return

            header = verify(data, start)
            position += header.size_bytes
            self.leader_epoch = header.leader_epoch
            if (compacted_offset := _compacted_offset(header, self.offset)) >= 0:
                self.compacted_offset = compacted_offset
            self.end_offset = header.base_offset + header.last_offset_delta + 1
            # Some producers leave the greatest timestamp at -1.
            is_old = 0 <= header.max_timestamp_ms < since_ms
            if not aborts.is_hidden(header) and self.end_offset > self.offset and not is_old:
                content = data[start + HEADER_BYTES : position]
                if header.attributes & COMPRESSION_MASK:
                    content = self._decompressed(header, content, size_bytes_max)
                self.unpacked_bytes += len(content)
                wanted_end = self.end_offset if end is None else min(end, self.end_offset)
                yield Packed(content, header, self.key, self.offset, wanted_end, self.broker)
            self.offset = max(self.offset, self.end_offset)

        # Report a damaged header only after the intact batches, and only if the reader needs it.
        if self._order.problem is not None and (end is None or self.offset < end):
            raise CorruptMessage(self._order.problem)

    def _old_records(
        self, message: memoryview, end: int | None, size_bytes_max: int
    ) -> Iterator[Consumed]:
        """Yield the wanted records of a message from before Kafka 0.11."""
        self.end_offset = int.from_bytes(message[:8]) + 1
        self.leader_epoch = NO_LEADER_EPOCH
        if self.end_offset > self.offset and (end is None or self.offset < end):
            wanted = range(self.offset, self.end_offset if end is None else end)
            next_offset = self.offset
            for record in old_records(message, self.key, size_bytes_max=size_bytes_max):
                if record.offset > next_offset:
                    self.compacted_offset = record.offset - 1
                next_offset = max(next_offset, record.offset + 1)
                if record.offset in wanted:
                    self.unpacked_bytes += len(record.key or b"") + len(record.value or b"")
                    yield record
        self.offset = max(self.offset, self.end_offset)

    def _decompressed(self, header: BatchHeader, payload: bytes, size_bytes_max: int) -> bytes:
        try:
            content = decompress_bounded(
                payload,
                header.compression,
                size_bytes_max=size_bytes_max,
                expected_bytes=len(payload) * self._expected_ratio,
            )
        except CorruptMessage as error:
            raise _MalformedRecords(error, header) from None
        # Neighbouring batches compress alike. A guess that is too small repeats the work.
        ratio = len(content) // max(len(payload), 1)
        self._expected_ratio = min(ratio + 2, EXPECTED_RATIO_MAX)
        return bytes(content)


def _may_have_earlier(packed: Packed, time_ms: int) -> bool:
    """False if no record of a batch is older than `time_ms`.

    A header lacks the lowest timestamp. But a record that is older than the base timestamp has a
    negative delta, and looking only at that sign is much faster than unpacking the record.
    """
    content, header, *_ = packed
    if header.attributes & LOG_APPEND_TIME:
        return header.max_timestamp_ms < time_ms
    if header.base_timestamp_ms < time_ms:
        return True
    at = 0
    try:
        for _ in range(header.record_count):
            if (byte := content[at]) < 0x80:
                size = byte >> 1
                at += 1
            elif (second := content[at + 1]) < 0x80:
                size = (byte - 0x80 >> 1) + (second << 6)
                at += 2
            else:
                size, at = read_varint(content, at)
            if content[at + 1] & 1:
                return True
            at += size
    except IndexError, CorruptMessage:
        return True  # `_runs` reports the damage.
    return at != len(content)


def _within(run: list[Consumed], times_ms: range) -> list[Consumed]:
    return [each for each in run if each.timestamp_ms is not None and each.timestamp_ms in times_ms]


def _runs(opened: Packed | Consumed) -> Iterator[list[Consumed]]:
    """Yield the wanted records of a batch. Raises CorruptMessage after the intact ones."""
    if not isinstance(opened, Packed):
        yield [opened]
        return
    content, header, key, start, end, _ = opened
    fixed_ms = header.max_timestamp_ms if header.attributes & LOG_APPEND_TIME else None
    left = header.record_count
    at = 0
    while left > 0:
        run, at, left, problem = _read_run(
            content, at, left, header, start, end, fixed_ms, key, Consumed
        )
        yield run
        if problem:
            raise _MalformedRecords(problem, header)
    if at != len(content):
        problem = f"it has more than the {header.record_count} records that it claims"
        raise _MalformedRecords(problem, header)
