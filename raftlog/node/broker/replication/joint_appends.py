"""Appends the batches that several clients sent to one partition together.

They share one write, one advance of the high watermark and one wait for acknowledgements. Only
ordinary batches are gathered, as defined in `JointAppends.take`. All others go through
`ReplicaManager.append`, which first appends what is gathered, so the order of arrival is kept.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final, Protocol

from raftlog.base.environment import Clock
from raftlog.base.errors import ApiError
from raftlog.base.ids import Offset, ProducerId
from raftlog.base.protocol.batches import (
    COMPRESSION_MASK,
    CRC_START,
    HEADER_BYTES,
    PREFIX_BYTES,
    SEQUENCE_END,
    TRANSACTIONAL,
    CheckedBatch,
    sole_batch,
)
from raftlog.base.protocol.codec_calls import DECOMPRESSED_INLINE_BYTES_MAX
from raftlog.base.protocol.produced_content import decompressed_payload
from raftlog.base.protocol.record_scan import STEP_ITEMS
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.replication.validation_scheduler import TURN_WORK_MAX, codec_work
from raftlog.node.core.log.intake import Intake
from raftlog.node.core.log.producers import NextBatch

# A gathered batch is copied. A larger one is cheaper to write straight from the receive buffer.
BATCH_BYTES_MAX: Final = 32 * 1024
# For all partitions together. Beyond it, batches are appended before the event loop's turn ends.
GATHERED_BYTES_MAX: Final = 1024 * 1024

# Indexes of the fields of `BatchHeader`. The headers here are plain tuples, which are faster.
_LENGTH: Final = 1
_ATTRIBUTES: Final = 5
_BASE_TIMESTAMP: Final = 7
_MAX_TIMESTAMP: Final = 8
_PRODUCER_ID: Final = 9
_PRODUCER_EPOCH: Final = 10
_BASE_SEQUENCE: Final = 11
_RECORD_COUNT: Final = 12

type Acks = tuple[int, int]
"""A request's acks, 1 (this replica) or -1 (all in the ISR), and its timeout in ms."""
_REQUIRED_ACKS: Final = 0  # An index into `Acks`.


class Sender(Protocol):
    """A produce request, or its part for one partition."""

    acks: Acks

    def acknowledged(self, first_offset: Offset, log_start_offset: Offset) -> None:
        """The batch is in the log and has all the acks that it needs."""

    def failed(self, error: Exception) -> None:
        """The batch was not appended, or not acknowledged in time."""

    def timeout_left_ms(self, timeout_ms: int) -> int:
        """Return how much longer the overdue batch may wait for its acks."""


