"""Checks all files of a metadata log, and says what can be repaired from them. It changes nothing.

A start, `raftlog doctor` and `raftlog quorum recover` all use it, so they agree on what is damage.

The main question is whether the voter has lost something that it may have acknowledged:

1. The *anchor* is the latest snapshot that is whole. The log can be read from there to
   `end_offset`.
2. `synced_offset` is how far the log was on disk, according to all evidence that is left.
3. If the log can't be read that far, entries are lost. Unreadable bytes after that offset are a
   torn write: the voter syncs before it acknowledges, so nobody relies on them.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import NamedTuple

from raftlog.base.environment import Files
from raftlog.base.ids import METADATA_TOPIC_ID, LeaderEpoch, NodeId, Offset
from raftlog.node.quorum.disk.batch_scan import ScannedBatch
from raftlog.node.quorum.disk.journal import ORIGIN, segment_name
from raftlog.node.quorum.disk.log_checks import CheckedLog, CheckedSegment, check_log
from raftlog.node.quorum.disk.snapshot_checks import CheckedSnapshot, check_snapshot
from raftlog.node.quorum.disk.snapshots import SUFFIX, snapshot_ids
from raftlog.node.quorum.disk.state_file import STATE_FILE, StoredState
from raftlog.node.quorum.disk.sync_mark import MARK_FILE, SyncMark, may_be_torn
from raftlog.node.quorum.membership import identity
from raftlog.node.quorum.membership.identity import StoredIdentity
from raftlog.node.quorum.repair import recovered
from raftlog.node.quorum.repair.lineage import LINEAGE_OFFSETS, lineage_of
from raftlog.node.quorum.repair.recovered import Recovery
from raftlog.node.quorum.states import SnapshotId
from raftlog.node.quorum.voter_set import VoterSet, voters_in
from raftlog.node.storage.side_files.checkpoints import (
    PARTITION_METADATA,
    format_partition_metadata,
)
from raftlog.node.storage.side_files.file_damage import (
    CHANGED,
    FLIPPED_BIT,
    MISSING,
    DamagedFile,
    read_content,
)
from raftlog.node.storage.side_files.json_checksums import verified


class Repair(NamedTuple):
    """A damaged file whose repair loses nothing. Without `content`, the file is not needed."""

    damage: DamagedFile
    content: bytes | None = None
    new_path: str | None = None  # If the content gets another name.


def survey(
    files: Files, directory: str, *, is_thorough: bool = False
) -> Generator[None, None, Survey]:
    """Read a metadata log in slices.

    Raises StorageError if that fails for another reason than damage.

    Snapshots that a start does not need are only read if `is_thorough`.
    """
    found = Survey(files, directory)
    yield from found.read(is_thorough=is_thorough)
    return found


class Survey:
    """The contents of a metadata log's directory, its damage, and the possible repairs."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self.directory = directory
        self.repairs: list[Repair] = []
        self.lost_votes: list[DamagedFile] = []  # The vote or the identity can't be trusted.
        self.lost_entries: DamagedFile | None = None  # Entries that were on disk can't be read.
        self.state: StoredState | None = None
        self.mark: SyncMark | None = None
        self.identity: StoredIdentity | None = None
        self.snapshots: dict[SnapshotId, CheckedSnapshot] = {}  # The latest one first.
        self.anchor = ORIGIN.id  # The latest snapshot that is whole.
        self.log = CheckedLog((), is_kafkas=False, end_offset=0)
        self.entries: list[ScannedBatch] = []  # Those that follow the anchor without a gap.
        self.synced_offset: Offset = 0  # The log was on disk up to here.
        # The synced offset according to the mark and the state file alone.
        self._recorded_offset: Offset = 0
        self._has_torn_mark = False

    @property
    def end_offset(self) -> Offset:
        """The log is whole up to here."""
        return self.entries[-1].header.end_offset if self.entries else self.anchor.end_offset

    @property
    def last_epoch(self) -> LeaderEpoch:
        return self.entries[-1].header.leader_epoch if self.entries else self.anchor.epoch

    @property
    def losses(self) -> list[DamagedFile]:
        """The damage that the files in this directory can't repair."""
        return [*filter(None, [self.lost_entries]), *self.lost_votes]

    @property
    def has_lost_log(self) -> bool:
        """True if the voter is still replicating a log that it lost earlier."""
        return self.identity is not None and self.identity.has_lost_log

    @property
    def is_kafkas(self) -> bool:
        return self.log.is_kafkas or any(snapshot.is_kafkas for snapshot in self.snapshots.values())

    def voters(self) -> VoterSet | None:
        """Return the last voters in the intact batches. None with `kraft.version` 0."""
        later = [
            batch
            for batch in self.log.batches
            if batch.header.base_offset >= self.anchor.end_offset
        ]
        candidates = later[::-1]
        for snapshot in self.snapshots.values():
            candidates += snapshot.batches
        for batch in candidates:
            voters = voters_in(batch.content) if batch.header.is_control else None
            if voters is not None:
                return voters
        return None

    def is_only_voter(self, node_id: NodeId, listed: VoterSet) -> bool:
        """True if no other node has this log. `listed` are the voters of the settings."""
        if self.has_lost_log:
            return False
        if self.lost_entries is not None and self.state is not None and self.state.voter_ids:
            return self.state.voter_ids == {node_id}  # The log may lack the last change.
        return (self.voters() or listed).ids == {node_id}

    # --- reading ----------------------------------------------------------------------------------

    def read(self, *, is_thorough: bool) -> Generator[None]:
        # Read the mark first. A running node updates it last, so the other files are not older.
        self._read_mark()
        self._read_vote()
        self._read_identity()
        yield from self._read_snapshots(is_thorough=is_thorough)
        self.log = yield from check_log(
            self._files,
            self.directory,
            synced_offset=self.synced_offset,
            term=None if self.state is None else self.state.term,
            start_epochs=self._start_epochs(),
        )
        self._judge_log()
        self._judge_vote()
        self._read_other_files()

    def _parse[Parsed](self, name: str, parse: Callable[[bytes], Parsed]) -> Parsed | DamagedFile:
        """Read a JSON file. A flipped bit is corrected, and noted as a repair."""
        path = f"{self.directory}/{name}"
        found = read_content(self._files, path)
        if found.problem is not None:
            return DamagedFile(path, found.problem)
        try:
            content = verified(found.data)
            parsed = parse(content)
        except ValueError as error:
            return DamagedFile(path, str(error))
        if content != found.data:
            self.repairs.append(Repair(DamagedFile(path, FLIPPED_BIT), content))
        return parsed

    def _read_mark(self) -> None:
        mark = self._parse(MARK_FILE, SyncMark.parse)
        if not isinstance(mark, DamagedFile):
            self.mark = mark
        elif mark.reason != MISSING:
            # A power loss that tears the mark may also tear the log, so a torn log is then not
            # damage. Other damage of the mark does not explain a torn log.
            self._has_torn_mark = may_be_torn(read_content(self._files, mark.path).data)
            empty = SyncMark(end_offset=0, term=0, has_voted=False, start_offset=0, start_epoch=0)
            self.repairs.append(Repair(mark, empty.encode()))

    def _read_vote(self) -> None:
        state = self._parse(STATE_FILE, StoredState.parse)
        if not isinstance(state, DamagedFile):
            self.state = state
            self.synced_offset = state.synced_offset
            if not state.has_checksum:
                # Apache Kafka or an earlier release has run since, and has not moved the mark.
                self.mark = None
        elif state.reason != MISSING:
            self.lost_votes.append(state)
        if self.mark is not None:
            self.synced_offset = max(self.synced_offset, self.mark.end_offset)

    def _read_identity(self) -> None:
        own = self._parse(identity.FILE, StoredIdentity.parse)
        if not isinstance(own, DamagedFile):
            self.identity = own
        elif own.reason != MISSING:
            self.lost_votes.append(own)
        elif self.state is not None and self.state.has_checksum:
            # The identity file is missing, so the voter takes a new id. It then learns from the
            # others that it must catch up first. In a quorum of two it must also give up its log:
            # if that log is the longer one, neither voter could be elected.
            if len(self.state.voter_ids) == 2:
                self.lost_votes.append(own)
            else:
                self.repairs.append(Repair(own))

    def _read_snapshots(self, *, is_thorough: bool) -> Generator[None]:
        has_anchor = False
        for snapshot_id in reversed(snapshot_ids(self._files, self.directory)):
            if has_anchor and not is_thorough:
                return
            path = self._snapshot_path(snapshot_id)
            checked = yield from check_snapshot(read_content(self._files, path), snapshot_id)
            if checked.problem is not None:
                content = checked.content if checked.is_whole else None
                self.repairs.append(Repair(DamagedFile(path, checked.problem), content))
            if not has_anchor:
                self.snapshots[snapshot_id] = checked
                has_anchor = checked.is_whole
                self.anchor = snapshot_id if has_anchor else self.anchor

    def _snapshot_path(self, snapshot_id: SnapshotId) -> str:
        return f"{self.directory}/{snapshot_id}{SUFFIX}"

    def _start_epochs(self) -> dict[Offset, LeaderEpoch]:
        """Return the known epochs at the offsets where the log may begin."""
        epochs = {each.end_offset: each.epoch for each in self.snapshots if each.end_offset}
        if self.mark is not None and self.mark.start_offset < self.mark.end_offset:
            epochs[self.mark.start_offset] = self.mark.start_epoch
        return epochs

    def _read_other_files(self) -> None:
        path = f"{self.directory}/{PARTITION_METADATA}"
        found = read_content(self._files, path)
        expected = format_partition_metadata(METADATA_TOPIC_ID)
        if found.problem != MISSING and found.data.split() != expected.split():
            self.repairs.append(Repair(DamagedFile(path, found.problem or CHANGED), expected))
        recovery = self._parse(recovered.FILE, Recovery.parse)
        if isinstance(recovery, DamagedFile) and recovery.reason != MISSING:
            # The former voters are forgotten. `raftlog quorum add-voter` adds those that wait.
            start_offset = lineage_of(self.end_offset) * LINEAGE_OFFSETS
            rebuilt = Recovery(former_end_offset=0, start_offset=start_offset, awaited=())
            self.repairs.append(Repair(recovery, rebuilt.encode() if start_offset else None))

    # --- judging ----------------------------------------------------------------------------------

    def _judge_vote(self) -> None:
        """Note a lost vote if `quorum-state` is missing, or is older than the mark or the log."""
        path = f"{self.directory}/{STATE_FILE}"
        state = self.state
        mark = self.mark
        if state is None:
            has_taken_part = self.log.end_offset > 0 or (mark is not None and mark.term > 0)
            if has_taken_part and all(damage.path != path for damage in self.lost_votes):
                self.lost_votes.append(DamagedFile(path, MISSING))
            return
        known = (state.term, state.voted_for is not None)  # This pair never decreases.
        is_behind_mark = mark is not None and known < (mark.term, mark.has_voted)
        if is_behind_mark or (self.entries and state.term < self.last_epoch):
            self.lost_votes.append(DamagedFile(path, "it is an older version"))

    def _judge_log(self) -> None:
        """Note either that entries are lost, or how the segments can be repaired."""
        batches = list(self.log.batches)
        latest = max(self.snapshots, default=self.anchor)  # It may be damaged.
        if latest == self.anchor and _contradicts(batches, self.anchor):
            return  # The node died after it had received this snapshot. The journal drops the log.
        self.entries = _following(batches, self.anchor.end_offset)
        self._recorded_offset = self.synced_offset
        self.synced_offset = self._highest_synced_offset(latest)
        if (
            self.end_offset < self.synced_offset
            or _contradicts(batches, latest)
            or self._has_unreadable_end()
        ):
            self.lost_entries = self._cause_of_loss(latest)
            # A damaged snapshot must not be dropped now: the log can't replace it.
            self.repairs = [each for each in self.repairs if not each.damage.path.endswith(SUFFIX)]
        else:
            self._repair_segments([*_leading_to(batches, self.anchor.end_offset), *self.entries])

    def _highest_synced_offset(self, latest: SnapshotId) -> Offset:
        """Return how far the log was on disk, according to all evidence of a sync."""
        offsets = [self._recorded_offset, latest.end_offset]
        if self.log.segments:  # A segment is synced before the next one begins.
            offsets.append(self.log.segments[-1].base_offset)
        if self.mark is None and not self._has_torn_mark:
            # Without a mark, an intact batch after damage is the only sign that it was synced.
            offsets.append(self.log.end_offset)
        return max(offsets)

    def _has_unreadable_end(self) -> bool:
        """True if the disk can't read a part of the last segment, which may have had entries."""
        if not self.log.segments:
            return False
        last = self.log.segments[-1]
        return last.problem is not None and not self._reaches_end_of(last)

    def _reaches_end_of(self, segment: CheckedSegment) -> bool:
        if not segment.batches:
            return False
        last = segment.batches[-1]
        return last.end_position == segment.size_bytes and last.header.end_offset <= self.end_offset

    def _cause_of_loss(self, latest: SnapshotId) -> DamagedFile:
        """Return the file that explains the lost entries, with the reason."""
        if latest.end_offset > self.end_offset or _contradicts(list(self.log.batches), latest):
            return DamagedFile(
                self._snapshot_path(latest), self.snapshots[latest].problem or CHANGED
            )
        reach = (
            f"the log can be read up to offset {self.end_offset}, "
            f"but had entries up to offset {self.synced_offset}"
        )
        segments = [each for each in self.log.segments if each.base_offset <= self.end_offset]
        if not segments:
            return DamagedFile(self.directory, f"a segment or a snapshot is missing; {reach}")
        segment = segments[-1]
        if segment.problem is not None:
            return DamagedFile(segment.path, segment.problem)
        whole = [batch for batch in segment.batches if batch.header.end_offset <= self.end_offset]
        position = whole[-1].end_position if whole else 0
        if position < segment.size_bytes:
            return DamagedFile(segment.path, f"it has no intact batch at byte {position}; {reach}")
        return DamagedFile(segment.path, f"it is cut short, or the next file is missing; {reach}")

    def _is_behind_snapshot(self) -> bool:
        """True if the log is intact, and the node died after it had received a later snapshot."""
        segments = self.log.segments
        if not segments or self.log.end_offset < self._recorded_offset:
            return False
        return all(
            _flaw_in(each, each.batches, may_be_torn=each is segments[-1]) is None
            for each in segments
        )

    def _repair_segments(self, needed: Sequence[ScannedBatch]) -> None:
        """Note how the segments must change, so that they have exactly these batches."""
        segments = self.log.segments
        start_offset = needed[0].header.base_offset if needed else self.end_offset
        if not needed and self._is_behind_snapshot():
            return
        for segment in segments:
            kept = [
                batch
                for batch in segment.batches
                if start_offset <= batch.header.base_offset < self.end_offset
            ]
            may_be_torn = segment is segments[-1] and (
                bool(kept) or segment.base_offset == self.end_offset
            )
            flaw = _flaw_in(segment, kept, may_be_torn=may_be_torn)
            if flaw is None:
                continue
            damage = DamagedFile(segment.path, flaw)
            if kept:
                new_path = f"{self.directory}/{segment_name(kept[0].header.base_offset)}"
                self.repairs.append(
                    Repair(damage, b"".join(batch.content for batch in kept), new_path)
                )
            else:
                self.repairs.append(Repair(damage))


