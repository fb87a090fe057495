"""Planted bugs in how nodes check and repair their logs."""

from __future__ import annotations

import contextlib
from typing import Any
from unittest import mock

import msgspec

from raftlog.node.broker.coordinators import standby
from raftlog.node.broker.repair.attempt import RepairAttempt
from raftlog.node.broker.repair.epoch_starts import EpochStarts
from raftlog.node.broker.repair.other_copies import RepairSources
from raftlog.node.broker.repair.scrubber import Scrubber
from raftlog.node.broker.replication.disks import lost_segments
from raftlog.node.core.log import checkpoint_text
from raftlog.node.storage.damage import inspection
from raftlog.node.storage.damage.ranges import OFFSET_MAX, LogDamage
from raftlog.node.storage.damage.startup_repair import StartupRepair
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.producer_snapshots import ProducerSnapshots
from raftlog.node.storage.log.recovery_bounds import RecoveryBounds
from raftlog.node.storage.segments.log_segments import LogSegments
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_checksums import NO_CHECKSUMS
from tests.simulation.cluster.damage import scenes
from tests.simulation.cluster.planting import around, mutant


async def _nothing(*_args: Any, **_options: Any) -> None:
    return None


@mutant(
    "a follower takes a gap that its leader has not checked", own_run=scenes.FalseOffset.of_seed
)
def follower_takes_unverified_gaps() -> Any:
    return around(Log, "append_as_follower", lambda right, self, records, **_: right(self, records))


@mutant("a segment may be shorter than its seal", own_run=scenes.ShortenedSegment.of_seed)
def shortened_segment_trusted() -> Any:
    return mock.patch.object(inspection._Walk, "_check_seal", lambda self, seal: None)


@mutant("only a compacted log seals its segments", own_run=scenes.LostBeforeCompaction.of_seed)
def seals_depend_on_the_policy() -> Any:
    def wrong(right: Any, self: LogSegments, base_offset: int) -> None:
        closed = self.active
        right(self, base_offset)
        if not self.config.compacts:
            closed.discard_seal()

    return around(LogSegments, "roll", wrong)


@mutant(
    "the chain of seals begins at the first segment that is left",
    own_run=scenes.LostStartBeforeACheckpoint.of_seed,
)
def chain_ignores_the_stored_start() -> Any:
    return around(Log, "check_chain", lambda right, self, _: right(self, self.segments.bases[0]))


@mutant("a scrub checks only the active segments", own_run=scenes.TwoPlaces.of_seed)
def scrub_skips_closed_segments() -> Any:
    async def wrong(right: Any, self: Scrubber, directory: Any, log: Log, segment: Segment) -> Any:
        return segment is not log.segments.active or await right(self, directory, log, segment)

    return around(Scrubber, "_scrub_segment", wrong)


@mutant(
    "a damaged segment stays closed as a whole, so two replicas can't repair each other",
    own_run=scenes.TwoPlaces.of_seed,
)
def whole_segment_stays_closed() -> Any:
    return around(
        LogDamage,
        "replace",
        lambda right, self, offsets, found: (
            right(self, offsets, found) if not self.ranges or list(found) == [] else None
        ),
    )


@mutant(
    "the damage is not on disk before its segment is replaced",
    own_run=scenes.RestartWithoutCopy.of_seed,
)
def damage_not_saved() -> Any:
    stack = contextlib.ExitStack()
    stack.enter_context(mock.patch.object(LogDamage, "save", _nothing))
    stack.enter_context(mock.patch.object(LogDamage, "is_saved", True))
    return stack


@mutant(
    "a repair takes the batches of a replica with another leader epoch",
    own_run=scenes.DivergedSource.of_seed,
)
def source_with_another_epoch() -> Any:
    def wrong(right: Any, self: RepairSources, node_id: int, found: Any) -> Any:
        own_epoch = self._partition.log.epochs.epoch_at(found.next_offset - 1)
        return right(self, node_id, msgspec.structs.replace(found, last_epoch=own_epoch))

    return around(RepairSources, "_batches_of", wrong)


@mutant(
    "records without a copy are given up without the operator", own_run=scenes.NoCopyLeft.of_seed
)
def loss_accepted_without_consent() -> Any:
    everything = {"accepted": (range(OFFSET_MAX),)}
    return around(
        RepairAttempt, "__init__", lambda right, self, **fields: right(self, **fields | everything)
    )


@mutant(
    "a start after a crash cuts the log at any damage", own_run=scenes.DamageBeforeACrash.of_seed
)
def start_cuts_at_damage() -> Any:
    # Without the assertions, so that the checkers must find the loss.
    return mock.patch.multiple(RecoveryBounds, torn_offset=0, __post_init__=lambda self: None)


@mutant(
    "a start after a crash believes the epoch of the last batch",
    own_run=scenes.FalseEpochAfterACrash.of_seed,
)
def false_epoch_trusted() -> Any:
    return mock.patch.object(lost_segments, "close_false_epoch", lambda log, *, leader_epoch: None)


@mutant(
    "a start after a crash believes where its batches begin an epoch",
    own_run=scenes.MovedEpochStart.of_seed,
)
def epoch_starts_not_confirmed() -> Any:
    return mock.patch.object(EpochStarts, "_compare", _nothing)


@mutant("a bad block in a segment stops the start", own_run=scenes.BadBlocksAtAStart.of_seed)
def bad_block_stops_the_start() -> Any:
    return mock.patch.object(StartupRepair, "read_error_of", _nothing)


@mutant(
    "snapshots that a power loss has torn are reported as damage",
    own_run=scenes.TornSnapshots.of_seed,
)
def torn_snapshot_reported() -> Any:
    def wrong(right: Any, self: ProducerSnapshots) -> Any:
        self._unread.clear()
        return right(self)

    return around(ProducerSnapshots, "remove_damaged", wrong)


@mutant("the checksum of a checkpoint is ignored", own_run=scenes.FalseLogStart.of_seed)
def checkpoint_checksum_ignored() -> Any:
    return mock.patch.object(checkpoint_text, "_require_checksum", lambda text: None)


@mutant("coordinators replay batches without a check", own_run=scenes.DamagedOffsets.of_seed)
def coordinators_skip_the_check() -> Any:
    return mock.patch.object(Log, "check", _nothing)


@mutant(
    "a follower that has met damage no longer replays the log of a coordinator",
    own_run=scenes.DamagedOffsets.of_seed,
)
def standby_gives_up_at_damage() -> Any:
    return mock.patch.object(standby, "RecordsDamaged", ())


@mutant(
    "the checksum of an index of aborted transactions is ignored", own_run=scenes.LostAborts.of_seed
)
def aborted_checksum_ignored() -> Any:
    def wrong(right: Any, self: Segment, **options: bool) -> None:
        self._written_checksums = NO_CHECKSUMS
        right(self, **options)

    return around(Segment, "load_aborted", wrong)


@mutant("a compacted log is repaired range by range", own_run=scenes.DamagedTombstone.of_seed)
def compacted_log_repaired_by_range() -> Any:
    return mock.patch.object(RepairAttempt, "_needs_whole_copy", False)


@mutant("a compacted log from a stale clone of a disk is kept", own_run=scenes.OldCopy.of_seed)
def old_compacted_log_trusted() -> Any:
    return mock.patch.object(lost_segments.LostSegments, "doubt_old_copy", lambda self: None)


@mutant(
    "the cleaner compacts segments without a check", own_run=scenes.DamageBeforeACompaction.of_seed
)
def cleaner_skips_the_check() -> Any:
    return mock.patch.object(Log, "require_intact", _nothing)
