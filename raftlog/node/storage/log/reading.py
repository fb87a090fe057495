"""Reads record batches of a log by offset, from the page cache or from the disk."""

from __future__ import annotations

from raftlog.base.environment import Buffer, Records, head_of
from raftlog.base.errors import CorruptMessage, OffsetOutOfRange, StorageError
from raftlog.base.ids import LeaderEpoch, Offset, ProducerId
from raftlog.base.protocol.batches import parse_header
from raftlog.node.storage.log.log_checks import LogChecks
from raftlog.node.storage.log.log_state import KEPT_BYTES_MAX
from raftlog.node.storage.segments.log_segments import EndsEarly


class LogReads(LogChecks):
    """The methods of a log that read."""

    def read(
        self,
        start_offset: Offset,
        *,
        size_bytes_max: int,
        end_offset: Offset,
        minimum_one_batch: bool = False,
    ) -> Buffer | None:
        """Return whole batches from the page cache, or None if the read would wait for the disk.

        The batches are from one segment. The first one contains `start_offset`, and none reaches
        beyond `end_offset`. With `minimum_one_batch`, the first batch is returned even if it is
        larger than `size_bytes_max`.

        The batches are not checked. A reader that acts on them calls `check`, or uses
        `read_checked`.

        Raises OffsetOutOfRange if the log does not have `start_offset`, RecordsDamaged,
        KafkaStorageError.
        """
        if not self.local_start_offset <= start_offset < end_offset:
            self._check_range(start_offset)
            return b""
        if self.damage.ranges:
            end_offset = self.damage.readable_end(start_offset, end_offset, self.topic_partition)
        end_offset = min(end_offset, self.log_end_offset)
        changes = self.segments.changes
        if self.kept is not None:
            kept_start_offset, kept_end_offset, kept_bytes_max, kept_changes, kept = self.kept
            if (
                kept_start_offset == start_offset
                and kept_end_offset == end_offset
                and kept_changes == changes
                and len(kept) <= size_bytes_max <= kept_bytes_max  # A larger limit may give more.
            ):
                return kept
        bound = end_offset if end_offset < self.log_end_offset else None
        try:
            batches = self.segments.read(start_offset, size_bytes_max, bound, minimum_one_batch)
        except (StorageError, CorruptMessage) as error:
            raise self.suspect_read(start_offset, str(error)) from error
        if self.keeps_batches and batches and len(batches) <= min(KEPT_BYTES_MAX, size_bytes_max):
            self.kept = (start_offset, end_offset, size_bytes_max, changes, batches)
        return batches

    async def read_cold(
        self,
        start_offset: Offset,
        *,
        size_bytes_max: int,
        end_offset: Offset,
        minimum_one_batch: bool = False,
        passes_damage: bool = False,
    ) -> Buffer:
        """As `read`, off the event loop where the disk is needed.

        With `passes_damage`, this also reads what is closed to readers.
        """
        # If segments change during a read, neither its result nor its error counts: read again.
        while True:
            self._check_range(start_offset)
            if start_offset >= end_offset:
                return b""
            changes = self.segments.changes
            readable_end = (
                end_offset
                if passes_damage
                else self.damage.readable_end(start_offset, end_offset, self.topic_partition)
            )
            bound = readable_end if readable_end < self.log_end_offset else None
            try:
                data = await self.segments.read_cold(
                    start_offset, size_bytes_max, bound, minimum_one_batch
                )
            except EndsEarly as early:
                if changes == self.segments.changes:
                    await self._require_valid_end(early)
                continue
            except (StorageError, CorruptMessage) as error:
                if changes == self.segments.changes:
                    raise self.suspect_read(start_offset, str(error)) from error
                continue
            if changes == self.segments.changes:
                return data

    async def _require_valid_end(self, early: EndsEarly) -> None:
        """Inspect a segment that ends before the next one begins. Raise if the gap is damage."""
        changes = self.segments.changes
        async with self._inspecting_end:  # Readers that arrive together share one inspection.
            if not early.segment.ends_early:
                await self.require_intact(early.segment)
        if changes == self.segments.changes and not early.segment.ends_early:
            raise self.suspect(early.segment.base_offset, str(early))

    async def read_checked(
        self,
        start_offset: Offset,
        *,
        size_bytes_max: int,
        end_offset: Offset,
        minimum_one_batch: bool = False,
        checks_gaps: bool = True,
    ) -> Buffer:
        """As `read_cold`, and the batches are intact. `checks_gaps` is as in `check`."""
        while True:
            changes = self.segments.changes
            batches = await self.read_cold(
                start_offset,
                size_bytes_max=size_bytes_max,
                end_offset=end_offset,
                minimum_one_batch=minimum_one_batch,
            )
            if len(batches) or minimum_one_batch:
                await self.check(
                    batches,
                    start_offset=start_offset,
                    end_offset=end_offset,
                    checks_gaps=checks_gaps,
                )
            if changes == self.segments.changes:
                return batches

    async def check_part(self, start_offset: Offset, *, size_bytes_max: int) -> tuple[int, Offset]:
        """Read and check at least one batch. Return the size of the batches, and their end offset.

        The result counts only if `segments.changes` has not grown. Raises as `read_checked`.
        """
        end_offset = self.log_end_offset
        batches = await self.read_cold(
            start_offset,
            size_bytes_max=size_bytes_max,
            end_offset=end_offset,
            minimum_one_batch=True,
        )
        next_offset = await self.check(batches, start_offset=start_offset, end_offset=end_offset)
        return len(batches), next_offset

    def aborted_in(self, records: Records) -> list[tuple[ProducerId, Offset]]:
        """Return the aborted transactions of batches that `read` has returned.

        Each one is a producer id and the first offset of its transaction.
        """
        if not self.segments.with_aborted():
            return []
        found = self.segments.aborted_in(parse_header(head_of(records)).base_offset, len(records))
        return [(transaction.producer_id, transaction.first_offset) for transaction in found]

    def _check_range(self, offset: Offset) -> None:
        if not self.local_start_offset <= offset <= self.log_end_offset:
            raise OffsetOutOfRange(
                f"offset {offset} of {self.topic_partition} is outside of "
                f"{self.local_start_offset} to {self.log_end_offset}"
            )

    def end_offset_for_epoch(self, epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset]:
        """Return the largest epoch at or below `epoch`, and its end offset.

        This answers OffsetForLeaderEpoch. The result is (-1, -1) if the epoch is unknown.
        """
        return self.epochs.end_offset_for(epoch, self.log_end_offset)
