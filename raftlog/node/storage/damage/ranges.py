"""The offsets of one log that are closed to readers, because their records are damaged.

`raftlog-damage.json` keeps them across a restart, and is removed when the log is whole again.

The file is written before a damaged segment is replaced. So it always covers every placeholder
that readers must not skip. It may cover more: the repair inspects each segment that it names, and
opens what is intact. A crash may lose a suspected range that was not saved yet. The next check
then finds that damage again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

import msgspec

from raftlog.base.errors import RecordsDamaged, RecordsLost, StorageError
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.side_files import checked_json
from raftlog.node.storage.side_files.checkpoints import RebuiltFile

DAMAGE_FILE: Final = "raftlog-damage.json"
DAMAGED_SUFFIX: Final = ".damaged"  # A damaged file that is kept: `NAME.TIME_MS.damaged`.
OFFSET_MAX: Final = 2**63 - 1
UNEXPLAINED_GAP: Final = "a crash of Apache Kafka or an earlier release may have lost these offsets"

logger = logging.getLogger(__name__)


class DamagedRange(msgspec.Struct, frozen=True, kw_only=True):
    """Offsets that are closed to readers. The field names are stored in the damage file."""

    start_offset: Offset
    end_offset: Offset
    reason: str
    # The range is untrusted: its batches look intact, but may differ from the other replicas. No
    # inspection can tell, so only replicating the whole log, or the operator, opens the range.
    is_doubtful: bool = False
    is_outdated: bool = False  # The range is doubtful because the disk is a stale clone.
    # An inspection has found the damage. Otherwise a read has only suspected it.
    is_confirmed: bool = False
    # The range is doubtful because it is a gap: see `LogDamage.doubt_gaps_above`.
    is_gap: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def offsets(self) -> range:
        return range(self.start_offset, self.end_offset)

    def overlaps(self, offsets: range) -> bool:
        return self.start_offset < offsets.stop and offsets.start < self.end_offset

    def within(self, offsets: range) -> DamagedRange:
        """Return the part of this range in `offsets`. It may be empty."""
        start_offset = max(self.start_offset, offsets.start)
        end_offset = min(self.end_offset, offsets.stop)
        return msgspec.structs.replace(self, start_offset=start_offset, end_offset=end_offset)


class StoredDamage(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file."""

    version: Literal[1] = 1
    ranges: tuple[DamagedRange, ...] = ()
    replay_offset: Offset | None = None


NO_DAMAGE: Final = StoredDamage()


class KeptTail(NamedTuple):
    """A `.damaged` file with intact batches, which this start has cut off as a torn write."""

    name: str
    last_epoch: LeaderEpoch
    end_offset: Offset


