"""One voter without sockets or tasks.

The owner (`quorum.py` or a simulation) passes in connections, messages and proposals, and then
calls `turn`. A turn has four steps:

1. The engine decides. New entries and outgoing messages are only in memory.
2. The journal writes and syncs the term, the vote and the new entries.
3. The messages are sent.
4. The committed entries are applied, and their proposals are answered.

So no vote and no acknowledgement leaves this node before it is on disk, and a crash can't take back
what another node or a proposer has seen.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Final

from raftlog.base.environment import Files
from raftlog.base.errors import ApiError, NotController, RecordListTooLarge, RequestTimedOut
from raftlog.base.ids import NO_TIMESTAMP, ControllerEpoch, NodeId, Offset
from raftlog.node.quorum.applying import Answer, Applier
from raftlog.node.quorum.disk.journal import KIND_NO_OP, Journal, propose_command, voters_command
from raftlog.node.quorum.disk.snapshots import SnapshotStore
from raftlog.node.quorum.engine.guards import Guards
from raftlog.node.quorum.engine.raft import RaftEngine
from raftlog.node.quorum.engine.raft_state import RaftState, Timing
from raftlog.node.quorum.membership.members import Members
from raftlog.node.quorum.membership.voter_changes import VoterChanges
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.messages import ENTRY_BYTES_MAX, Sizes
from raftlog.node.quorum.own_snapshots import OwnSnapshots
from raftlog.node.quorum.repair.lineage import keep_copy
from raftlog.node.quorum.repair.outdated import Outdated
from raftlog.node.quorum.snapshot_transfers import SnapshotTransfers
from raftlog.node.quorum.states import Snapshot, StateMachine, VoterProgress
from raftlog.node.quorum.voter_set import Member, VoterSet

RECORDS_PER_PROPOSAL_MAX: Final = 100_000

_log = logging.getLogger(__name__)


class Voter:
    """One voter and its directory `__cluster_metadata-0`.

    It must not be used any more after an exception.
    """

    def __init__(
        self,
        *,
        own: Member,
        voters: VoterSet,
        files: Files,
        directory: str,
        state_machine: StateMachine,
        send: Callable[[NodeId, Message], None],
        now_s: Callable[[], float],
        wall_ms: Callable[[], int],
        rng: random.Random,
        timing: Timing,
        sizes: Sizes,
        guards: Guards | None = None,
        on_returned: Callable[[], None] = lambda: None,
        on_joining: Callable[[], None] = lambda: None,
        margin_left: Callable[[], int | None] = lambda: None,
    ) -> None:
        """Create the parts of the voter. No file is read before `open`.

        `voters` come from the settings. They are in force until the log has a voter set.
        `on_returned` is called when this voter has replicated its lost log and may vote again.
        `on_joining` is called when it must treat its log as lost. See members.py and outdated.py.
        `margin_left` is for `OwnSnapshots`.
        """
        node_id = own.node_id
        guards = guards or Guards()
        self._send = send
        self._wall_ms = wall_ms
        self._on_returned = on_returned
        self._guards = guards
        self.journal = Journal(
            files,
            directory,
            node_id=node_id,
            voters=voters,
            wall_ms=wall_ms,
            segment_bytes=sizes.segment_bytes,
        )
        self.journal.own_epoch_only = guards.own_epoch_only
        self.snapshots = SnapshotStore(files, directory)
        self.raft = raft = RaftState(
            node_id=node_id,
            journal=self.journal,
            now_s=now_s,
            rng=rng,
            timing=timing,
            guards=guards,
        )
        self.applier = Applier(raft, state_machine, records_per_turn=sizes.records_per_turn)
        self.engine = RaftEngine(
            raft,
            append_bytes=sizes.append_bytes,
            entry_committed=self.applier.ready.append,
            install_snapshot=self._install_snapshot,
        )
        self.members = Members(own, raft, self.engine.recovery, on_joining=on_joining)
        self.changes = VoterChanges(raft, self.members)
        self._outdated = Outdated(
            raft,
            self.engine.recovery,
            keep_copy=lambda: keep_copy(files, directory, self.journal.end_offset),
            on_lost=on_joining,
        )
        self._transfers = SnapshotTransfers(
            raft, self.engine, self.snapshots, chunk_bytes=sizes.chunk_bytes
        )
        self._own_snapshots = OwnSnapshots(
            raft,
            self.applier,
            state_machine,
            self.snapshots,
            bytes_between=sizes.snapshot_bytes,
            margin_left=margin_left,
            wall_ms=wall_ms,
        )
        # When this leader noticed that it is no longer a voter.
        self._left_s: float | None = None
        # True from the proposal of a voter change until its answer. The log alone can't show this,
        # because a proposal enters the log only in the next turn.
        self._has_open_change = False
        self._caught_up_ms: dict[NodeId, int] = {}
        self.is_disk_hung: Callable[[], bool] = lambda: False
        # True if the last turn has left the journal unsynced. See `_suspend_for_hung_disk`.
        self.is_waiting_for_disk = False

    def open(self) -> Generator[None]:
        """Load the snapshot and the log in slices, make them consistent, and start the engine."""
        content = self.snapshots.open()
        snapshot = self.snapshots.latest
        yield from self.journal.open(
            snapshot, content.voters if content else None, reconciled=self._guards.reconciled_first
        )
        self.engine.start(snapshot)
        if snapshot is not None:
            assert content is not None
            yield from self.applier.load(snapshot, content.records)

    def close(self) -> None:
        self.applier.fail_proposals(keep_epoch=None)
        self.journal.close()
        self.snapshots.close()

    @property
    def has_more_to_do(self) -> bool:
        """True if entries wait to be applied, or a snapshot is being written."""
        return self._own_snapshots.is_writing or bool(self.applier.ready)

    def describe(self, nodes: Iterable[NodeId]) -> list[VoterProgress]:
        """Return the progress of some nodes. Only the leader knows that of the others."""
        now_ms = self._wall_ms()
        now_s = self.raft.now_s()
        progress = []
        for node_id in sorted(nodes):
            if node_id == self.raft.node_id:
                progress.append(VoterProgress(node_id, self.journal.end_offset, now_ms, now_ms))
            elif not self.raft.is_leader:
                progress.append(VoterProgress(node_id, -1, NO_TIMESTAMP, NO_TIMESTAMP))
            else:
                index = self.raft.match_index(node_id)
                heard_s = self.raft.last_heard_s.get(node_id)
                end_offset = -1
                if index >= self.journal.first_index:
                    _, end_offset = self.journal.bounds(index)
                heard_ms = NO_TIMESTAMP
                if heard_s is not None:
                    heard_ms = now_ms - int((now_s - heard_s) * 1000)
                caught_up_ms = self._caught_up_ms.get(node_id, NO_TIMESTAMP)
                progress.append(VoterProgress(node_id, end_offset, heard_ms, caught_up_ms))
        return progress

    # --- connections and messages -----------------------------------------------------------------

    def connected(self, peer: NodeId, *, hasten_s: float | None) -> None:
        """Handle a new connection.

        If all voters are connected and there is no leader, an election starts within `hasten_s`.
        """
        self._transfers.forget(peer)
        self.engine.connect(peer)
        self._outdated.connected(peer)
        self.members.tell(peer)
        is_complete = self.raft.connected >= self.raft.other_voters
        if is_complete and hasten_s is not None and not self.raft.has_heard_of_leader:
            self.raft.hasten_election(delay_s=hasten_s)

    def disconnected(self, peer: NodeId, *, hasten_s: float | None) -> None:
        """Handle a closed connection.

        If it was the leader's, an election starts within `hasten_s` (None: at the normal time).
        """
        self._transfers.forget(peer)
        was_leader = self.raft.leader_id == peer
        self.engine.disconnect(peer)
        self.changes.gone(peer)
        self.members.gone(peer)
        if was_leader and hasten_s is not None:
            self.raft.hasten_election(delay_s=hasten_s)

    def receive(self, peer: NodeId, message: Message) -> None:
        """Handle a message. Raises MalformedMessage. Any other exception is fatal."""
        if peer in self._outdated.rivals:
            return  # That node was recovered separately, and belongs to another quorum.
        match message["type"]:
            case "recovered":
                self._outdated.on_recovered_log(peer, message)
            case "snapshot_chunk":
                self._transfers.on_snapshot_chunk(peer, message)
            case "snapshot_progress":
                self._transfers.on_snapshot_chunk_response(peer, message)
            case "member":
                self.members.on_member_report(peer, message)
            case "keepalive":
                pass
            case _:
                self.engine.receive(peer, message)
        if message["type"] == "next_node_idx" and self.raft.is_leader:
            self.changes.responded(peer)
            if self.raft.match_index(peer) == self.journal.last_index:
                self._caught_up_ms[peer] = self._wall_ms()

    # --- proposals and resignation ----------------------------------------------------------------

    def propose(self, records: Sequence[bytes], *, epoch: ControllerEpoch, answer: Answer) -> None:
        """Propose records in the next turn.

        `answer` gets their end offset when they are applied on this node, or an error.

        Raises NotController, RecordListTooLarge.
        """
        assert records, "a proposal has at least one record"
        if not self.raft.is_leader or epoch != self.raft.term:
            raise NotController(
                f"node {self.raft.node_id} is not the active controller of epoch {epoch}"
            )
        command = propose_command(records, epoch=epoch, now_ms=self._wall_ms())
        if len(command) > ENTRY_BYTES_MAX or len(records) > RECORDS_PER_PROPOSAL_MAX:
            raise RecordListTooLarge(
                f"{len(records)} records of {len(command)} bytes are too many for one batch"
            )
        self.engine.propose(command, self.applier.expect(epoch, answer))

    def change_voters(self, decide: Callable[[VoterChanges], VoterSet], *, answer: Answer) -> None:
        """Propose the voters that `decide` returns.

        `answer` is called when they are committed, or with an error.

        Raises NotController, and what `decide` raises.
        """
        epoch = self.raft.term
        if not self.raft.is_leader:
            raise NotController(f"node {self.raft.node_id} is not the active controller")
        voters = decide(self.changes)
        if voters == self.journal.voters.in_force:
            answer(self.journal.end_offset)
            return
        if self._has_open_change:
            raise RequestTimedOut("another change of the voters is under way")
        self._has_open_change = True

        def answered(result: Offset | ApiError) -> None:
            self._has_open_change = False
            answer(result)

        self.engine.propose(
            voters_command(voters, epoch=epoch, now_ms=self._wall_ms()),
            self.applier.expect(epoch, answered),
        )

    def resign(self, epoch: ControllerEpoch) -> None:
        """Give up leadership if this voter leads in `epoch`."""
        if self.raft.is_leader and self.raft.term == epoch:
            self.raft.step_down()
            if not self.raft.is_alone:
                self.raft.yield_election()

    # --- the turn ---------------------------------------------------------------------------------

    def turn(self) -> None:
        """Let the engine decide, write to disk, send messages, then apply entries.

        This order must not change.
        """
        self._leave_if_removed()
        self._outdated.tell_changes()
        self.members.tell_changes()
        if self._own_snapshots.needs_new_entry:
            self.engine.propose(KIND_NO_OP, lambda result, reason: None)
        while True:
            self.engine.tick()
            self.is_waiting_for_disk = self.journal.needs_sync and self.is_disk_hung()
            if self.is_waiting_for_disk:
                self._suspend_for_hung_disk()
                return
            self._sync_then_speak()
            # A single voter commits in the next tick, so it loops. If the applier has items left,
            # the event loop runs first, and the next turn continues with them.
            if self.applier.ready or not self.engine.has_more_to_do:
                break

        self._transfers.end_outdated()
        self._own_snapshots.write_some(in_use=self._transfers.in_use)

    def _sync_then_speak(self) -> None:
        """Write term, vote and entries to disk. Only then send messages and apply entries."""
        self.journal.sync()
        # This follows the sync: the replicated log must be on disk before this node votes.
        if self.engine.recovery.is_complete:
            self._on_returned()
            self.engine.recovery.end()
        self._flush()
        self.applier.show_ready()

    def _suspend_for_hung_disk(self) -> None:
        """End a turn before its sync, which would block the event loop for the whole hang.

        Nothing is sent or applied, so no peer sees a vote or an entry that is not on disk. The
        caller must close all connections, because their messages are dropped.
        """
        self.resign(self.raft.term)
        self.raft.forget_leader()
        self.drop_outgoing()
        self.applier.show_no_leader()

    def drop_outgoing(self) -> None:
        self.raft.take_outgoing()
        self._transfers.outgoing.clear()

    def _leave_if_removed(self) -> None:
        """Resign one heartbeat after the removal of this leader was committed.

        Until then, answers to its last requests can be sent.
        """
        if not self.raft.has_left:
            self._left_s = None
        elif self._left_s is None:
            self._left_s = self.raft.now_s()
        elif (
            self.raft.now_s() - self._left_s >= self.raft.timing.heartbeat_s
            and not self.applier.ready
        ):
            self.raft.step_down()
            _log.info("this node is no voter any more, and gives up leadership")

    def _flush(self) -> None:
        outgoing = self.raft.take_outgoing() + self._transfers.outgoing
        self._transfers.outgoing.clear()
        for peer, message in outgoing:
            self._send(peer, message)

    def _install_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the log by a snapshot from the leader. Its file is already on disk."""
        # Load it first. If it can't be decoded, the old log must still exist.
        content = self.snapshots.load(snapshot)
        self._own_snapshots.abandon()
        self.journal.reset(snapshot, content.voters)
        self.snapshots.adopt(snapshot)
        self.applier.load_later(snapshot, content.records)
