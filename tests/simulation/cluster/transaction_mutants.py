"""Planted bugs in transactions: in the coordinator, the leaders' logs and the groups' offsets."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest import mock

import msgspec

from raftlog.base.errors import ApiError, ErrorCode
from raftlog.base.ids import GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC, TopicPartition
from raftlog.base.protocol.partial_batches import without_records
from raftlog.node.broker.coordinators.log import CoordinatorLog
from raftlog.node.broker.coordinators.partition import _answer
from raftlog.node.broker.transactions import markers
from raftlog.node.broker.transactions.marker_writer import MarkerWriter
from raftlog.node.broker.transactions.verification import TransactionVerifier
from raftlog.node.core.coordinators.groups.offsets import Offsets
from raftlog.node.core.coordinators.groups.pending import PendingOffsets
from raftlog.node.core.coordinators.shard import LATER
from raftlog.node.core.coordinators.transactions import shard as shards
from raftlog.node.core.coordinators.transactions.records import TransactionRecord
from raftlog.node.core.coordinators.transactions.shard import TransactionShard
from raftlog.node.core.coordinators.transactions.transaction import State, Transaction
from raftlog.node.core.log.compaction import CompactionFilter
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.core.log.transaction_tracker import TransactionTracker
from raftlog.node.core.log.transactions import OpenTransactions
from raftlog.node.storage.segments.log_segments import LogSegments
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.planting import mutant as planted

mutant = partial(planted, needs_transactions=True)

# --- the coordinator ------------------------------------------------------------------------------


@mutant("the end of a transaction is answered before it is replicated")
def transaction_end_not_replicated() -> Any:
    def wrong(right: Any, self: CoordinatorLog[Any], pairs: Any, turn: Any, *args: Any) -> None:
        right(self, pairs, turn, *args)
        if (
            self._partition.topic == TRANSACTION_STATE_TOPIC
            and turn.ticket is not None
            and turn.outcome.reply is not LATER
        ):
            _answer(turn.ticket, turn.outcome.reply)

    return around(CoordinatorLog, "append", wrong)


@mutant("the coordinator accepts an old producer epoch")
def transaction_of_an_old_epoch() -> Any:
    def wrong(
        right: Any, self: TransactionShard, transactional_id: str, producer: Any
    ) -> Transaction:
        transaction: Transaction = right(
            self,
            transactional_id,
            producer._replace(epoch=self.transactions[transactional_id].epoch),
        )
        return transaction

    return around(TransactionShard, "_require_owner", wrong)


@mutant("a transaction that times out does not get a new epoch")
def timeout_without_a_new_epoch() -> Any:
    def wrong(
        right: Any,
        transactional_id: str,
        ongoing: Transaction,
        reply: Any,
        context: Any,
        *,
        has_timed_out: bool = False,
    ) -> Any:
        if not has_timed_out:  # Another producer takes over.
            return right(transactional_id, ongoing, reply, context)
        prepared = ongoing.prepared(
            committed=False,
            is_bumped=False,
            client_version=0,
            new_id=None,
            now_ms=context.now.wall_ms,
        )
        return shards._end(transactional_id, prepared, reply, context)

    return around(shards, "_fence", wrong)


@mutant("the timeout of a transaction is measured with the wall clock")
def timeouts_by_the_wall_clock() -> Any:
    def left_ms(self: TransactionShard, transaction: Transaction) -> int:
        return transaction.started_ms + transaction.timeout_ms - self._now.wall_ms  # type: ignore[union-attr]

    def next_deadline_ms(right: Any, self: TransactionShard, transactional_id: str) -> int | None:
        transaction = self.transactions.get(transactional_id)
        if transaction is None or transaction.state is not State.ONGOING:
            deadline_ms: int | None = right(self, transactional_id)
            return deadline_ms
        assert self._now is not None
        left = left_ms(self, transaction)
        # The clock was set back.
        return self._now.monotonic_ms + (0 if left > 2 * transaction.timeout_ms else left)

    def expire(right: Any, self: TransactionShard, transactional_id: str, context: Any) -> Any:
        self._remember_context(context)
        due_ms = self.next_deadline_ms(transactional_id)
        if due_ms is not None and due_ms <= context.now.monotonic_ms:
            self._since_ms[transactional_id] = -(10**12)
        return right(self, transactional_id, context)

    stack = contextlib.ExitStack()
    stack.enter_context(around(TransactionShard, "next_deadline_ms", next_deadline_ms))
    stack.enter_context(around(TransactionShard, "expire", expire))
    return stack


@mutant("a new coordinator does not repeat the markers of its predecessor")
def markers_not_repeated() -> Any:
    def wrong(right: Any, self: TransactionShard, context: Any) -> Iterator[str]:
        yield from right(self, context)
        self._unmarked.clear()

    return around(TransactionShard, "loaded", wrong)


@mutant("each marker is sent only once")
def markers_sent_once() -> Any:
    return mock.patch.object(markers, "_DONE", frozenset({None, *ErrorCode}))


@mutant("a new producer does not abort the transaction of the last one")
def open_transaction_inherited() -> Any:
    def wrong(
        right: Any,
        transactional_id: str,
        ongoing: Transaction,
        reply: Any,
        context: Any,
        *,
        has_timed_out: bool = False,
    ) -> Any:
        if has_timed_out:
            return right(transactional_id, ongoing, reply, context, has_timed_out=True)
        bumped = msgspec.structs.replace(ongoing, epoch=ongoing.epoch + 1)
        return shards.Outcome(bumped.producer, [TransactionRecord(transactional_id, bumped)])

    return around(shards, "_fence", wrong)


# --- the logs -------------------------------------------------------------------------------------


@mutant("a leader answers the coordinator before it writes the marker")
def marker_written_later() -> Any:
    writes = []

    def wrong(right: Any, self: MarkerWriter, partition: TopicPartition, end: Any) -> Any:
        async def write() -> None:
            await asyncio.sleep(0.3)
            with contextlib.suppress(ApiError):
                await right(self, partition, end)

        if partition.topic == GROUP_METADATA_TOPIC:
            return right(self, partition, end)
        writes.append(asyncio.ensure_future(write()))
        return asyncio.sleep(0)

    return around(MarkerWriter, "_write", wrong)


@mutant("late batches are appended without asking the coordinator")
def transactions_not_verified() -> Any:
    async def wrong(
        right: Any,
        self: TransactionVerifier,
        transactional_id: str,
        producer: Any,
        partitions: Any,
        *,
        adds: bool,
        **more: Any,
    ) -> Any:
        return (
            await right(self, transactional_id, producer, partitions, adds=adds, **more)
            if adds
            else dict.fromkeys(partitions, ErrorCode.none)
        )

    return around(TransactionVerifier, "verify", wrong)


@mutant("the last stable offset ignores open transactions")
def stable_offset_ignores_open_transactions() -> Any:
    return mock.patch.object(
        OpenTransactions, "stable_offset", lambda self, high_watermark: high_watermark
    )


@mutant("the index of aborted transactions is lost when a segment is rolled")
def aborted_index_lost_at_a_roll() -> Any:
    def wrong(right: Any, self: LogSegments, *args: Any, **kwargs: Any) -> Any:
        self.active.aborted.truncate(0)
        self._aborting = None
        return right(self, *args, **kwargs)

    return around(LogSegments, "roll", wrong)


@mutant("open transactions are forgotten at a restart")
def open_transactions_lost_at_a_restart() -> Any:
    def wrong(right: Any, *args: Any, **kwargs: Any) -> Any:
        states = yield from right(*args, **kwargs)
        for _, state in states.all():
            state.transaction_start = None
        states.transactions = OpenTransactions()
        return states

    return around(ProducerStates, "from_snapshot", wrong)


@mutant("readers are told only of transactions that were aborted in what they read")
def earlier_aborted_transactions_left_out() -> Any:
    def wrong(right: Any, self: LogSegments, start_offset: int, end_offset: int) -> Any:
        return [
            transaction
            for transaction in right(self, start_offset, end_offset)
            if transaction.first_offset >= start_offset
        ]

    return around(LogSegments, "aborted_between", wrong)


@mutant("compaction removes the markers of transactions that still have records")
def compaction_takes_markers() -> Any:
    def end(right: Any, self: TransactionTracker, header: Any) -> Any:
        return False, right(self, header)[1]

    def without_marker(
        self: CompactionFilter,
        header: Any,
        batch: Any,
        *,
        is_last_of_producer: bool,
        must_stay: bool,
    ) -> Any:
        yield from ()
        return without_records(header) if must_stay else None

    stack = contextlib.ExitStack()
    stack.enter_context(around(TransactionTracker, "end", end))
    stack.enter_context(mock.patch.object(CompactionFilter, "_unneeded_marker", without_marker))
    return stack


# --- groups ---------------------------------------------------------------------------------------


@mutant("the offsets of aborted transactions are kept")
def offsets_of_aborted_transactions_kept() -> Any:
    return around(
        Offsets,
        "end_transaction",
        lambda right, self, producer_id, **_: right(self, producer_id, committed=True),
    )


@mutant("groups answer with old offsets while newer ones are pending")
def pending_offsets_ignored() -> Any:
    return mock.patch.object(PendingOffsets, "of_group", lambda self, group_id: ())