class JointAppends:
    """The batches that have arrived for all partitions since the last `append`.

    The clocks are read once for all of them.
    """

    __slots__ = (
        "_clock",
        "_gathered",
        "_item_work",
        "_validation_scheduler",
        "now_ms",
        "now_wall_ms",
        "replicas",
        "shares_flush",
        "size_bytes",
        "turn_work",
    )

    def __init__(self, replicas: ReplicaManager, clock: Clock) -> None:
        self.replicas = replicas
        self._clock = clock
        self._validation_scheduler = replicas.validation_scheduler
        self._item_work: int = replicas.validation_scheduler.item_work
        # For validating batches. The caller resets it after each turn of the loop.
        self.turn_work = 0
        self.shares_flush = False  # True if several batches of the last append wait for one flush.
        self._gathered: dict[Partition, Gathered] = {}
        self.size_bytes = 0
        self.now_ms = self.now_wall_ms = 0

    def take(
        self,
        partition: Partition,
        frame: bytes,
        start: int,
        end: int,
        sender: Sender,
        is_transactional: bool,
    ) -> bool:
        """Gather `frame[start:end]` for the next append. Return False if the batch is not ordinary.

        An ordinary batch has no producer id, or is the next batch of a known producer. It is also
        valid, and the topic's config does not require changing it. The caller passes any other
        batch to `ReplicaManager.append`, which checks it in full and finds the error, if any.

        `is_transactional` describes the request, not the batch. A batch that is to be validated is
        ordinary only if its records can be checked at once.
        """
        leading = partition.leading
        intake = partition.intake
        size_bytes = end - start
        if (
            leading is None
            or leading.is_suspended
            or partition.offline
            or size_bytes > BATCH_BYTES_MAX
            or size_bytes > intake.unchanged_bytes_max
        ):
            return False
        if (
            len(leading.isr) < partition.min_insync_replicas
            and sender.acks[_REQUIRED_ACKS] == -1
            and not partition.has_enough_replicas()
        ):
            return False
        batch = sole_batch(frame, start, end)
        if batch is None:
            return False

        gathered = self._gathered.get(partition)
        if gathered is None:
            if not self._gathered:
                self.now_ms = self._clock.monotonic_ms()
                self.now_wall_ms = self._clock.wall_ms()
            gathered = partition.gathered = self._gathered[partition] = Gathered(self, partition)

        header, _ = batch
        attributes = header[_ATTRIBUTES]
        producer_id = header[_PRODUCER_ID]
        gathered_bytes = gathered.size_bytes + size_bytes
        if gathered_bytes > intake.segment_bytes:  # One write goes to one segment.
            return False

        if producer_id >= 0:
            epoch = header[_PRODUCER_EPOCH]
            sequence = header[_BASE_SEQUENCE]
            in_transaction = attributes & TRANSACTIONAL != 0
            # The log's producer state does not include the gathered batches yet.
            expected = gathered.next_batches.get(producer_id)
            if expected is None:
                expected = partition.log.producers.next_batch(producer_id)
            if (epoch, sequence, in_transaction) != expected:
                return False
            if in_transaction and not is_transactional:
                return False
            next_sequence = (sequence + header[_RECORD_COUNT]) % SEQUENCE_END
            gathered.next_batches[producer_id] = (epoch, next_sequence, in_transaction)
        elif attributes & TRANSACTIONAL:
            return False

        gathered.batches.append(batch)
        gathered.senders.append((sender, header[_RECORD_COUNT]))
        gathered.size_bytes = gathered_bytes
        self.size_bytes += size_bytes

        if not self._validation_scheduler.validates_all and intake.is_closed(
            attributes, header[_BASE_TIMESTAMP], header[_MAX_TIMESTAMP], self.now_wall_ms
        ):
            return True
        if self._is_valid(intake, batch):
            return True
        self.give_back(partition)
        return False

    def _is_valid(self, intake: Intake, batch: CheckedBatch) -> bool:
        """Check a batch's records. Return False if the batch needs the general path."""
        if self.turn_work >= TURN_WORK_MAX:
            return False
        header, content = batch
        attributes = header[_ATTRIBUTES]
        codec = attributes & COMPRESSION_MASK
        record_count = header[_RECORD_COUNT]
        # Count the work first, because a failed attempt takes time, too.
        self.turn_work += (record_count + 1) * self._item_work

        start = HEADER_BYTES - CRC_START
        if codec:
            payload = memoryview(content)[start:]
            try:
                content, has_flawed_framing = decompressed_payload(
                    payload, codec, size_bytes_max=DECOMPRESSED_INLINE_BYTES_MAX, is_trial=True
                )
            except ApiError:
                self.turn_work += codec_work(codec, len(payload), DECOMPRESSED_INLINE_BYTES_MAX)
                return False
            self.turn_work += codec_work(codec, len(payload), len(content))
            if has_flawed_framing:
                return False
            start = 0

        header_count = intake.usual_header_count(
            content,
            start,
            record_count,
            attributes,
            header[_BASE_TIMESTAMP],
            header[_MAX_TIMESTAMP],
            self.now_wall_ms,
        )
        if header_count < 0:
            self.turn_work += STEP_ITEMS * self._item_work
            return False
        if header_count:
            self.turn_work += header_count * self._item_work
        return True

    def give_back(self, partition: Partition) -> None:
        """Forget the last batch that was taken for a partition."""
        gathered = self._gathered[partition]
        header, _ = gathered.batches.pop()
        gathered.senders.pop()
        gathered.size_bytes -= header[_LENGTH] + PREFIX_BYTES
        producer_id = header[_PRODUCER_ID]
        if producer_id >= 0:
            # The same batch is expected from this producer again.
            gathered.next_batches[producer_id] = (
                header[_PRODUCER_EPOCH],
                header[_BASE_SEQUENCE],
                header[_ATTRIBUTES] & TRANSACTIONAL != 0,
            )

    def are_behind_flushes(self) -> bool:
        """Return whether there are batches, and each of them must wait for a flush in progress."""
        for each in self._gathered.values():
            if not each.is_behind_flush():
                return False
        return bool(self._gathered)

    def append(self) -> None:
        """Append all batches, and tell their senders."""
        gathered = self._gathered
        self._gathered = {}
        self.size_bytes = 0
        self.shares_flush = False
        for partition, each in gathered.items():
            is_group = len(each.batches) > 1
            each.append()
            partition.gathered = None
            if is_group and not partition.log.is_settled:
                self.shares_flush = True


