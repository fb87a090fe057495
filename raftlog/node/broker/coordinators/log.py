"""Writes a coordinator's records to its partition, and reports the results in log order.

The writes of one iteration of the event loop are combined into as few batches as possible. A write
is never split, so its records are committed together or not at all. A batch is appended without
waiting for the commit of earlier batches.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from itertools import chain
from typing import Any, Final, NamedTuple, Protocol

from raftlog.base.alarm import TIMER_PRECISION_S, Alarm
from raftlog.base.environment import Clock
from raftlog.base.errors import (
    ApiError,
    CoordinatorNotAvailable,
    ErrorCode,
    RequestTimedOut,
    error_for,
)
from raftlog.base.ids import Offset, ProducerEpoch, ProducerId, TopicPartition
from raftlog.base.protocol.batches import batch_of_pairs, encode_pairs
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.coordinators.shard import KeyValue
from raftlog.node.core.coordinators.steps import ITEMS_PER_STEP, Steps
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.core.log.transactions import Verification

WRITE_TIMEOUT_MS: Final = 5000  # Kafka's offsets.commit.timeout.ms.
# About 500 offsets, which take a few milliseconds. A larger write has a batch of its own.
BATCH_BYTES_MAX: Final = 64 * 1024
# If the log commits nothing, further writes are refused, so that memory does not fill up.
WRITES_PENDING_MAX: Final = 10_000
RECORD_OVERHEAD_BYTES: Final = 32


class Writer[Turn](Protocol):
    """Gets the results of writes, in the order of the log. `turn` is what was given to `append`."""

    def committed(self, turn: Turn, first_offset: Offset) -> asyncio.Future[None] | None:
        """Apply a write. If that pauses, return a future, for which later results wait."""

    def failed(self, turn: Turn, error: ApiError) -> None:
        """Handle a write that has failed."""

    def delayed(self, turn: Turn, error: ApiError) -> None:
        """Tell the client to stop waiting. `committed` or `failed` is still called later."""


class ClientTransaction(NamedTuple):
    """The transaction of a client. `verification` is from `ReplicaManager.begin_verification`."""

    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    verification: Verification | None


class TransactionMarker(NamedTuple):
    """The arguments of `ReplicaManager.append_marker`."""

    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    marker: EndMarker
    transaction_version: int


class _Write(NamedTuple):
    """Records that are committed together or not at all. See `append` for `content`."""

    pairs: Sequence[KeyValue]
    turn: Any
    transaction: ClientTransaction | None = None
    content: bytes | None = None

    @property
    def size_bytes(self) -> int:
        return sum(
            [len(key) + len(value or b"") + RECORD_OVERHEAD_BYTES for key, value in self.pairs]
        )


def content_of(pairs: Sequence[KeyValue]) -> Steps[bytes | None]:
    """Return the encoded records of a write that has too many for one step, or else None."""
    if len(pairs) <= ITEMS_PER_STEP:
        return None
    parts = []
    for start in range(0, len(pairs), ITEMS_PER_STEP):
        parts.append(encode_pairs(pairs[start : start + ITEMS_PER_STEP], first_delta=start))
        yield ITEMS_PER_STEP
    return b"".join(parts)


class _Batch(NamedTuple):
    writes: list[_Write]
    appended: asyncio.Future[Any]
    due_s: float  # When its clients get a timeout, in the loop's time.


class CoordinatorLog[Turn]:
    """The writes to one partition in one leader epoch."""

    def __init__(
        self,
        partition: TopicPartition,
        *,
        appends: ReplicaManager,
        clock: Clock,
        writer: Writer[Turn],
    ) -> None:
        self._partition = partition
        self._appends = appends
        self._clock = clock
        self._writer = writer
        self._gathered: list[_Write] = []
        self._batches: deque[_Batch] = deque()
        self._pending_count = 0
        self._is_reporting = False
        # The committed writes that the writer has not got yet, each with its first offset.
        self._unreported: deque[tuple[_Write, Offset]] = deque()
        self._loop = asyncio.get_running_loop()
        self._alarm = Alarm(self._report_delays)
        # The number of batches at the front of `_batches` whose clients have got a timeout.
        self._overdue_count = 0

    def append(
        self,
        pairs: Sequence[KeyValue],
        turn: Turn,
        transaction: ClientTransaction | None = None,
        content: bytes | None = None,
    ) -> None:
        """Write records that are committed together or not at all.

        `content` is the result of `content_of`. A write with it gets a batch of its own.

        Raises CoordinatorNotAvailable if too many writes wait.
        """
        self._count_pending_write()
        if not self._gathered:
            self._loop.call_soon(self._flush)
        self._gathered.append(_Write(pairs, turn, transaction, content))

    def _count_pending_write(self) -> None:
        if self._pending_count >= WRITES_PENDING_MAX:
            raise CoordinatorNotAvailable(
                f"{self._pending_count} writes to {self._partition} wait to be committed"
            )
        self._pending_count += 1

    def append_marker(self, end: TransactionMarker, turn: Turn) -> None:
        """Append a transaction marker after all earlier writes. Raises as `append` does."""
        self._count_pending_write()
        self._flush()
        self._track(
            [_Write((), turn)], self._appends.append_marker(self._partition, **end._asdict())
        )

    @property
    def open_writes(self) -> list[asyncio.Future[Any]]:
        """The appends that are neither committed nor failed."""
        return [batch.appended for batch in self._batches if not batch.appended.done()]

    @property
    def is_within_batch(self) -> bool:
        """True if the writer has got only some of the writes of a committed batch."""
        return bool(self._unreported)

    def close(self) -> None:
        """Forget all writes, because the coordinator has resigned.

        The next coordinator learns from the log which of them were committed.
        """
        self._alarm.close()
        self._overdue_count = 0
        self._gathered.clear()
        self._batches.clear()
        self._unreported.clear()

    def _flush(self) -> None:
        gathered = self._gathered
        self._gathered = []
        if len(gathered) == 1:
            self._append(gathered)
            return
        writes: list[_Write] = []
        size_bytes = 0
        for write in gathered:
            write_bytes = write.size_bytes if write.content is None else BATCH_BYTES_MAX
            # A batch has one producer id, so writes of different transactions can't share it.
            if writes and (
                size_bytes + write_bytes > BATCH_BYTES_MAX
                or write.transaction != writes[0].transaction
            ):
                self._append(writes)
                writes = []
                size_bytes = 0
            writes.append(write)
            size_bytes += write_bytes
        if writes:
            self._append(writes)

    def _append(self, writes: list[_Write]) -> None:
        content = writes[0].content
        if content is None:
            content = encode_pairs(chain.from_iterable([write.pairs for write in writes]))
        transaction = writes[0].transaction
        batch = batch_of_pairs(
            content,
            count=sum([len(write.pairs) for write in writes]),
            timestamp_ms=self._clock.wall_ms(),
            transaction=None if transaction is None else transaction[:2],
        )
        verification = None if transaction is None else transaction.verification
        self._track(
            writes, self._appends.append_internal(self._partition, batch, verification=verification)
        )

    def _track(self, writes: list[_Write], appended: asyncio.Future[Any]) -> None:
        due_s = self._alarm.ring_within(WRITE_TIMEOUT_MS)
        self._batches.append(_Batch(writes, appended, due_s))
        appended.add_done_callback(self._ended)

    def _ended(self, appended: asyncio.Future[Any]) -> None:
        if not appended.cancelled():
            # Marks the error as seen. Otherwise asyncio would report it after `close`.
            appended.exception()
        if not self._is_reporting:
            self._report()

    def _report(self) -> None:
        """Report the oldest batch if it has ended.

        Many batches may end at once, so only one is reported in each iteration of the event loop.
        """
        self._is_reporting = False
        if not (self._batches and self._batches[0].appended.done()):
            return
        batch = self._batches.popleft()
        self._is_reporting = True
        self._overdue_count = max(self._overdue_count - 1, 0)
        self._pending_count -= len(batch.writes)
        error = (
            CoordinatorNotAvailable("the write was cancelled")
            if batch.appended.cancelled()
            else batch.appended.exception()
        )
        offset = 0 if error is not None else batch.appended.result().first_offset
        for write in batch.writes:
            if error is None:
                self._unreported.append((write, offset))
                offset += len(write.pairs)
            else:
                self._writer.failed(write.turn, client_error(error))
        self._report_commits()

    def _report_commits(self) -> None:
        """Pass the committed writes of one batch to the writer, and then turn to the next batch."""
        while self._unreported:
            write, offset = self._unreported.popleft()
            applying = self._writer.committed(write.turn, offset)
            if applying is not None:
                applying.add_done_callback(lambda _: self._report_commits())
                return
        self._is_reporting = bool(self._batches)
        if self._batches:
            self._loop.call_soon(self._report)

    def _report_delays(self) -> None:
        """Report the overdue batches, if there are any, and set the alarm for the next deadline."""
        now_s = self._loop.time() + TIMER_PRECISION_S
        while self._overdue_count < len(self._batches):
            batch = self._batches[self._overdue_count]
            if batch.due_s > now_s:
                self._alarm.ring_at(batch.due_s)
                return
            self._overdue_count += 1
            self._delayed(batch.writes)

    def _delayed(self, writes: list[_Write]) -> None:
        error = client_error(
            RequestTimedOut(
                f"a write to {self._partition} was not committed within {WRITE_TIMEOUT_MS} ms"
            )
        )
        for write in writes:
            self._writer.delayed(write.turn, error)


def client_error(error: BaseException) -> ApiError:
    """Return the error for a client whose write has failed, so that it retries in the right way."""
    code = error.code if isinstance(error, ApiError) else ErrorCode.coordinator_not_available
    return error_for(_CLIENT_ERRORS.get(code, code), str(error))


_CLIENT_ERRORS: Final = {
    ErrorCode.unknown_topic_or_partition: ErrorCode.coordinator_not_available,
    ErrorCode.not_enough_replicas: ErrorCode.coordinator_not_available,
    ErrorCode.not_enough_replicas_after_append: ErrorCode.coordinator_not_available,
    ErrorCode.request_timed_out: ErrorCode.coordinator_not_available,
    # The transaction coordinator was unreachable. With this code, clients just wait and retry.
    ErrorCode.network_exception: ErrorCode.coordinator_load_in_progress,
    ErrorCode.not_leader_or_follower: ErrorCode.not_coordinator,
    ErrorCode.fenced_leader_epoch: ErrorCode.not_coordinator,
    ErrorCode.kafka_storage_error: ErrorCode.not_coordinator,
    ErrorCode.message_too_large: ErrorCode.unknown_server_error,
    ErrorCode.record_list_too_large: ErrorCode.unknown_server_error,
}
