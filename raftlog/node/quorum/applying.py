"""Applies committed entries, snapshots and leader changes to the state machine, in log order.

Proposals are answered from the same queue, so the state machine has applied an entry before its
proposer gets the answer. A loss of leadership is reported before the queued entries. A new leader
is reported after them, so a controller becomes active only when its state is complete.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct

from raftlog.base.errors import ApiError, NotController
from raftlog.base.ids import NO_NODE, NO_TIMESTAMP, ControllerEpoch, Offset
from raftlog.base.protocol.batches import iterate_records, parse_header
from raftlog.node.quorum.disk.journal import KIND_RECORDS
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.message_types import Entry
from raftlog.node.quorum.states import CommittedBatch, Leadership, Snapshot, StateMachine

DECODED_PER_SLICE: Final = 500  # Records of one entry. They take 2 to 3 ms.

type Answer = Callable[[Offset | ApiError], None]

_LAST: Final = object()


class _Proposal(Struct):
    epoch: ControllerEpoch
    answer: Answer


class _Answered(Struct):
    proposal: _Proposal
    end_offset: Offset | None  # None if the proposal had no effect.


class _Slices(Struct):
    """A long entry or a snapshot that is being applied in slices."""

    slices: Iterator[None]
    is_entry: bool


class Applier:
    """The queue of committed entries, and the position of the last applied one."""

    def __init__(
        self, raft: RaftState, state_machine: StateMachine, *, records_per_turn: int
    ) -> None:
        self._raft = raft
        self._state_machine = state_machine
        self._records_per_turn = records_per_turn
        self._open_proposals: dict[int, _Proposal] = {}
        # The committed items. They are applied after the journal is synced.
        self.ready: deque[Entry | _Answered | _Slices] = deque()
        self.leadership = Leadership()
        self.high_watermark: Offset = 0
        # The index, epoch and timestamp of the last applied entry.
        self.index = 0
        self.epoch = 0
        self.timestamp_ms = NO_TIMESTAMP
        self.size_bytes = 0  # The size of the entries since the latest snapshot.

    def expect(self, epoch: ControllerEpoch, answer: Answer) -> Callable[[object, int], None]:
        """Register a proposal, and return the callback that the engine calls with its result.

        `answer` then gets the end offset, or an error.
        """
        proposal = _Proposal(epoch, answer)
        self._open_proposals[id(proposal)] = proposal

        def answered(result: object, reason: int) -> None:
            end_offset = None
            if reason == 0 and isinstance(result, int):
                _, end_offset = self._raft.journal.bounds(result)
            self.ready.append(_Answered(proposal, end_offset))

        return answered

    def load(self, snapshot: Snapshot, records: list[bytes]) -> Iterator[None]:
        """Replace the state by that of a snapshot, in slices."""
        self.index = snapshot.index
        self.epoch = snapshot.id.epoch
        self.high_watermark = snapshot.id.end_offset
        self.size_bytes = 0
        yield from self._state_machine.load_snapshot(
            records, end_offset=snapshot.id.end_offset, epoch=snapshot.id.epoch
        )

    def load_later(self, snapshot: Snapshot, records: list[bytes]) -> None:
        """Queue the loading of a snapshot behind the items that are ready."""
        self.ready.append(_Slices(self.load(snapshot, records), is_entry=False))

    def show_ready(self) -> None:
        """Apply the ready items, up to the limit of one turn. Then report a leader change."""
        raft = self._raft
        if self.leadership.active and not (raft.is_active and raft.term == self.leadership.epoch):
            # Report the loss of leadership first. The entries may come from another leader, and an
            # active controller would treat them as its own.
            self._show_leadership(Leadership(raft.leader_id, raft.term, False))

        record_count = 0
        while self.ready:
            if record_count >= self._records_per_turn:
                # The leader is not reported yet: an active controller must know all entries.
                return
            item = self.ready[0]
            if isinstance(item, _Slices) and next(item.slices, _LAST) is not _LAST:
                return
            self.ready.popleft()
            if isinstance(item, tuple):
                record_count += self._show_entry(item)
            elif isinstance(item, _Answered):
                self._answer(item)
            elif item.is_entry:
                record_count = self._records_per_turn  # The end of a long entry ends the turn.

        leadership = Leadership(raft.leader_id, raft.term, raft.is_active)
        if leadership != self.leadership:
            self._show_leadership(leadership)

    def show_no_leader(self) -> None:
        """Report that this voter knows no leader, without applying any entry."""
        self._show_leadership(Leadership(NO_NODE, self.leadership.epoch, False))

    def _show_leadership(self, leadership: Leadership) -> None:
        self.fail_proposals(keep_epoch=self._raft.term if self._raft.is_leader else None)
        self.leadership = leadership
        self._state_machine.leadership_changed(leadership)

    def _show_entry(self, entry: Entry) -> int:
        """Apply an entry, or begin to apply a long one.

        Return its number of records, at least 1.
        """
        slices = self._slices_of(entry)
        if next(slices, _LAST) is not _LAST:
            self.ready.appendleft(_Slices(slices, is_entry=True))
        command, _, _ = entry
        return parse_header(memoryview(command)[1:]).record_count

    def _slices_of(self, entry: Entry) -> Iterator[None]:
        command, index, term = entry
        assert index > self.index, "entries are applied in order, and once"
        content = memoryview(command)[1:]
        header = parse_header(content)
        records = []
        for record in iterate_records(content) if command[:1] == KIND_RECORDS else ():
            records.append(record.value or b"")
            if len(records) % DECODED_PER_SLICE == 0:
                yield
        batch = CommittedBatch(
            header.base_offset, header.end_offset, term, header.max_timestamp_ms, records
        )
        yield from self._state_machine.apply(batch) or ()

        # The position advances only after the last slice, when the whole entry is applied.
        self.index = index
        self.epoch = term
        self.timestamp_ms = header.max_timestamp_ms
        self.size_bytes += len(command)
        self.high_watermark = header.end_offset

    def _answer(self, answered: _Answered) -> None:
        proposal = self._open_proposals.pop(id(answered.proposal), None)
        if proposal is None:
            return  # `fail_proposals` has already answered it.
        if answered.end_offset is None:
            proposal.answer(NotController("leadership was lost"))
        else:
            proposal.answer(answered.end_offset)

    def fail_proposals(self, *, keep_epoch: ControllerEpoch | None) -> None:
        """Answer the proposals of other epochs with an error.

        The next leader may still commit them.
        """
        lost = [
            key for key, proposal in self._open_proposals.items() if proposal.epoch != keep_epoch
        ]
        for key in lost:
            self._open_proposals.pop(key).answer(NotController("leadership was lost"))