def _flaw_in(
    segment: CheckedSegment, kept: Sequence[ScannedBatch], *, may_be_torn: bool
) -> str | None:
    """Return why a segment must be written again, or None.

    The journal cuts off a torn end itself.
    """
    if segment.problem is not None:
        return segment.problem
    if any(batch.is_corrected for batch in kept):
        return FLIPPED_BIT
    if segment.has_wrong_epoch:
        return "a batch has a wrong leader epoch"
    size_bytes = sum(len(batch.content) for batch in kept)
    is_prefix = not kept or kept[-1].end_position == size_bytes
    is_complete = bool(kept) and size_bytes == segment.size_bytes
    if is_prefix and (is_complete or may_be_torn):
        return None
    return "it has lost entries, or leads up to lost ones; a snapshot has them"


def _following(batches: Sequence[ScannedBatch], offset: Offset) -> list[ScannedBatch]:
    """Return the batches from an offset up to the first gap."""
    found = []
    for batch in batches:
        if batch.header.base_offset == offset:
            found.append(batch)
            offset = batch.header.end_offset
    return found


def _leading_to(batches: Sequence[ScannedBatch], offset: Offset) -> list[ScannedBatch]:
    """Return the batches after the last gap before an offset."""
    found = []
    for batch in reversed(batches):
        if batch.header.end_offset == offset:
            found.append(batch)
            offset = batch.header.base_offset
    return found[::-1]


def _contradicts(batches: Sequence[ScannedBatch], snapshot_id: SnapshotId) -> bool:
    """True if the log has another entry than the snapshot at the snapshot's last offset."""
    for batch in batches:
        header = batch.header
        if header.base_offset < snapshot_id.end_offset <= header.end_offset:
            return SnapshotId(header.end_offset, header.leader_epoch) != snapshot_id
    return False
