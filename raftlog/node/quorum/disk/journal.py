"""The Raft log of a voter.

It is the Kafka log `__cluster_metadata-0`, with one record batch per entry.

The term of an entry is the leader epoch of its batch. A no-op is a LeaderChange control batch.
Kafka counts records from 0, Raft counts entries from 1, so each entry has an offset and an index.
Raft needs a first entry that all voters have: this is a virtual one before the log start, without a
batch. It stands for the deleted part of the log.

pysyncobj handles an entry as a command: one byte for its kind, then the batch. All commands are
also in memory. Their number is limited, since the log is deleted up to each snapshot.

Everything that was acknowledged must survive a crash, and a start must be able to tell a torn write
from damage. So the files change in these orders:

- `sync` writes the term and the vote, then the entries, then the sync mark. The log never has an
  entry of a later term than the state file, and the mark is never ahead of the log.
- A truncation lowers the mark and the state file on disk first, and then deletes entries.
- Segments are deleted from the ends of the log towards its middle, so that no gap remains.
"""

from __future__ import annotations

import contextlib
import json
import logging
import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.environment import File, Files
from raftlog.base.errors import ApiError, RaftlogError, StorageError
from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE, ControllerEpoch, LeaderEpoch, NodeId, Offset
from raftlog.base.protocol.batches import (
    EPOCH_END,
    BatchHeader,
    Record,
    encode_batch,
    parse_header,
    patch,
    verify,
)
from raftlog.base.protocol.control_records import (
    ControlType,
    encode_control_batch,
    encode_control_records,
    encode_leader_change,
)
from raftlog.node.quorum.disk.state_file import STATE_FILE, StoredState
from raftlog.node.quorum.disk.sync_mark import MarkFile, SyncMark
from raftlog.node.quorum.message_types import Entry
from raftlog.node.quorum.messages import ENTRY_COMMAND, ENTRY_INDEX, ENTRY_TERM
from raftlog.node.quorum.states import Snapshot, SnapshotId
from raftlog.node.quorum.voter_set import VoterHistory, VoterSet, control_records, voters_in
from raftlog.node.storage.side_files.json_checksums import with_checksum

KIND_RECORDS: Final = b"\x00"
KIND_NO_OP: Final = b"\x01"
# A control batch with the voters. pysyncobj has its own use for 2 and 3.
KIND_VOTERS: Final = b"\x04"
# Base offset of a proposed batch. The real one is set when the engine appends it.
UNPLACED: Final = -1
FIRST_INDEX: Final = 1  # Raft's index of the virtual entry before offset 0.

BATCHES_PER_SLICE: Final = 250  # Read between two yields: 2 ms.
SEGMENT_BYTES: Final = 16 * 1024 * 1024
_LOG_NAME_LENGTH: Final = 20
_LOG_NAME: Final = re.compile(r"\d{20}\.log")

_log = logging.getLogger(__name__)


def segment_name(base_offset: Offset) -> str:
    """Return the name of the file whose first entry has this offset."""
    return f"{base_offset:0{_LOG_NAME_LENGTH}d}.log"


def log_names(files: Files, directory: str) -> list[str]:
    """Return the names of the segment files of a log, the oldest first."""
    return [name for name in files.list(directory) if _LOG_NAME.fullmatch(name)]


def whole_batches(content: memoryview) -> Iterator[tuple[BatchHeader, memoryview]]:
    """Yield the batches of a file up to the first damaged one."""
    position = 0
    while position < len(content):
        try:
            header = verify(content, position)
        except ApiError:
            return
        yield header, content[position : position + header.size_bytes]
        position += header.size_bytes


class JournalDiverged(RaftlogError):
    """An entry of the leader does not continue this log. The voter must stop."""


ORIGIN: Final = Snapshot(SnapshotId(0, 0), FIRST_INDEX)  # The empty state before offset 0.


class _Stored(NamedTuple):
    """A batch found on the disk."""

    command: bytes
    term: int
    base_offset: Offset
    position: int


class Segment(Struct):
    base_offset: Offset
    path: str
    file: File
    size_bytes: int = 0


