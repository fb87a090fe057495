"""Planted bugs in compaction: wrong records removed, and segments replaced in an unsafe way."""

from __future__ import annotations

import contextlib
from typing import Any
from unittest import mock

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.record_keys import REMOVED
from raftlog.node.broker.replication.compaction_limits import CompactionLimits
from raftlog.node.broker.replication.leader import cached_reads, cold_reads, read_rules
from raftlog.node.core.log.key_map import KeyMap
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.log.loading import Loader
from raftlog.node.storage.reads import consumer_reads
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_files import CLEANED, SWAP
from tests.simulation.cluster.planting import around, mutant


@mutant("compaction removes the last record of a key")
def compaction_takes_the_last_record() -> Any:
    def wrong(right: Any, self: KeyMap, header: Any) -> bytearray | None:
        states = right(self, header)
        return None if states is None else bytearray([REMOVED]) * len(states)

    return around(KeyMap, "states_of", wrong)


@mutant("compaction removes the last sequence of a producer")
def compaction_forgets_producers() -> Any:
    return mock.patch.object(ProducerStates, "is_last", lambda self, header: False)


@mutant("the cleaner compacts records above the high watermark")
def compaction_beyond_the_mark() -> Any:
    def wrong(self: CompactionLimits, name: TopicPartition) -> int | None:
        partition = self._hosted.by_name.get(name)
        return None if partition is None else partition.log.log_end_offset

    return mock.patch.object(CompactionLimits, "stable_offset", wrong)


@mutant("compacted segments replace the old ones without being synced", needs_power_losses=True)
def swap_not_synced() -> Any:
    unsynced: set[Segment] = set()

    async def wrong(right: Any, self: Segment) -> None:
        if self.stage == CLEANED:
            unsynced.add(self)
        elif self not in unsynced:
            # The next flush would make up for it, since the merged segment is the last but one.
            await right(self)

    return around(Segment, "sync_all", wrong)


@mutant(
    "a restart deletes compacted segments that were about to replace the old ones", needs_swaps=True
)
def swap_thrown_away() -> Any:
    async def wrong(right: Any, self: Loader) -> list[str]:
        for name in self.directory.names():
            if name.endswith(SWAP):
                self.directory.remove(name)
        return await right(self)

    return around(Loader, "_finish_replacing", wrong)


@mutant("consumers get batches without records, and nothing else")
def consumers_get_no_records() -> Any:
    stack = contextlib.ExitStack()
    for module in (cached_reads, read_rules, consumer_reads):
        stack.enter_context(mock.patch.object(module, "has_record", lambda batches, offset: True))
    for module in (cached_reads, cold_reads, read_rules):
        stack.enter_context(
            mock.patch.object(module, "may_have_empty_batches", lambda partition, offset: False)
        )
    return stack


@mutant("a consumer that gets past batches without records also misses the records behind them")
def records_skipped() -> Any:
    async def wrong(
        log: Any, offset: int, end_offset: int, *, is_checked: bool
    ) -> tuple[int, bool]:
        return end_offset, False

    return mock.patch.object(consumer_reads, "_skip", wrong)
