"""Replays the committed records of a partition into a shard.

A *load* replays the whole log into a new shard. After that, the shard *follows* the log, and gets
each new record. Both run in small steps, so that they do not block the event loop.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
import logging
from collections.abc import Generator, Iterable
from contextlib import suppress
from typing import Any, Final, cast

from raftlog.base.errors import ApiError, MessageTooLarge
from raftlog.base.ids import Offset, ProducerId, TopicPartition
from raftlog.base.protocol.batches import NO_PRODUCER_ID, iterate_batches
from raftlog.base.slices import SliceScheduler, Turns
from raftlog.node.broker.replication.committed import PACKED_BYTES_MAX, CommittedLog, LogChanged
from raftlog.node.core.coordinators.shard import Shard, Tenant, TransactionalShard
from raftlog.node.core.coordinators.steps import with_pauses
from raftlog.node.core.log.replay.all_records import TransactionEnd, is_next, records_of
from raftlog.node.core.log.replay.latest_per_key import KeyedRecord, LatestPerKey

# Following decodes every record. With a larger backlog, loading the log again is probably faster.
BACKLOG_RECORDS_MAX: Final = 50_000
# One step decodes this many bytes of records: about twenty committed offsets, in 0.1 ms.
STEP_BYTES: Final = 1024
# A larger value may name thousands of topics, and is decoded in several steps.
LARGE_VALUE_BYTES: Final = 4096
# A long computation is queued in parts, each with the urgency of that moment.
STEPS_PER_JOB: Final = 50
# A load that nothing waits for pauses after this time, for as long. So it uses at most half a core.
BURST_S: Final = 0.01
# `SliceScheduler` runs the smallest job first. Each lower level of urgency adds this to a job's
# size, so a more urgent log goes first however large it is.
URGENCY_BYTES: Final = 2**60

logger = logging.getLogger(__name__)


class Urgency(enum.IntEnum):
    """How soon this broker needs a shard."""

    ELECTED = 0  # It leads the partition.
    PREFERRED = 1  # It is the partition's preferred leader.
    SPARE = 2  # It is any other follower.


class UnreadableRecord(LogChanged):
    """A shard that follows the log has met a record that it can't decode.

    The record may replace an earlier one, which the shard would wrongly keep. A load keeps neither.
    """


class Replayed[AnyShard: Shard[Any]]:
    """A shard that has all records of `log` below `end_offset`, and no others."""

    def __init__(
        self, partition: TopicPartition, log: CommittedLog, shard: AnyShard, urgency: Urgency
    ) -> None:
        self.partition = partition
        self.log = log
        self.shard = shard
        self.urgency = urgency
        self.end_offset = log.start_offset
        # False if the shard may differ from the log. No later coordinator may use it then.
        self.is_exact = True
        self.is_loaded = False
        # The number of records applied to the shard, which is an upper bound for its keys.
        self.applied_count = 0

    def applied(self, first_offset: Offset, count: int) -> None:
        """Note that the coordinator has applied records that it wrote itself.

        A write that seemed to fail may be in the log before them. The shard then lacks its records.
        """
        if first_offset != self.end_offset:
            self.is_exact = False
        self.end_offset = first_offset + count
        self.applied_count += count


class LoadOrder:
    """Decides which loads of a broker may run.

    All loads of partitions that the broker leads run at once. Of the others, one runs only if it is
    the most urgent of all loads.
    """

    def __init__(self) -> None:
        self._loading: list[Replayed[Any]] = []
        self._first: Replayed[Any] | None = None
        self._changed = asyncio.Event()
        self._burst_start_s = 0.0

    def add(self, state: Replayed[Any]) -> None:
        if self._first is None:
            self._burst_start_s = asyncio.get_running_loop().time()
        if self._first is None or state.urgency < self._first.urgency:
            self._first = state
        self._loading.append(state)

    def remove(self, state: Replayed[Any]) -> None:
        self._loading.remove(state)
        self.reorder()

    def reorder(self) -> None:
        """Decide again: an urgency has changed, or a load has ended."""
        self._first = min(self._loading, key=lambda one: one.urgency, default=None)
        # This wakes the loads that wait now, and lets later ones wait again.
        self._changed.set()
        self._changed.clear()

    async def wait_for_turn(self, state: Replayed[Any]) -> None:
        """Return when this load may take its next steps."""
        loop = asyncio.get_running_loop()
        while state.urgency is not Urgency.ELECTED:
            if state is not self._first:
                await self._changed.wait()
                continue
            busy_s = loop.time() - self._burst_start_s
            if busy_s < BURST_S or state.log.is_awaited:
                return
            await asyncio.sleep(min(busy_s, 2 * BURST_S))
            self._burst_start_s = loop.time()


class LogLoader[AnyShard: Shard[Any]]:
    """The loader of all partitions of one tenant on a broker.

    Partitions that this broker leads are loaded together, the smallest first, and a stalled one
    does not block the others. The other partitions are then loaded one at a time. While it runs,
    each load holds one read in memory, and the newest record of each of its keys.
    """

    def __init__(self, tenant: Tenant[AnyShard], slices: SliceScheduler) -> None:
        self._tenant = tenant
        self._slices = slices
        self._is_transactional = isinstance(tenant.new_shard(), TransactionalShard)
        self._beginning = Turns()
        self.order = LoadOrder()

    async def load(self, state: Replayed[AnyShard]) -> None:
        """Replay all committed records into a new shard.

        Raises LogChanged, CorruptMessage, KafkaStorageError, and any error of the shard.
        """
        newest = LatestPerKey(state.end_offset) if self._tenant.newest_only else None
        self.order.add(state)
        try:
            await self.order.wait_for_turn(state)
            # All partitions may be elected at once. Begin only one in each event loop iteration.
            await self._beginning.wait()
            await self._read_log(state, newest)
            if newest is not None:
                await self._run(state, newest.finish())
                records = itertools.chain(newest.pending(), newest.survivors())
                await self._run(state, self._replay(state, records))
            state.is_loaded = True
        finally:
            self.order.remove(state)
            state.log.load_ended()

    async def _read_log(self, state: Replayed[AnyShard], newest: LatestPerKey | None) -> None:
        """Read the committed records into `newest`, or directly into the shard if it is None."""
        left_bytes = state.log.size_bytes
        purge_count = state.log.purge_count
        while True:
            committed_offset = state.log.end_offset
            batches = await state.log.read(state.end_offset)
            if state.log.purge_count != purge_count:
                raise LogChanged(
                    "compaction has removed tombstones or markers, "
                    "perhaps of records that were read"
                )
            if not batches:
                return

            if newest is None:
                await self._run(state, self._replay_batches(state, batches), left_bytes)
            else:
                # If a batch is too large, the next read begins with it and decompresses it.
                with suppress(MessageTooLarge):
                    steps = newest.read(batches, content_bytes_max=PACKED_BYTES_MAX)
                    await self._run(state, steps, left_bytes)
                state.end_offset = newest.end_offset
            left_bytes = max(left_bytes - len(batches), 0)

            # Do not wait for an empty read: a busy partition may never have one.
            if state.end_offset >= committed_offset:
                return
            await self.order.wait_for_turn(state)

    async def follow(self, state: Replayed[AnyShard]) -> None:
        """Replay the records that were committed since the last call. Raises as `load` does.

        A loaded shard needs every record. Without a tombstone it would keep a deleted key, and
        without a marker an open transaction. So a gap in the offsets raises LogChanged. Following
        takes little time, so it has priority over all loads.
        """
        while batches := await state.log.read(state.end_offset):
            backlog = state.log.end_offset - state.end_offset
            if self._tenant.newest_only and backlog > max(BACKLOG_RECORDS_MAX, state.applied_count):
                raise LogChanged(f"{backlog} records are left")
            await self._slices.run(self._replay_batches(state, batches), size=state.urgency)

    async def _run(
        self, state: Replayed[AnyShard], steps: Generator[None], left_bytes: int = 0
    ) -> None:
        """Run a part of a load, with a lower priority than any `follow`."""
        while await self._slices.run(
            _job(steps), size=state.urgency * URGENCY_BYTES + len(Urgency) + left_bytes
        ):
            await self.order.wait_for_turn(state)

    def _replay_batches(self, state: Replayed[AnyShard], batches: bytes) -> Generator[None]:
        for header, batch in iterate_batches(batches):
            if state.is_loaded and not is_next(header, state.end_offset):
                raise LogChanged(f"compaction has removed records after offset {state.end_offset}")
            try:
                yield from self._replay(
                    state, records_of(header, batch, content_bytes_max=PACKED_BYTES_MAX)
                )
            except MessageTooLarge:
                return  # The next read begins with this batch, and decompresses it.
            state.end_offset = header.end_offset

    def _replay(
        self, state: Replayed[AnyShard], records: Iterable[KeyedRecord | TransactionEnd]
    ) -> Generator[None]:
        step_bytes = 0
        for record in records:
            if isinstance(record, KeyedRecord):
                value_bytes = len(record.value or b"")
                if value_bytes > LARGE_VALUE_BYTES and record.key:
                    yield from self._replay_large_record(state, record)
                else:
                    self._replay_record(state, record)
                step_bytes += len(record.key) + value_bytes
            elif self._is_transactional:
                ending = transactional(state.shard).end_transaction(
                    record.producer_id, committed=record.committed
                )
                yield from with_pauses(1 for _ in ending)
            state.applied_count += 1
            if step_bytes >= STEP_BYTES:
                step_bytes = 0
                yield
        yield

    def _replay_record(self, state: Replayed[AnyShard], record: KeyedRecord) -> None:
        """Decode a record, and apply it to the shard.

        A load skips a record that can't be decoded, because the partition's other records are still
        valid. Following raises UnreadableRecord if the tenant keeps the newest record of each key.
        """
        # A record without a key replaces no other record, so it can always be skipped.
        if not record.key:
            logger.warning(
                "record %d of %s is skipped: it has no key", record.offset, state.partition
            )
            return
        try:
            decoded = self._tenant.decode(record.key, record.value)
        except ApiError as error:
            self._skip(state, record, error)
            return
        if decoded is not None:
            apply(state.shard, decoded, record.offset, record.producer_id)

    def _replay_large_record(
        self, state: Replayed[AnyShard], record: KeyedRecord
    ) -> Generator[None]:
        """As `_replay_record`, but pause while the value is decoded."""
        decode = self._tenant.decode_in_steps
        if decode is None or record.value is None:
            self._replay_record(state, record)
            return
        try:
            decoded = yield from with_pauses(decode(record.key, record.value))
        except ApiError as error:
            self._skip(state, record, error)
            return
        yield
        if decoded is not None:
            apply(state.shard, decoded, record.offset, record.producer_id)

    def _skip(self, state: Replayed[AnyShard], record: KeyedRecord, error: ApiError) -> None:
        if state.is_loaded and self._tenant.newest_only:
            raise UnreadableRecord(f"record {record.offset} can't be read: {error}") from None
        logger.warning("record %d of %s is skipped: %s", record.offset, state.partition, error)


def apply(shard: Shard[Any], record: object, offset: Offset, producer_id: ProducerId) -> None:
    """Apply a committed record. `producer_id` is NO_PRODUCER_ID outside of a transaction."""
    if producer_id == NO_PRODUCER_ID:
        shard.replay(record, offset)
    else:
        transactional(shard).replay_pending(record, offset, producer_id)


def transactional(shard: Shard[Any]) -> TransactionalShard[Any]:
    """Return the shard as a TransactionalShard, which it must be.

    `isinstance` with a protocol would take longer than applying a record.
    """
    assert hasattr(shard, "replay_pending")
    return cast("TransactionalShard[Any]", shard)


def _job(steps: Generator[None]) -> Generator[None, None, bool]:
    """Run up to STEPS_PER_JOB steps. Return True if there may be more."""
    count = 0
    for _ in itertools.islice(steps, STEPS_PER_JOB):
        count += 1
        yield
    return count == STEPS_PER_JOB
