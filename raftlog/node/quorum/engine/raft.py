"""The Raft engine.

pysyncobj decides elections, replication and commits; `guards.py` lists the rules that make it safe.

The input is connections, messages and ticks. The output is messages to send and committed entries.
The engine does no I/O: new entries wait in the journal until the voter syncs it, and messages wait
in an outbox.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftlog.base.ids import NO_NODE, NodeId
from raftlog.node.quorum.disk.journal import KIND_NO_OP, KIND_RECORDS, KIND_VOTERS
from raftlog.node.quorum.engine import syncobj
from raftlog.node.quorum.engine.append_handler import AppendHandler, LogContradiction
from raftlog.node.quorum.engine.elections import Elections
from raftlog.node.quorum.engine.raft_state import FOLLOWER, LEADER, RaftState
from raftlog.node.quorum.engine.replicator import Replicator
from raftlog.node.quorum.engine.voter_recovery import VoterRecovery
from raftlog.node.quorum.message_types import Entry, Message
from raftlog.node.quorum.messages import MalformedMessage
from raftlog.node.quorum.states import Snapshot

# pysyncobj knows further messages, such as forwarded commands, which raftlog never sends.
ACCEPTED: Final = frozenset(
    {
        "pre_vote",
        "pre_vote_answer",
        "request_vote",
        "response_vote",
        "append_entries",
        "next_node_idx",
        "entry_part",
        "part_received",
        "confirm",
        "confirmed",
    }
)


class RaftEngine:
    """The engine of one voter."""

    def __init__(
        self,
        state: RaftState,
        *,
        append_bytes: int,
        entry_committed: Callable[[Entry], None],
        install_snapshot: Callable[[Snapshot], None],
    ) -> None:
        """The callables are called during `tick` and `receive`, and must not use the engine.

        `entry_committed` gets the committed entries in order. They may not be on this node's disk
        before the next sync. `install_snapshot` saves a received snapshot, and starts the journal
        after it.
        """
        self._state = state
        self._entry_committed = entry_committed
        self._install_snapshot = install_snapshot
        self.recovery = VoterRecovery(state)
        self.replicator = Replicator(state, append_bytes=append_bytes)
        self._elections = Elections(state, self.recovery)
        self._append_handler = AppendHandler(state)

    def start(self, snapshot: Snapshot | None) -> None:
        """Use the journal, which must be consistent with the latest snapshot."""
        self._syncobj = syncobj.create(
            self._state,
            apply_command=self._apply_command,
            install_snapshot=self._install_snapshot,
            role_changed=self._role_changed,
            send=self._send,
            send_appends=self.replicator.send_appends,
        )
        self._state.begin(self._syncobj, snapshot)

    @property
    def has_more_to_do(self) -> bool:
        """True if another tick would commit entries at once. That happens on a single voter."""
        state = self._state
        return state.is_alone and state.is_leader and state.last_applied < state.journal.last_index

    def next_tick_s(self) -> float | None:
        """Return when the next tick is due, or None if the engine only waits for events."""
        state = self._state
        if state.is_leader:
            return None if state.is_alone and not state.connected else state.appends_due_s
        return state.election_deadline_s if state.connected or state.is_alone else None

    def tick(self) -> None:
        state = self._state
        # A node that may not be elected keeps moving its deadline, so it never starts an election.
        if (self.recovery.is_under_way or not state.may_be_elected) and not state.is_leader:
            state.delay_election()
        self._elections.postpone_after_pause()
        if state.guards.pre_vote:
            self._elections.start_pre_vote()
        self._syncobj.doTick(0.0)

    def propose(self, command: bytes, answered: Callable[[object, int], None]) -> None:
        """Queue a command.

        `answered(result, reason)` is called when it is applied (reason 0) or has failed.
        """
        self._syncobj._applyCommand(command, answered)

    def connect(self, peer: NodeId) -> None:
        """Handle a new connection."""
        if not self._state.connected:
            self._elections.postpone_after_pause()
        self.replicator.forget(peer)
        self._state.connect(peer)

    def disconnect(self, peer: NodeId) -> None:
        self.recovery.disconnected(peer)
        self._state.disconnect(peer)

    def receive(self, peer: NodeId, message: Message) -> None:
        """Handle a message.

        Raises MalformedMessage; LogContradiction and JournalDiverged, which are fatal.
        """
        state = self._state
        kind = message["type"]
        if state.guards.commands_checked and (kind not in ACCEPTED or "transmission" in message):
            raise MalformedMessage(f"a message of type {kind!r} is not accepted")

        state.last_heard_s[peer] = state.now_s()
        if kind in ("request_vote", "pre_vote") and peer == state.leader_id:
            state.forget_leader()  # A leader that asks for votes has stepped down.

        match message["type"]:
            case "pre_vote":
                self._elections.on_pre_vote_request(peer, message)
            case "pre_vote_answer":
                self._elections.on_pre_vote_response(peer, message)
            case "request_vote":
                self._elections.on_request_vote(peer, message)
            case "response_vote":
                self._elections.on_request_vote_response(peer, message)
            case "append_entries":
                self._elections.note_leader_or_candidate(message["term"])
                self._append_handler.on_append_entries(peer, message)
            case "next_node_idx":
                self.replicator.on_append_entries_response(peer, message)
            case "entry_part":
                self._elections.note_leader_or_candidate(message["term"])
                self._append_handler.on_entry_part(peer, message)
            case "part_received":
                self.replicator.on_entry_part_response(peer, message)
            case "confirm":
                self.recovery.on_confirm_term_request(peer, message)
            case "confirmed":
                self.recovery.on_confirm_term_response(peer, message)
            case _:
                state.handle(peer, message)  # Only a test that removes the guard above gets here.

    # --- called by pysyncobj ----------------------------------------------------------------------

    def _send(self, peer: NodeId, message: Message) -> None:
        if peer == NO_NODE:
            return  # NO_NODE is only a placeholder. See `RaftState._use_voters`.
        if message["type"] == "next_node_idx":
            self._append_handler.complete_response(message)
            self.recovery.complete_response(message)
        self._state.send(peer, message)

    def _apply_command(self, command: bytes, stock: Callable[[bytes], object]) -> object:
        """Pass a committed entry to the voter. The result goes to the proposer."""
        kind = command[:1]
        journal = self._state.journal
        index = self._state.last_applied + 1
        if kind not in (KIND_RECORDS, KIND_NO_OP, KIND_VOTERS):
            if not self._state.guards.commands_checked:
                return stock(command)
            raise LogContradiction(f"entry {index} is of kind {kind!r}, which is never proposed")
        term = journal.term_at(index)
        assert term is not None
        if kind == KIND_VOTERS:
            _, end_offset = journal.bounds(index)
            journal.voters_committed(end_offset)
        self._entry_committed((command, index, term))
        return None if kind == KIND_NO_OP else index

    def _role_changed(self, old: int, new: int) -> None:
        if new == LEADER:
            self.replicator.forget_all()
        if old == LEADER and new == FOLLOWER:
            # The old deadline is long over. Without a new one there would be another election at
            # once.
            self._state.delay_election()