class LogDamage:
    """The known damage of one log. The object is truthy if there is something to repair."""

    __slots__ = (
        "cut_tail",
        "deletion_marker",
        "had_bad_batch",
        "has_no_copy",
        "kept_names",
        "lost_start",
        "ranges",
        "rebuilt",
        "replay_offset",
        "stored",
    )

    def __init__(self) -> None:
        self.ranges: tuple[DamagedRange, ...] = ()  # Sorted by their start.
        # The producers and aborted transactions may be wrong from here on, because they were read
        # from a log that lacked batches. They are read again when the log is whole.
        self.replay_offset: Offset | None = None
        self.has_no_copy = False  # All sources have answered, and none has the records.
        self.had_bad_batch = False  # Recovery has cut or repaired the log at a bad batch.
        self.cut_tail: KeptTail | None = None
        self.kept_names: tuple[str, ...] = ()  # The damaged files in the log's directory.
        # As startup found it. See `segments/chain.py`.
        self.deletion_marker: tuple[Offset, str] | None = None
        # The oldest offsets, if their segments were gone at startup and there is no other replica.
        self.lost_start: range | None = None
        # The files that were rebuilt at startup. They are reported later.
        self.rebuilt: tuple[RebuiltFile, ...] = ()
        self.stored = NO_DAMAGE  # The content of the file, as last read or written.

    def __bool__(self) -> bool:
        return bool(self.ranges) or self.replay_offset is not None

    @property
    def is_doubtful(self) -> bool:
        return any(found.is_doubtful for found in self.ranges)

    @property
    def is_saved(self) -> bool:
        return self.stored == StoredDamage(ranges=self.ranges, replay_offset=self.replay_offset)

    def readable_end(self, start_offset: Offset, end_offset: Offset, log_name: object) -> Offset:
        """Return where a read of this range must stop. Raises RecordsDamaged if it can't begin."""
        for found in self.ranges:
            if found.start_offset <= start_offset < found.end_offset:
                raise self.error_for(found.offsets, found.reason, log_name)
            if start_offset < found.start_offset:
                return min(end_offset, found.start_offset)
        return end_offset

    def require_open(self, offsets: range, log_name: object) -> None:
        """Raise RecordsDamaged if any of these offsets is closed."""
        for found in self.ranges:
            if found.overlaps(offsets):
                raise self.error_for(found.offsets, found.reason, log_name)

    def error_for(self, offsets: range, reason: str, log_name: object) -> RecordsDamaged:
        error = RecordsLost if self.has_no_copy else RecordsDamaged
        return error(
            f"offsets {offsets.start} to {offsets.stop - 1} of {log_name} are damaged: {reason}"
        )

    def covers(self, offsets: range) -> bool:
        """True if one range that waits for an inspection or a repair has all these offsets."""
        return offsets in self.closed_within(offsets)

    def needs_inspection(self, offsets: range) -> bool:
        return any(found.overlaps(offsets) and not found.is_doubtful for found in self.ranges)

    def closed_within(self, offsets: range) -> list[range]:
        """Return the parts of `offsets` that wait for an inspection or a repair."""
        waiting = (found for found in self.ranges if not found.is_doubtful)
        return [found.within(offsets).offsets for found in waiting if found.overlaps(offsets)]

    def confirmed_reason(self, offsets: range) -> str | None:
        """Return what an inspection has found among these offsets, or None."""
        confirmed = (found for found in self.ranges if found.is_confirmed and not found.is_doubtful)
        return next((found.reason for found in confirmed if found.overlaps(offsets)), None)

    def confirm(self, offsets: range, reason: str) -> None:
        """Close all these offsets, for a reason that an inspection has found."""
        confirmed = DamagedRange(
            start_offset=offsets.start, end_offset=offsets.stop, reason=reason, is_confirmed=True
        )
        self.replace(offsets, [confirmed])

    def doubt(
        self, offsets: range, reason: str, *, is_outdated: bool = False, is_gap: bool = False
    ) -> None:
        """Mark these offsets as doubtful: they stay closed until the log is copied whole.

        The producer state and the aborted transactions are then rebuilt from them.
        """
        self.add(
            DamagedRange(
                start_offset=offsets.start,
                end_offset=offsets.stop,
                reason=reason,
                is_doubtful=True,
                is_outdated=is_outdated,
                is_gap=is_gap or msgspec.UNSET,
                is_confirmed=True,
            )
        )
        self.replay_from(offsets.start)

    def doubt_gaps_above(self, offset: Offset) -> None:
        """Mark the suspected gaps above `offset` as doubtful.

        Either compaction or a power loss has made them. An inspection can't tell which, and would
        accept every gap of a compacted log.
        """
        for found in self.ranges:
            if found.end_offset > offset and not found.is_confirmed:
                self.doubt(found.offsets, UNEXPLAINED_GAP, is_gap=True)

    def end_doubt_of_gaps(self) -> None:
        """Undo `doubt_gaps_above`."""
        self._set(found for found in self.ranges if found.is_gap is not True)

    def add(self, found: DamagedRange) -> None:
        if found not in self.ranges:
            self._set((*self.ranges, found))

    def replace(self, offsets: range, found: Iterable[DamagedRange]) -> None:
        """Open `offsets`, and close `found` instead. Doubtful ranges stay as they are."""
        kept = [old for old in self.ranges if old.is_doubtful]
        for old in self.ranges:
            if not old.is_doubtful:
                before = old.within(range(offsets.start))
                after = old.within(range(offsets.stop, OFFSET_MAX))
                kept += (before, after)
        self._set((*kept, *found))

    def keep_within(self, offsets: range) -> None:
        """Forget the offsets that the log no longer has."""
        self._set(found.within(offsets) for found in self.ranges)

    def end_doubt(self) -> None:
        """Open all doubtful ranges, after the log was copied whole or the loss was accepted."""
        self._set(found for found in self.ranges if not found.is_doubtful)

    def end_outdated(self) -> None:
        """Open the ranges that are doubtful only because the disk is a stale clone."""
        self._set(found for found in self.ranges if not found.is_outdated)

    def replay_from(self, offset: Offset) -> None:
        """Note that a replay is needed. The repair runs it, with `Log.replay_from`."""
        if self.replay_offset is None or offset < self.replay_offset:
            self.replay_offset = offset

    def _set(self, ranges: Iterable[DamagedRange]) -> None:
        filled = (found for found in ranges if found.start_offset < found.end_offset)
        self.ranges = tuple(sorted(filled, key=lambda found: found.start_offset))
        if not self.ranges:
            self.has_no_copy = False

    def load(self, directory: PartitionDirectory) -> None:
        """Read the file. If it is damaged itself, the whole log is inspected before it is read."""
        path = directory.file(DAMAGE_FILE)
        try:
            self.stored = checked_json.decode(directory.files.read(path), StoredDamage)
        except (ValueError, StorageError) as error:
            logger.warning("%s can't be read, so the whole log is checked: %s", path, error)
            reason = f"{DAMAGE_FILE} can't be read"
            unknown = DamagedRange(start_offset=0, end_offset=OFFSET_MAX, reason=reason)
            self.stored = StoredDamage(ranges=(unknown,), replay_offset=0)
        self._set(self.stored.ranges)
        self.replay_offset = self.stored.replay_offset

    async def save(self, directory: PartitionDirectory) -> None:
        """Bring the file up to date. Raises StorageError."""
        current = StoredDamage(ranges=self.ranges, replay_offset=self.replay_offset)
        if self.is_saved:
            return
        if self:
            await directory.files.replace_later(
                directory.file(DAMAGE_FILE), checked_json.encode(current)
            )
        else:
            directory.remove(DAMAGE_FILE)
            await directory.sync_later()
        self.stored = current

    def name_to_keep(self, name: str, *, now_ms: int) -> str:
        """Return the name under which a damaged file is kept, and remember it."""
        while (kept_name := f"{name}.{now_ms}{DAMAGED_SUFFIX}") in self.kept_names:
            now_ms += 1
        self.kept_names += (kept_name,)
        return kept_name


def kept_since_ms(kept_name: str) -> int:
    """Return the wall time in the name of a `.damaged` file.

    If the name has none, return OFFSET_MAX, so that the file never expires.
    """
    _, _, time_ms = kept_name.removesuffix(DAMAGED_SUFFIX).rpartition(".")
    return int(time_ms) if time_ms.isdecimal() else OFFSET_MAX
