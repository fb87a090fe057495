"""One attempt to repair one log.

1. Each suspected segment is inspected. An intact one is opened to readers again.
2. A damaged segment is fetched from other replicas or from the archive, if they have all of it
   without gaps. Otherwise it is rewritten with its intact batches, and only the others are fetched.
3. A compacted log is copied whole, from one replica that has no damage. Replicas compact
   differently, so a mix of their batches could bring back a deleted key. A doubtful log is also
   copied whole.
4. Offsets that are still closed are given up, if the operator has accepted the loss of exactly
   those offsets.

Damage can also make the producer state and the aborted transactions wrong. A replay then rebuilds
them before any offsets are opened, so that `read_committed` consumers get no aborted records. For a
segment that still lacks batches, it rebuilds only that segment's index of aborted transactions. A
missing batch may be a transaction marker, so the replay is repeated after the last repair.

An attempt may end at any `await`, by an error or a crash. That is safe because offsets are opened
only after their segment is on disk. The next attempt begins again with step 1.
`node/storage/damage/__init__.py` explains the terms.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftlog.base.errors import FilesHeld
from raftlog.base.ids import NO_LEADER_EPOCH, NodeId
from raftlog.base.protocol.scrub_report import Outcome
from raftlog.node.broker.repair.history import ScrubHistory
from raftlog.node.broker.repair.lost_markers import LostMarkers
from raftlog.node.broker.repair.other_copies import RepairSources
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.log.placeholders import Placeholder
from raftlog.node.storage.damage.inspection import ABORTED_REASON, MISSING_REASON, Inspection
from raftlog.node.storage.damage.ranges import DamagedRange
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.segment_replacement import (
    RepairPostponed,
    Replacement,
    SegmentReplacer,
    no_copies,
)
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_files import ABORTED_INDEX_SUFFIX
from raftlog.node.storage.side_files.checkpoints import LEADER_EPOCHS

COMMIT_POLL_S: Final = 0.05
COMMIT_POLLS: Final = 100
COPYING_REASON: Final = "the log is being copied from another replica"
MORE_DAMAGE: Final = "more damage was found, and another replica may have those records"

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class RepairAttempt:
    """One repair attempt. Create a new object for each attempt.

    Its methods raise RepairPostponed, StorageError and KafkaStorageError.
    """

    partition: Partition
    log: Log
    directory: LogDirectory
    segments: SegmentReplacer
    sources: RepairSources
    history: ScrubHistory
    hand_over: Callable[[], Awaitable[None]]  # Lets another replica lead, if this one does.
    discard_copy: Callable[[Log], Awaitable[None]]  # See `DirectoryMoves.discard_copy`.
    # The replica is in the ISR, or the partition has no leader to catch up with.
    is_caught_up: bool
    accepted: tuple[range, ...] = ()  # The offsets whose loss the operator has accepted, in order.
    _waiting_for_replay: list[range] = field(default_factory=list)  # Repaired, and still closed.

    async def run(self) -> None:
        """Run the steps that the module's docstring lists."""
        log = self.log
        for segment in log.segments.from_offset(0):
            if log.damage.needs_inspection(log.offsets_of(segment)) and not segment.is_removed:
                await self._repair_segment(segment)
        await self._open_after_replay()
        await log.save_damage()

        if log.damage.ranges and self._needs_whole_copy:
            await self.hand_over()
            await self._fetch_whole_log()
        if log.damage.ranges and self.accepted:
            await self._give_up_rest()

        if not log.damage.ranges:
            if log.epochs.epoch_at(log.local_start_offset) == NO_LEADER_EPOCH:
                await self._rebuild_epochs()  # The first epochs were lost with their segments.
            await self._replay()
            self._forget_replay_if_whole()
        await log.save_damage()

    @property
    def _needs_whole_copy(self) -> bool:
        return self.log.config.compacts or self.log.damage.is_doubtful

    def _is_accepted(self, offsets: range) -> bool:
        """True if the operator has accepted the loss of all these offsets that are not deleted."""
        offset = max(offsets.start, self.log.local_start_offset)
        for accepted in self.accepted:
            if offset in accepted:
                offset = accepted.stop
        return bool(self.accepted) and offset >= offsets.stop

    # --- single segments ---

    async def _repair_segment(self, segment: Segment) -> None:
        """Inspect a segment, rewrite it if it is damaged, and open its intact offsets."""
        log = self.log
        # Read the segment's offsets first, because the inspection does not see later appends.
        offsets = log.offsets_of(segment)
        found = await self._inspect(segment)
        # An earlier attempt may have found the damage, and have left only placeholders.
        reason = found.problem or log.damage.confirmed_reason(offsets)

        if found.is_seal_wrong:
            # Some batch has a wrong offset, but it is unknown which. Only step 3 can repair that.
            log.damage.doubt(offsets, found.reason)
            log.damage.replace(offsets, ())
            return
        if found.is_old_format and not self._is_accepted(offsets):
            log.damage.confirm(offsets, found.reason)
            raise RepairPostponed(f"{segment.path()} is left as it is")

        await self._restore_segment(segment, found, offsets, reason)

    async def _restore_segment(
        self, segment: Segment, found: Inspection, offsets: range, reason: str | None
    ) -> None:
        """Rewrite an inspected segment if that helps, rebuild its indexes, and open its offsets."""
        log = self.log
        missing = found.missing
        if found.problem is not None:
            log.damage.confirm(offsets, found.problem)
        if found.problem is not None or missing:
            await self.hand_over()

        # If placeholders are the only damage, a rewrite helps only once some can be replaced.
        is_rewritten = found.problem is not None or await self._can_replace_any(missing)
        if is_rewritten:
            await self.segments.close_segment(segment)
            # Include the records that were appended since the inspection.
            offsets = log.offsets_of(segment)
            missing = await self._rewrite(segment, found)

        # An inspection that stopped at damage says nothing about the files derived from batches.
        if found.problem is None and found.are_epochs_wrong:
            await self._rebuild_epochs()
        if found.problem is None and found.is_aborted_wrong:
            self._rebuild_aborted(segment)
        if is_rewritten and not self._needs_replay(offsets):
            await self._check_aborted(offsets)

        # Most attempts find the same offsets missing as the last one, and need no further replay.
        is_changed = found.is_aborted_wrong or log.damage.closed_within(offsets) != missing
        if missing and is_changed and self._needs_replay(offsets):
            await self._replay_aborted(offsets)
        self._open_intact(offsets, [self._missing_range(each, found) for each in missing])
        if reason and not missing:
            self._report("repaired", offsets, reason)

    async def _inspect(self, segment: Segment) -> Inspection:
        found = await self.log.inspect(segment)
        if found is None:
            raise RepairPostponed("the log has changed")
        return found

    def _open_intact(self, offsets: range, missing: list[DamagedRange]) -> None:
        """Open the offsets of a segment, except the missing ones, now or after the replay."""
        log = self.log
        if self._needs_replay(offsets) and not missing:
            # The segment's index of aborted transactions may be wrong until the replay.
            self._waiting_for_replay.append(offsets)
        else:
            log.damage.replace(offsets, missing)
        log.damage.keep_within(range(log.local_start_offset, log.log_end_offset))

    def _missing_range(self, offsets: range, found: Inspection) -> DamagedRange:
        """Return missing offsets with their reason."""
        # An inspection ends at the first damage, so its problem does not explain later ranges.
        is_other = found.problem_offset is not None and found.problem_offset not in offsets
        reason = None if is_other else self.log.damage.confirmed_reason(offsets)
        return DamagedRange(
            start_offset=offsets.start,
            end_offset=offsets.stop,
            reason=reason or MISSING_REASON,
            is_confirmed=True,
        )

    async def _can_replace_any(self, missing: list[range]) -> bool:
        """True if a source has some of these offsets, or if a range has been deleted since."""
        if self._needs_whole_copy:
            return False
        for offsets in missing:
            start_offset = max(offsets.start, self.log.local_start_offset)
            if start_offset >= offsets.stop:
                return True
            if await self.sources.has_any(range(start_offset, offsets.stop)):
                return True
        return False

    async def _rewrite(self, segment: Segment, found: Inspection) -> list[range]:
        """Write the segment again, and return the offsets that are still missing."""
        offsets = self.log.offsets_of(segment)
        # The sources send only committed records that are not deleted.
        is_offered = (
            self.log.local_start_offset <= offsets.start
            and offsets.stop <= self.partition.high_watermark
        )
        may_mix = not self._needs_whole_copy and self.log.expected(segment).is_dense
        if found.problem is not None and self.sources.node_ids and is_offered and may_mix:
            # Next to damage, the offsets and epochs of this replica's batches are only inferred.
            copies = partial(self.sources.pieces, takes_gaps=False)
            with suppress(RepairPostponed):
                return await self.segments.replace(
                    segment, Replacement(copies=copies, is_copied_whole=True, must_be_complete=True)
                )
        is_accepted = self._is_accepted(offsets)
        how = Replacement(
            # A log that is copied whole must not mix in batches.
            copies=no_copies if self._needs_whole_copy else self.sources.pieces,
            keeps_original=found.problem is not None,
            # A read error may be temporary. Without other replicas, the file stays in use until
            # the operator accepts its loss.
            must_be_complete=found.is_unreadable and not self.sources.node_ids and not is_accepted,
        )
        return await self.segments.replace(segment, how)

    async def _rebuild_epochs(self) -> None:
        if await self.log.rebuild_epochs():
            await self.log.flush()
            path = f"{self.log.directory}/{LEADER_EPOCHS}"
            self.history.note_repair(
                self.directory,
                "rebuilt",
                path=path,
                reason="it did not match the batches",
                name=self.partition.name,
            )

    async def _check_aborted(self, offsets: range) -> None:
        """Compare the index of aborted transactions with a segment that was just written.

        The first inspection saw neither the batches after the damage nor those from other sources.
        """
        segment = self.log.segments.holding(offsets.start)
        found = await self._inspect(segment)
        if found.is_aborted_wrong:
            self._rebuild_aborted(segment)

    def _rebuild_aborted(self, segment: Segment) -> None:
        self.log.damage.replay_from(segment.base_offset)  # The replay writes the index.
        path = segment.path(ABORTED_INDEX_SUFFIX)
        self.history.note_repair(
            self.directory, "rebuilt", path=path, reason=ABORTED_REASON, name=self.partition.name
        )

    # --- the whole log ---

    async def _fetch_whole_log(self) -> None:
        """Replace all segments with the batches of one other replica, if one is whole."""
        log = self.log
        source_id = await self._choose_source()
        if source_id is None:
            return

        # The log may have changed while the source was chosen.
        self._require_damage()
        reason = log.damage.ranges[0].reason
        # New records go to a new segment, which is not replaced.
        log.roll()
        offsets = range(log.local_start_offset, log.segments.active.base_offset)
        await self._wait_until_committed(offsets.stop)  # The source sends only committed records.

        # Until the last segment is replaced, the log is a mix of two replicas.
        log.damage.doubt(offsets, COPYING_REASON)
        await self._replace_segments(offsets, source_id)
        # The doubt is on disk until after this step, so a crash repeats both.
        try:
            await self.discard_copy(log)
        except FilesHeld as error:
            raise RepairPostponed(str(error)) from error

        await self._replay()
        log.damage.replace(offsets, ())
        log.damage.end_doubt()
        self._forget_replay_if_whole()
        # Readers that have read a part of the old log must begin again. So must a coordinator's
        # standby, which has replayed the old log.
        log.note_purge()
        self.partition.rewound()
        # The source may be less compacted, so the cleaner must begin again too.
        await self.directory.forget_cleaned(self.partition.name)
        self._report("repaired", offsets, f"{reason}; the log was copied from broker {source_id}")

    async def _choose_source(self) -> NodeId | None:
        """Return a replica that can send all committed and all damaged offsets, or None."""
        log = self.log
        if not self.is_caught_up:
            # The leader may have removed a tombstone that this replica has not fetched yet.
            raise RepairPostponed("the replica has to catch up with its leader first")
        self._require_damage()
        damage_end_offset = max(found.end_offset for found in log.damage.ranges)
        end_offset = max(damage_end_offset, self.partition.high_watermark)
        return await self.sources.whole_replica(range(log.local_start_offset, end_offset))

    async def _replace_segments(self, offsets: range, source_id: NodeId) -> None:
        log = self.log
        how = Replacement(
            copies=self.sources.only_from(source_id).pieces,
            is_copied_whole=True,
            # The source may lack only offsets that were given up, and that this log lacks, too.
            unfound=Placeholder.LOST,
            keeps_original=False,  # Step 2 has kept the damaged files.
        )
        offset = offsets.start
        while offset < offsets.stop:
            segment = log.segments.holding(offset)
            await self.segments.close_segment(segment)
            await self.segments.replace(segment, how)
            # The new segment may end earlier than the one that it replaces.
            offset = log.offsets_of(log.segments.holding(offset)).stop

    def _require_damage(self) -> None:
        """Raise RepairPostponed if the damaged offsets or the log have been deleted meanwhile."""
        if not self.log.damage.ranges or self.log.segments.is_abandoned:
            raise RepairPostponed("the log has changed")

    async def _wait_until_committed(self, offset: int) -> None:
        for _ in range(COMMIT_POLLS):
            if self.partition.high_watermark >= offset:
                return
            await asyncio.sleep(COMMIT_POLL_S)
        raise RepairPostponed(f"the records up to offset {offset} are not committed yet")

    # --- accepting a loss ---

    async def _give_up_rest(self) -> None:
        """Open the offsets that no source could repair.

        Missing offsets stay without records, except for the transaction markers that `LostMarkers`
        rewrites. Doubtful offsets keep their records.
        """
        log = self.log
        given_up = log.damage.ranges
        if not all(self._is_accepted(damaged.offsets) for damaged in given_up):
            raise RepairPostponed(MORE_DAMAGE)

        markers = LostMarkers(log)
        for segment in log.segments.from_offset(0):
            offsets = log.offsets_of(segment)
            if not any(found.overlaps(offsets) for found in given_up):
                continue
            found = await self._inspect(segment)
            destroyed = [offsets] if found.problem is not None else found.missing
            # The inspection may have found damage that the operator has not seen.
            if not all(map(self._is_accepted, destroyed)):
                log.suspect(segment.base_offset, found.reason)
                raise RepairPostponed(MORE_DAMAGE)
            if destroyed:
                how = Replacement(
                    copies=markers.pieces,
                    unfound=Placeholder.LOST,
                    keeps_original=found.problem is not None,
                )
                await self.segments.close_segment(segment)
                rest = await self.segments.replace(segment, how)
                while rest:  # One segment can't hold all these offsets.
                    rest = await self.segments.replace(log.segments.holding(rest[0].start), how)
            self._waiting_for_replay.append(offsets)

        await self._open_after_replay()
        log.damage.end_doubt()
        self._forget_replay_if_whole()
        for lost in given_up:
            self._report("lost", lost.offsets, lost.reason)

    # --- the replay ---

    def _needs_replay(self, offsets: range) -> bool:
        replay_offset = self.log.damage.replay_offset
        return replay_offset is not None and replay_offset < offsets.stop

    async def _replay_aborted(self, offsets: range) -> None:
        if not await self.log.replay_aborted(self.log.segments.holding(offsets.start)):
            raise RepairPostponed("the log has changed")

    async def _open_after_replay(self) -> None:
        if not self._waiting_for_replay:
            return
        await self._replay()
        while self._waiting_for_replay:
            self.log.damage.replace(self._waiting_for_replay.pop(), ())
        self._forget_replay_if_whole()

    def _forget_replay_if_whole(self) -> None:
        """Mark the replay as final if no offsets are closed.

        Until then it must be repeated, because a missing batch may be a transaction marker.
        """
        if not self.log.damage.ranges:
            self.log.damage.replay_offset = None

    async def _replay(self) -> None:
        log = self.log
        if log.damage.replay_offset is None:
            return
        if not await log.replay_from(log.damage.replay_offset):
            raise RepairPostponed("the log has changed")

    def _report(self, outcome: Outcome, offsets: range, reason: str) -> None:
        path = self.log.segments.holding(offsets.start).path()
        verb = (
            "are repaired" if outcome == "repaired" else "are given up, at the operator's request"
        )
        logger.warning(
            "%s: offsets %d to %d %s: %s",
            self.partition.name,
            offsets.start,
            offsets.stop - 1,
            verb,
            reason,
        )
        self.history.note_repair(
            self.directory,
            outcome,
            path=path,
            reason=reason,
            name=self.partition.name,
            offsets=offsets,
        )