def propose_command(records: Sequence[bytes], *, epoch: ControllerEpoch, now_ms: int) -> bytes:
    """Return the command that appends `records` as one batch.

    `epoch` is the one in which they were decided.
    """
    batch = encode_batch(
        [Record(0, now_ms, None, value) for value in records],
        base_offset=UNPLACED,
        leader_epoch=epoch,
    )
    return KIND_RECORDS + batch


def voters_command(voters: VoterSet, *, epoch: ControllerEpoch, now_ms: int) -> bytes:
    """Return the command that changes the voters."""
    return KIND_VOTERS + encode_control_records(
        control_records(voters), base_offset=UNPLACED, epoch=epoch, timestamp_ms=now_ms
    )


class Journal:
    """The entries, in memory and in files. New ones are on disk only after `sync`."""

    def __init__(
        self,
        files: Files,
        directory: str,
        *,
        node_id: NodeId,
        voters: VoterSet,
        wall_ms: Callable[[], int],
        segment_bytes: int = SEGMENT_BYTES,
    ) -> None:
        self._files = files
        self._directory = directory
        self._node_id = node_id
        self.voters = VoterHistory(voters)
        # All changes of the voters before this offset are known to be committed.
        self._voters_end_offset: Offset = 0
        self._wall_ms = wall_ms
        self.segment_bytes = segment_bytes

        self._segments: list[Segment] = []
        # These lists are parallel. The first entry may be virtual, with an empty command.
        self._entries: list[Entry] = [(b"", ORIGIN.index, ORIGIN.id.epoch)]
        self._base_offsets: list[Offset] = [0]
        self._positions: list[int] = [0]  # In the segment files, for entries that are written.
        self.end_offset: Offset = 0
        self._pending: list[bytes] = []  # The commands that are not written yet.
        self._dirty = False  # True if a file has data that is not synced.

        self._term = 0
        self._voted_for: NodeId | None = None
        self._has_won = False  # True if this voter was elected in its term.
        self._state_dirty = False
        self._stored_term = 0
        # True if the state file has a vote for another voter. A vote for this voter does not
        # count, because a candidate that loses drops it.
        self._has_stored_vote = False

        self._synced_offset: Offset = 0  # Everything before it is on disk.
        # The synced offset that the state file has. A log that ends earlier is damaged.
        self._promised_offset: Offset = 0
        self.mark = MarkFile(files, directory)
        self.state_content: bytes | None = None  # The state file, as last read or written.
        self.deletions = 0  # Counts the calls that have deleted written entries.
        self.is_closed = False
        self.own_epoch_only = True  # See guards.py.
        self.synced_index = FIRST_INDEX

    # --- reading ----------------------------------------------------------------------------------

    @property
    def entries(self) -> list[Entry]:
        """All entries as (command, index, term). Do not change the list."""
        return self._entries

    @property
    def first_index(self) -> int:
        return self._entries[0][ENTRY_INDEX]

    @property
    def last_index(self) -> int:
        return self._entries[-1][ENTRY_INDEX]

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self._entries[-1][ENTRY_TERM]

    @property
    def start_offset(self) -> Offset:
        return self._base_offsets[0]

    @property
    def size_bytes(self) -> int:
        """The size of the files."""
        return sum(segment.size_bytes for segment in self._segments)

    @property
    def term(self) -> int:
        return self._term

    @property
    def voted_for(self) -> NodeId | None:
        return self._voted_for

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if it is not in the log."""
        position = index - self.first_index
        return self._entries[position][ENTRY_TERM] if 0 <= position < len(self._entries) else None

    def bounds(self, index: int) -> tuple[Offset, Offset]:
        """Return the first offset of an entry, and the offset after its last record."""
        position = index - self.first_index
        after = position + 1
        end_offset = self._base_offsets[after] if after < len(self._entries) else self.end_offset
        return self._base_offsets[position], end_offset

    def read(self, offset: Offset, *, end_offset: Offset, size_bytes_max: int) -> bytes:
        """Return whole batches before `end_offset`, beginning with the one that contains `offset`.

        The first batch is returned even if it is larger than `size_bytes_max`.
        """
        if offset >= end_offset:
            return b""
        position = bisect_right(self._base_offsets, offset) - 1
        if not self._entries[position][ENTRY_COMMAND]:
            position += 1  # Skip the virtual entry.
        parts: list[bytes] = []
        size_bytes = 0
        while position < len(self._entries) and self._base_offsets[position] < end_offset:
            command = self._entries[position][ENTRY_COMMAND]
            size_bytes += len(command) - 1
            if parts and size_bytes > size_bytes_max:
                break
            parts.append(command[1:])
            position += 1
        return b"".join(parts)

    def end_offset_for_epoch(self, epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset]:
        """Return the largest epoch up to `epoch` and its end offset, (-1, -1) if there is none."""
        after = bisect_right(self._entries, epoch, key=lambda entry: entry[ENTRY_TERM])
        if after == 0:
            return NO_LEADER_EPOCH, -1
        end_offset = self._base_offsets[after] if after < len(self._entries) else self.end_offset
        return self._entries[after - 1][ENTRY_TERM], end_offset

    # --- writing ----------------------------------------------------------------------------------

    @property
    def has_committed_voters(self) -> bool:
        """True if the voter set in force is known to be committed."""
        index = self.voters.index
        if self.voters.is_first or index <= self.first_index:
            return True
        _, end_offset = self.bounds(index)
        return end_offset <= self._voters_end_offset

    def voters_committed(self, end_offset: Offset) -> None:
        """Note that a change of the voters is committed. The note is written with the next sync."""
        self._voters_end_offset = end_offset
        self._state_dirty = True

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append an entry in memory. The next `sync` writes it.

        A proposal of this leader gets its offset here. It becomes a no-op if it was decided in
        another epoch than `term`. An entry from another leader must have the next offset already.

        Raises JournalDiverged.
        """
        if index != self.last_index + 1 or term < self.last_term:
            raise JournalDiverged(
                f"entry {index} of term {term} can't follow entry {self.last_index} of term "
                f"{self.last_term}"
            )

        # The first entry of a term decides its election. Only the winner adds a no-op that has no
        # batch yet. A loser gets the winner's no-op with its batch.
        if term == self._term and self._is_candidate:
            self._has_won = command == KIND_NO_OP
            self._state_dirty = True

        if command == KIND_NO_OP:
            command = self._no_op(term)
        header = parse_header(command, 1)
        if header.base_offset == UNPLACED:
            if header.leader_epoch != term and self.own_epoch_only:
                command = self._no_op(term)
            else:
                prefix = patch(header.length, base_offset=self.end_offset, leader_epoch=term)
                command = command[:1] + prefix + command[1 + EPOCH_END :]
        elif header.base_offset != self.end_offset or header.leader_epoch != term:
            raise JournalDiverged(
                f"the batch of entry {index}, term {term}, "
                f"is for offset {header.base_offset} and epoch {header.leader_epoch}, "
                f"not for offset {self.end_offset}"
            )

        self._base_offsets.append(self.end_offset)
        self._entries.append((command, index, term))
        self.end_offset += header.last_offset_delta + 1 if command[:1] != KIND_NO_OP else 1
        self._pending.append(command)
        # A voter set is in force as soon as it is in the log, even before it is committed.
        if command[:1] == KIND_VOTERS:
            voters = voters_in(memoryview(command)[1:])
            assert voters is not None
            self.voters.add(index, voters)

    def _no_op(self, term: int) -> bytes:
        """Return the first command of a leader's term: a batch with a LeaderChange record."""
        change = encode_leader_change(self._node_id, sorted(self.voters.in_force.ids), epoch=term)
        batch = encode_control_batch(
            ControlType.LEADER_CHANGE,
            change,
            base_offset=self.end_offset,
            epoch=term,
            timestamp_ms=self._wall_ms(),
        )
        return KIND_NO_OP + batch

    def set_term(self, term: int, voted_for: NodeId | None) -> None:
        assert term >= self._term
        assert term > self._term or self._voted_for in (None, voted_for), "one vote in a term"
        self._has_won &= term == self._term
        self._term = term
        self._voted_for = voted_for
        self._state_dirty = True

    @property
    def _is_candidate(self) -> bool:
        """True if this voter has voted for itself, and has no entry of that term yet."""
        return self._voted_for == self._node_id and self.last_term < self._term

    @property
    def needs_sync(self) -> bool:
        return self._state_dirty or self._dirty or bool(self._pending)

    def sync(self) -> None:
        """Write entries, term and vote to disk, if any has changed. Raises StorageError."""
        if self._state_dirty:
            self._write_state()
        if self._pending:
            self._write_pending()
        if self._dirty:
            self._segments[-1].file.sync()
            self._dirty = False
        self.synced_index = self.last_index
        self._synced_offset = self.end_offset
        self.mark.write(self._current_mark())

    def _current_mark(self) -> SyncMark:
        """Return the sync mark for what is on disk.

        A term or vote that is not written yet must not be in the mark.
        """
        # A virtual entry has the same offset as the first batch.
        first = bisect_right(self._base_offsets, self.start_offset) - 1
        command, _, start_epoch = self._entries[first]
        return SyncMark(
            end_offset=self._synced_offset,
            term=self._stored_term,
            has_voted=self._has_stored_vote,
            start_offset=self.start_offset if command else -1,
            start_epoch=start_epoch,
        )

    def _write_pending(self) -> None:
        segment = self._segments[-1] if self._segments else None
        if segment is None or segment.size_bytes >= self.segment_bytes:
            segment = self._roll(self._base_offsets[len(self._positions)])
        position = segment.size_bytes
        for command in self._pending:
            self._positions.append(position)
            position += len(command) - 1
        segment.file.write_at(
            segment.size_bytes, [memoryview(command)[1:] for command in self._pending]
        )
        segment.size_bytes = position
        self._dirty = True
        self._pending.clear()

    def _roll(self, base_offset: Offset) -> Segment:
        """Begin a new segment."""
        path = f"{self._directory}/{segment_name(base_offset)}"
        segment = Segment(base_offset, path, self._files.open(path, create=True))
        self._files.sync_directory(self._directory)
        self._segments.append(segment)
        return segment

    def _write_state(self) -> None:
        content = with_checksum(self._encode_state())
        self._files.replace(f"{self._directory}/{STATE_FILE}", content)
        self.state_content = content
        self._stored_term = self._term
        self._has_stored_vote = self._voted_for not in (None, self._node_id)
        self._state_dirty = False
        self._promised_offset = self._synced_offset

    def _retract(self, end_offset: Offset) -> None:
        """Lower the synced offset on disk, before the log is truncated to `end_offset`.

        Otherwise a start after a crash would find the log too short, and report damage.
        """
        self.deletions += 1
        self._synced_offset = min(self._synced_offset, end_offset)
        self.mark.write_durably(self._current_mark())
        if self._promised_offset > end_offset:
            self._write_state()

    def _encode_state(self) -> bytes:
        """Encode Kafka's `quorum-state` file, version 0.

        Kafka does not use `appliedOffset`. Here it is the offset up to which the log was on disk.
        `votersOffset` is a field of raftlog only.

        Kafka treats a node's vote for itself as an open election, and may exit if the log has an
        entry of that epoch. So the winner is stored as the leader instead, as in Kafka. The vote of
        a loser is dropped: the winner's majority does not include it.
        """
        is_decided = self._has_won or (self._voted_for == self._node_id and not self._is_candidate)
        return json.dumps(
            {
                "clusterId": "",
                "leaderId": self._node_id if self._has_won else NO_NODE,
                "leaderEpoch": self._term,
                "votedId": NO_NODE if self._voted_for is None or is_decided else self._voted_for,
                "appliedOffset": self._synced_offset,
                "currentVoters": [{"voterId": voter} for voter in sorted(self.voters.in_force.ids)],
                "data_version": 0,
                **({"votersOffset": self._voters_end_offset} if self._voters_end_offset else {}),
            },
            separators=(",", ":"),
        ).encode()

    # --- deleting ---------------------------------------------------------------------------------

    def truncate_from(self, position: int) -> None:
        """Delete the entry at this list position, and all after it."""
        assert position > 0, "the first entry is committed"
        if position >= len(self._entries):
            return
        end_offset = self._base_offsets[position]
        self._retract(end_offset)

        written_count = len(self._positions)
        del self._entries[position:]
        del self._base_offsets[position:]
        self.end_offset = end_offset
        self.voters.truncate(self.last_index)
        self.synced_index = min(self.synced_index, self.last_index)
        if position >= written_count:
            # None of the deleted entries has reached a file.
            del self._pending[position - written_count :]
            return

        self._pending.clear()
        if self._segments[-1].base_offset > end_offset:
            while self._segments[-1].base_offset > end_offset:
                self._drop_segment(self._segments.pop())
            self._files.sync_directory(self._directory)
        segment = self._segments[-1]
        segment.size_bytes = self._positions[position]
        del self._positions[position:]
        segment.file.truncate(segment.size_bytes)
        # Sync now. Otherwise a crash could leave old entries between new ones.
        segment.file.sync()
        self._dirty = False

    def cut_before(self, end_offset: Offset) -> None:
        """Delete the segments below `end_offset`.

        A snapshot on disk must contain their entries. The segment with the last entry always stays.
        A segment that another program has locked stays until the next call.
        """
        removed = 0
        limit_offset = min(end_offset, self.end_offset - 1)
        # A segment ends where the next one begins.
        while len(self._segments) > 1 and self._segments[1].base_offset <= limit_offset:
            self._segments[0].file.close()
            if self._files.is_held(self._segments[0].path):
                break
            self._drop_segment(self._segments.pop(0))
            removed += 1
        if removed:
            self.deletions += 1
            # The last deleted entry stays as the virtual one.
            start_offset = self._segments[0].base_offset
            first = bisect_left(self._base_offsets, start_offset)
            _, index, term = self._entries[first - 1]
            self._entries[:first] = [(b"", index, term)]
            self._base_offsets[:first] = [start_offset]
            self._positions[:first] = [0]
            self.voters.forget_before(index)

    def reset(self, snapshot: Snapshot, voters: VoterSet | None = None) -> None:
        """Delete the whole log and start it again after a snapshot, which must be on disk.

        `voters` are those in the snapshot.
        """
        self._retract(snapshot.id.end_offset)
        while self._segments:
            # Delete the newest segment first, so that a crash leaves no gap.
            self._drop_segment(self._segments.pop())
        self._files.sync_directory(self._directory)

        # The snapshot may end in the term of this candidate. That decides its election.
        self._state_dirty |= self._is_candidate and snapshot.id.epoch == self._term
        self._entries = [(b"", snapshot.index, snapshot.id.epoch)]
        self._base_offsets = [snapshot.id.end_offset]
        self._positions = [0]
        self.end_offset = snapshot.id.end_offset
        self._pending.clear()
        self._dirty = False
        self.synced_index = snapshot.index
        self._synced_offset = self.end_offset
        self.voters.restart(snapshot.index, voters)

    def _drop_segment(self, segment: Segment) -> None:
        segment.file.close()
        self._files.remove(segment.path)

    def close(self) -> None:
        """Close the files, and note the end of the log for the next start."""
        if self._promised_offset < self._synced_offset and not self._state_dirty:
            # A failure is harmless: this write only helps the next start to notice more damage.
            with contextlib.suppress(StorageError):
                self._write_state()
        for segment in self._segments:
            segment.file.close()
        self._segments.clear()
        self.mark.close()
        self.is_closed = True

    # --- repairing --------------------------------------------------------------------------------

    @property
    def segments(self) -> Sequence[Segment]:
        return self._segments

    def written_batches(self, segment: Segment, *, position: int) -> Iterator[memoryview]:
        """Yield the batches that a segment must have from a position on.

        Nothing may be deleted meanwhile.
        """
        first = bisect_left(self._base_offsets, segment.base_offset)
        end = len(self._positions)
        for later in self._segments:
            if later.base_offset > segment.base_offset:
                end = min(end, bisect_left(self._base_offsets, later.base_offset))
        for number in range(bisect_left(self._positions, position, first, end), end):
            command, _, _ = self._entries[number]
            if command:
                yield memoryview(command)[1:]

    def replace_segment(self, segment: Segment, draft_path: str) -> None:
        """Replace a segment by a draft that was written from memory.

        Entries that were appended since then are added to the draft first. Raises StorageError.
        """
        with contextlib.closing(self._files.open(draft_path)) as draft:
            size_bytes = draft.size()
            if size_bytes < segment.size_bytes:
                draft.write_at(size_bytes, list(self.written_batches(segment, position=size_bytes)))
                draft.sync()
        segment.file.close()
        try:
            self._files.rename(draft_path, segment.path)
            self._files.sync_directory(self._directory)
        finally:
            segment.file = self._files.open(segment.path)

    def replace_mark(self) -> None:
        """Replace the file of the sync mark. Raises StorageError."""
        self.mark.replace(self._current_mark())

    # --- recovery ---------------------------------------------------------------------------------

    def open(
        self, snapshot: Snapshot | None, voters: VoterSet | None = None, *, reconciled: bool = True
    ) -> Generator[None]:
        """Read the files in slices, and make the log consistent with the snapshot.

        An incomplete end is removed. `voters` are those in the snapshot. With `reconciled=False`, a
        log that does not begin at the snapshot is deleted, as pysyncobj would do.

        Raises StorageError for damage that a crash can't cause. repair/healing.py normally removes
        such damage before.
        """
        self._files.make_directory(self._directory)
        state = self._read_state()
        anchor = snapshot or ORIGIN
        if anchor.id.epoch > self._term:
            # A quorum recovery writes a snapshot whose epoch is beyond all earlier terms.
            self.set_term(anchor.id.epoch, None)
        self.voters.restart(anchor.index, voters)

        stored, size_bytes = yield from self._read_segments()
        # Check for lost entries before the tail is cut off, which would destroy the evidence.
        self._check_complete(stored, anchor, has_state=state is not None)
        if self._segments:
            self._secure_tail(self._segments[-1], size_bytes, stored)
        self._synced_offset = max(self.end_offset, anchor.id.end_offset)
        if state is not None and not (state.has_checksum and self._files.exists(self.mark.path)):
            # Kafka and earlier releases do not update the mark. So write a current mark first, and
            # then a state file with a checksum, which shows that the mark is valid.
            self.replace_mark()
            self._state_dirty = True

        if not stored:
            self.reset(anchor, voters)
            return
        if stored[0].base_offset > anchor.id.end_offset:
            raise StorageError(
                f"{self._directory} begins at offset {stored[0].base_offset}, "
                f"after snapshot {anchor.id}: entries are missing"
            )
        below = None
        if reconciled or stored[0].base_offset == anchor.id.end_offset:
            below = self._count_below(stored, anchor)
        if below is None:
            _log.warning(
                "%s does not fit to snapshot %s; using the snapshot only",
                self._directory,
                anchor.id,
            )
            self.reset(anchor, voters)
            return
        self._number(stored, anchor, below)
        # Earlier releases stored a node's vote for itself even after the election was decided.
        self._state_dirty |= (
            self._voted_for == self._node_id and not self._has_won and not self._is_candidate
        )

    def _check_complete(self, stored: list[_Stored], anchor: Snapshot, *, has_state: bool) -> None:
        """Raise StorageError if synced entries are missing.

        The voter may have acknowledged them, so it must not take part.
        """
        if stored and not has_state:
            raise StorageError(
                f"{self._directory}/{STATE_FILE} is missing, and with it this node's votes"
            )
        end_offset = max(self.end_offset, anchor.id.end_offset)
        if end_offset < self._promised_offset:
            raise StorageError(
                f"{self._directory} is damaged: it can be read up to offset {end_offset}, "
                f"but had entries up to offset {self._promised_offset}"
            )

    def _count_below(self, stored: list[_Stored], anchor: Snapshot) -> int | None:
        """Return the number of stored batches that the snapshot contains.

        Return None if the log begins before the snapshot's end, but lacks its last entry.
        """
        below = 0
        while below < len(stored) and stored[below].base_offset < anchor.id.end_offset:
            below += 1
        if below == 0:
            return 0
        end_offset = stored[below].base_offset if below < len(stored) else self.end_offset
        matches = end_offset == anchor.id.end_offset and stored[below - 1].term == anchor.id.epoch
        return below if matches else None

    def _number(self, stored: list[_Stored], anchor: Snapshot, below: int) -> None:
        """Set the Raft indices of the batches, counted from the snapshot."""
        if below:
            self._entries = []
            self._base_offsets = []
            self._positions = []
        else:
            self._entries = [(b"", anchor.index, anchor.id.epoch)]
            self._base_offsets = [anchor.id.end_offset]
            self._positions = [0]
        index = anchor.index - below
        for batch in stored:
            index += 1
            self._entries.append((batch.command, index, batch.term))
            self._base_offsets.append(batch.base_offset)
            self._positions.append(batch.position)
            if batch.command[:1] == KIND_VOTERS and index > anchor.index:
                voters = voters_in(memoryview(batch.command)[1:])
                assert voters is not None
                self.voters.add(index, voters)
        self.synced_index = self.last_index
        self._synced_offset = self.end_offset

    def _read_state(self) -> StoredState | None:
        """Read the state file, if there is one. Raises StorageError if it is damaged."""
        path = f"{self._directory}/{STATE_FILE}"
        if not self._files.exists(path):
            return None
        self.state_content = self._files.read(path)
        try:
            state = StoredState.parse(self.state_content)
        except ValueError as error:
            raise StorageError(f"{path} is damaged: {error}") from None
        self._term = self._stored_term = state.term
        self._voted_for = state.voted_for
        self._has_stored_vote = state.voted_for not in (None, self._node_id)
        self._has_won = state.leader_id == self._node_id
        self._promised_offset = state.synced_offset
        self._voters_end_offset = state.voters_end_offset
        return state

    def _read_segments(self) -> Generator[None, None, tuple[list[_Stored], int]]:
        """Open the segments.

        Return all batches up to the first damaged one, and the size of the last file.
        """
        names = log_names(self._files, self._directory)
        stored: list[_Stored] = []
        size_bytes = 0
        for number, name in enumerate(names):
            base_offset = int(name[:_LOG_NAME_LENGTH])
            path = f"{self._directory}/{name}"
            if number and base_offset != self.end_offset:
                raise StorageError(
                    f"{path} does not begin at offset {self.end_offset}, "
                    "where the segment before it ends"
                )
            self.end_offset = base_offset
            segment = Segment(base_offset, path, self._files.open(path))
            self._segments.append(segment)
            content = self._files.read(path)
            size_bytes = len(content)
            yield from self._read_batches(content, segment, stored)
            if segment.size_bytes < size_bytes and number + 1 < len(names):
                raise StorageError(
                    f"{path} is damaged at byte {segment.size_bytes}, "
                    "and it is not the last segment"
                )
        return stored, size_bytes

    def _read_batches(
        self, content: bytes, segment: Segment, stored: list[_Stored]
    ) -> Generator[None]:
        for header, batch in whole_batches(memoryview(content)):
            last_term = stored[-1].term if stored else 0
            if header.base_offset != self.end_offset or header.leader_epoch < last_term:
                break  # This batch is left over from before a truncation.
            kind = KIND_RECORDS
            if header.is_control:
                kind = KIND_NO_OP if voters_in(batch) is None else KIND_VOTERS
            stored.append(
                _Stored(
                    b"".join((kind, batch)),
                    header.leader_epoch,
                    self.end_offset,
                    segment.size_bytes,
                )
            )
            self.end_offset = header.end_offset
            segment.size_bytes += header.size_bytes
            if len(stored) % BATCHES_PER_SLICE == 0:
                yield

    def _secure_tail(self, segment: Segment, size_bytes: int, stored: list[_Stored]) -> None:
        """Remove a torn end, and write the batches again that may not be on disk.

        After a failed fsync, Linux marks the unwritten pages as clean. They can still be read, but
        no later fsync writes them. So all batches after the promised offset are written again.
        """
        if segment.size_bytes < size_bytes:
            cut_bytes = size_bytes - segment.size_bytes
            _log.warning(
                "%s: removed an incomplete end of %d bytes after offset %d",
                segment.path,
                cut_bytes,
                self.end_offset,
            )
            segment.file.truncate(segment.size_bytes)
        first = bisect_left(
            stored,
            max(segment.base_offset, self._promised_offset),
            key=lambda batch: batch.base_offset,
        )
        if first < len(stored):
            segment.file.write_at(
                stored[first].position, [memoryview(batch.command)[1:] for batch in stored[first:]]
            )
        segment.file.sync()
