"""Rewrites the transaction markers that were among offsets whose loss is accepted.

Without its marker, a transaction merges with the producer's next one, or stays open forever. After
a lost abort marker, consumers also drop the producer's later transactions.

The log still knows the outcomes. Its index lists the aborted transactions, and its producer state
lists the open ones. Any other transaction was committed.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing, suppress
from typing import NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, OffsetOutOfRange, UnsupportedForMessageFormat
from raftlog.base.ids import Offset, ProducerId
from raftlog.base.protocol.batches import EPOCH_END, BatchHeader, parse_header, patch
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.base.slices import others_run
from raftlog.node.core.log.producers import ProducerState, ProducerStates
from raftlog.node.storage.damage.batch_checks import ascending_batches
from raftlog.node.storage.damage.intact_batches import Salvaged
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.markers import end_marker
from raftlog.node.storage.segments.scanning import CHUNK_BYTES


class _Marker(NamedTuple):
    producer_id: ProducerId
    committed: bool


class LostMarkers:
    """Rebuilds the lost markers of one log. Call `pieces` in ascending order of offsets."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._producers = ProducerStates()
        self._next_offset: Offset = 0  # `_producers` are as of this offset.

    async def pieces(self, lost: range) -> AsyncIterator[Salvaged | range]:
        """Yield the markers of these offsets, and the offsets between them."""
        if not lost:
            return
        markers = self._aborts_in(lost)
        if await self._replay_to(lost.start):
            # The true offset of a commit marker is unknown. An early one has the same effect.
            free_offsets = (offset for offset in lost if offset not in markers)
            producer_ids = await self._lacking_commit(lost)
            for producer_id, offset in zip(producer_ids, free_offsets, strict=False):
                markers[offset] = _Marker(producer_id, committed=True)

        next_offset = lost.start
        for offset, marker in sorted(markers.items()):
            if next_offset < offset:
                yield range(next_offset, offset)
            batch = self._encode(marker, offset)
            self._replay(batch.header, batch.content)
            yield batch
            next_offset = offset + 1
        if next_offset < lost.stop:
            yield range(next_offset, lost.stop)

    def _aborts_in(self, offsets: range) -> dict[Offset, _Marker]:
        aborted = self._log.segments.aborted_between(offsets.start, offsets.stop)
        ending = (each for each in aborted if each.last_offset in offsets)
        return {each.last_offset: _Marker(each.producer_id, committed=False) for each in ending}

    async def _replay_to(self, end_offset: Offset) -> bool:
        """Replay the producer state up to an offset. Return False if a batch can't be read.

        After the first lost range, this prefers batches to a snapshot. A snapshot reflects the
        original markers, and the rewritten ones may have ended the transactions in another order.
        """
        if self._next_offset:
            await self._replay_batches(end_offset)
        if self._next_offset < end_offset:
            producers, snapshot_offset = await self._log.snapshot_before(end_offset)
            if snapshot_offset > self._next_offset:
                self._producers = producers
                self._next_offset = snapshot_offset
            await self._replay_batches(end_offset)
        return self._next_offset >= end_offset

    async def _replay_batches(self, end_offset: Offset) -> None:
        async for header, batch in self._batches(range(self._next_offset, end_offset)):
            self._replay(header, batch)
            self._next_offset = header.end_offset

    def _replay(self, header: BatchHeader, batch: Buffer) -> None:
        if header.is_transactional:
            marker = end_marker(header, batch)
            self._producers.update(header, base_offset=header.base_offset, now_ms=0, marker=marker)

    async def _lacking_commit(self, lost: range) -> list[ProducerId]:
        """Return the producers that need a new commit marker among the `lost` offsets.

        Without it, their committed transaction would merge with an aborted one, or stay open. They
        are sorted by their `deadlines`: the offset where their next aborted or open transaction
        begins. So the most urgent ones get a marker if there are too few offsets for all.
        """
        if self._log.damage.replay_offset is not None:
            # The outcomes were read from the damaged log, so they do not prove a commit.
            return []

        unended = set(self._committed())
        deadlines = self._next_uncommitted(unended, lost.start)
        # The producer's first transactional batch after the loss decides if it needs a marker.
        undecided = set(unended)
        async with aclosing(self._batches(range(lost.stop, self._log.log_end_offset))) as batches:
            while undecided and (found := await anext(batches, None)) is not None:
                header, batch = found
                if header.producer_id not in undecided or not header.is_transactional:
                    continue
                undecided.remove(header.producer_id)
                marker = end_marker(header, batch)
                is_abort = marker is not None and not marker.committed
                if header.base_offset < deadlines[header.producer_id] and not is_abort:
                    # The commit of that batch ends this transaction, too.
                    unended.remove(header.producer_id)
        return sorted(unended, key=lambda producer_id: (deadlines[producer_id], producer_id))

    def _next_uncommitted(
        self, producer_ids: set[ProducerId], offset: Offset
    ) -> dict[ProducerId, Offset]:
        """Return where each producer's next aborted or open transaction begins.

        For a producer without one, this is the log end offset.
        """
        log = self._log
        starts = dict.fromkeys(producer_ids, log.log_end_offset)
        for producer_id in producer_ids:
            state = log.producers.get(producer_id)
            if state is not None and state.transaction_start is not None:
                starts[producer_id] = state.transaction_start
        if not starts:
            return starts
        for aborted in log.segments.aborted_between(offset, log.log_end_offset):
            if aborted.producer_id in starts:
                starts[aborted.producer_id] = min(starts[aborted.producer_id], aborted.first_offset)
        return starts

    def _committed(self) -> Iterator[ProducerId]:
        """Yield the producers with a transaction that is open at the loss, and was committed."""
        log = self._log
        for producer_id, state in self._producers.all():
            if state.transaction_start is None:
                continue
            offset = state.batches[-1].last_offset if state.batches else state.transaction_start
            current = log.producers.get(producer_id)
            open_start = None if current is None else current.transaction_start
            is_open = open_start is not None and open_start <= offset
            is_aborted = any(
                each.producer_id == producer_id
                for each in log.segments.aborted_between(offset, offset + 1)
            )
            if not is_open and not is_aborted:
                yield producer_id

    async def _batches(self, offsets: range) -> AsyncGenerator[tuple[BatchHeader, memoryview]]:
        """Yield the batches of these offsets, up to the first one that can't be read."""
        offset = offsets.start
        with suppress(CorruptMessage, OffsetOutOfRange, UnsupportedForMessageFormat):
            while offset < offsets.stop:
                batches = await self._log.read_cold(
                    offset,
                    size_bytes_max=CHUNK_BYTES,
                    end_offset=offsets.stop,
                    minimum_one_batch=True,
                    passes_damage=True,
                )
                if not len(batches):
                    return
                for header, batch in ascending_batches(batches, offset):
                    yield header, batch
                    offset = header.end_offset
                await others_run()

    def _encode(self, marker: _Marker, offset: Offset) -> Salvaged:
        log = self._log
        state = (
            self._producers.get(marker.producer_id)
            or log.producers.get(marker.producer_id)
            or ProducerState()
        )
        batch = encode_end_marker(
            marker.producer_id,
            max(state.epoch, 0),
            committed=marker.committed,
            coordinator_epoch=max(state.coordinator_epoch, 0),
            timestamp_ms=max(state.last_timestamp_ms, 0),
        )
        prefix = patch(
            parse_header(batch).length, base_offset=offset, leader_epoch=log.epochs.epoch_at(offset)
        )
        content = prefix + batch[EPOCH_END:]
        return Salvaged(parse_header(content), memoryview(content))