class Gathered:
    """The batches that have arrived for one partition since its last append."""

    __slots__ = ("_joint", "_partition", "batches", "next_batches", "senders", "size_bytes")

    def __init__(self, joint: JointAppends, partition: Partition) -> None:
        self._joint = joint
        self._partition = partition
        self.batches: list[CheckedBatch] = []
        self.size_bytes = 0
        # The sender of each batch, and the number of its records.
        self.senders: list[tuple[Sender, int]] = []
        # The next batch of each producer that has one here.
        self.next_batches: dict[ProducerId, NextBatch] = {}

    def is_behind_flush(self) -> bool:
        """Return whether these batches need all replicas, which still flush the previous ones."""
        partition = self._partition
        leading = partition.leading
        return (
            partition.log.config.flush_messages == 1
            and leading is not None
            and leading.high_watermark < partition.gathered_end_offset
            and all(sender.acks[_REQUIRED_ACKS] == -1 for sender, _ in self.senders)
        )

    def append(self) -> None:
        """Append all batches, and tell their senders."""
        batches = self.batches
        senders = self.senders
        partition = self._partition
        joint = self._joint
        # Forget the expected sequences: another append may bring a batch or a transaction marker of
        # these producers.
        if self.next_batches:
            self.next_batches = {}
        if not batches:
            return
        self.batches = []
        self.senders = []
        size_bytes = self.size_bytes
        self.size_bytes = 0
        try:
            joint.replicas.space.require_room(partition, size_bytes, joint.now_ms)
            appended = joint.replicas.append_gathered(
                partition, batches, joint.now_ms, joint.now_wall_ms
            )
        except Exception as error:
            for sender, _ in senders:
                sender.failed(error)
            return

        offset, last_offset, _, _, log_start_offset, _ = appended
        # If the leader is the only member of the ISR, the append itself may commit the batches.
        if last_offset < (partition.leading or partition.role).high_watermark:
            for sender, count in senders:
                sender.acknowledged(offset, log_start_offset)
                offset += count
            return

        # Senders with the same acks and timeout share one wait. Nearly all clients have the same.
        waiting: dict[Acks, list[tuple[Sender, Offset]]] = {}
        for sender, count in senders:
            acks = sender.acks
            if acks[_REQUIRED_ACKS] == 1:
                partition.note_early_ack(offset, offset + count)
            if acks[_REQUIRED_ACKS] == 1 and last_offset < partition.log.settled_offset:
                sender.acknowledged(offset, log_start_offset)
            elif acks in waiting:
                waiting[acks].append((sender, offset))
            else:
                waiting[acks] = [(sender, offset)]
            offset += count
        for (required_acks, timeout_ms), waits in waiting.items():
            if required_acks == -1:
                partition.gathered_end_offset = last_offset + 1
            on_end = partial(_finish, waits, log_start_offset)
            on_due = partial(_fail_overdue, waits)
            partition.after_acks(appended, required_acks, timeout_ms, on_end, on_due)


def _fail_overdue(waits: list[tuple[Sender, Offset]], error: ApiError, timeout_ms: int) -> int:
    """Fail and remove the senders whose time is over. Return the time until the next one's is."""
    times_ms = []
    remaining = []
    for sender, offset in waits:
        if left_ms := sender.timeout_left_ms(timeout_ms):
            times_ms.append(left_ms)
            remaining.append((sender, offset))
        else:
            asyncio.get_running_loop().call_soon(sender.failed, error)
    waits[:] = remaining
    return min(times_ms, default=0)


def _finish(
    waits: Sequence[tuple[Sender, Offset]], log_start_offset: Offset, error: ApiError | None
) -> None:
    """Tell each sender the outcome of the wait. `waits` has the first offset of each batch."""
    if error is None:
        for sender, first_offset in waits:
            sender.acknowledged(first_offset, log_start_offset)
    else:
        # This may run in the middle of a leader change. Respond after it, because the response
        # names the new leader.
        loop = asyncio.get_running_loop()
        for sender, _ in waits:
            loop.call_soon(sender.failed, error)
