"""Clients' batches for one partition that are appended together: one write, one step of the high
watermark, one wait for the acks.

Only ordinary batches are gathered. `JointAppends.take` says which these are; everything else is
appended by `ReplicaManager.append`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

from raftlog.broker.replication.partitions.partition import Partition
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.core.log.producers import NextBatch
from raftlog.environment import Clock
from raftlog.ids import Offset, ProducerId
from raftlog.protocol.batches import (
    PREFIX_BYTES,
    SEQUENCE_END,
    TRANSACTIONAL,
    CheckedBatch,
    sole_batch,
)

if TYPE_CHECKING:
    from raftlog.storage.log.appending import Appended

# A gathered batch is copied. To write a larger one from the receive buffer is cheaper.
BATCH_BYTES_MAX: Final = 32 * 1024
# This counts all partitions. With more, they are appended before the end of the turn.
GATHERED_BYTES_MAX: Final = 1024 * 1024

Acks: TypeAlias = tuple[int, int]
"""A request's acks, 1 (this replica) or -1 (all in the ISR), and its timeout in ms."""


class Sender(Protocol):
    """A produce request, or its part for one partition."""

    acks: Acks

    def acknowledged(self, first_offset: Offset, log_start_offset: Offset) -> None:
        """The batch is in the log and has all the acks that it needs."""

    def failed(self, error: Exception) -> None:
        """The batch was not appended, or not acknowledged in time."""


class JointAppends:
    """The batches that have arrived for all partitions since the last `append`.

    The clocks are read once for all of them.
    """

    __slots__ = ("_clock", "_gathered", "now_ms", "now_wall_ms", "replicas", "size_bytes")

    def __init__(self, replicas: ReplicaManager, clock: Clock) -> None:
        self.replicas = replicas
        self._clock = clock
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
        """Append `frame[start:end]` together with the others, if it is an ordinary batch.

        `is_transactional` describes the request.

        An ordinary batch is the next one of a known producer, or without a producer, and neither
        the topic's config nor an error concerns it. Any other is handled in full by
        `ReplicaManager.append`, which finds the error.
        """
        leading = partition.leading
        intake = partition.intake
        size_bytes = end - start
        if (
            leading is None
            or partition.offline
            or size_bytes > BATCH_BYTES_MAX
            or size_bytes > intake.unchanged_bytes_max
        ):
            return False
        if (
            len(leading.isr) < partition.min_insync_replicas
            and sender.acks[0] == -1
            and not partition.has_enough_replicas()
        ):
            return False
        batch = sole_batch(frame, start, end)
        if batch is None:
            return False
        gathered = self._gathered.get(partition)
        if gathered is None:
            if not self._gathered:
                self.now_ms, self.now_wall_ms = self._clock.monotonic_ms(), self._clock.wall_ms()
            gathered = partition.gathered = self._gathered[partition] = Gathered(self, partition)
        header = batch[0]
        attributes = header[5]
        producer_id = header[9]
        gathered_bytes = gathered.size_bytes + size_bytes  # One write goes to one segment.
        if gathered_bytes > intake.segment_bytes or not intake.is_closed(
            attributes, header[7], header[8], self.now_wall_ms
        ):
            return False
        if producer_id >= 0:
            epoch, sequence, in_transaction = (
                header[10],
                header[11],
                attributes & TRANSACTIONAL != 0,
            )
            expected = gathered.next_batches.get(producer_id) or partition.log.producers.next_batch(
                producer_id
            )
            if (epoch, sequence, in_transaction) != expected or (
                in_transaction and not is_transactional
            ):
                return False
            gathered.next_batches[producer_id] = (
                epoch,
                (sequence + header[12]) % SEQUENCE_END,
                in_transaction,
            )
        elif attributes & TRANSACTIONAL:
            return False
        gathered.batches.append(batch)
        gathered.senders.append((sender, header[12]))
        gathered.size_bytes = gathered_bytes
        self.size_bytes += size_bytes
        return True

    def give_back(self, partition: Partition) -> None:
        """Forget the last batch that was taken for a partition."""
        gathered = self._gathered[partition]
        header, _ = gathered.batches.pop()
        gathered.senders.pop()
        gathered.size_bytes -= header[1] + PREFIX_BYTES
        if header[9] >= 0:
            gathered.next_batches[header[9]] = (
                header[10],
                header[11],
                header[5] & TRANSACTIONAL != 0,
            )

    def append(self) -> None:
        """Append all batches, and tell their senders."""
        gathered = self._gathered
        self._gathered = {}
        self.size_bytes = 0
        for partition, each in gathered.items():
            each.append()
            partition.gathered = None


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

    def append(self) -> None:
        """Append all batches, and tell their senders."""
        batches, senders, partition, joint = (
            self.batches,
            self.senders,
            self._partition,
            self._joint,
        )
        if self.next_batches:
            # The next append may be another one of these producers, or their marker.
            self.next_batches = {}
        if not batches:
            return
        self.batches = []
        self.senders = []
        self.size_bytes = 0
        try:
            appended = joint.replicas.append_gathered(
                partition, batches, joint.now_ms, joint.now_wall_ms
            )
        except Exception as error:
            for sender, _ in senders:
                sender.failed(error)
            return
        offset, last_offset, _, _, log_start_offset, _ = appended
        if last_offset < (partition.leading or partition.role).high_watermark:
            for sender, count in senders:
                sender.acknowledged(offset, log_start_offset)
                offset += count
            return
        waiting: dict[Acks, list[tuple[Sender, Offset]]] = {}  # Nearly all clients have the same.
        for sender, count in senders:
            acks = sender.acks
            if acks[0] == 1 and last_offset < partition.log.settled_offset:
                sender.acknowledged(offset, log_start_offset)
            elif acks in waiting:
                waiting[acks].append((sender, offset))
            else:
                waiting[acks] = [(sender, offset)]
            offset += count
        for (replicas, timeout_ms), those in waiting.items():
            wait = partition.wait_for_disk if replicas == 1 else partition.wait_for_acks
            wait(appended, timeout_ms=timeout_ms).add_done_callback(partial(_finish, those))


def _finish(waits: Sequence[tuple[Sender, Offset]], future: asyncio.Future[Appended]) -> None:
    """The batches have their acks, or this has failed. `waits` has the first offset of each."""
    error = future.exception()
    if error is None:
        log_start_offset = future.result().log_start_offset
        for sender, first_offset in waits:
            sender.acknowledged(first_offset, log_start_offset)
    else:
        assert isinstance(error, Exception)
        for sender, _ in waits:
            sender.failed(error)
