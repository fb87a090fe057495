"""Checks the leader's entries and snapshots on a follower, before pysyncobj handles them.

pysyncobj truncates the log at each message, and takes over the leader's commit index. A late or
repeated message, or a snapshot, could then remove acknowledged entries, or commit entries that the
leader does not have. This module rewrites each message so that three rules hold:

1. An entry is truncated only if it conflicts with the leader's entry at the same index.
2. The commit index rises only as far as the message proves that both logs are equal.
3. The response acknowledges no more than that.
"""

from __future__ import annotations

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import NodeId
from raftlog.node.quorum.engine.parts import PartsReceived
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.message_types import (
    AppendEntries,
    AppendEntriesResponse,
    EntryPart,
    InstallSnapshot,
)
from raftlog.node.quorum.states import Snapshot


class LogContradiction(RaftlogError):
    """The leader's log contradicts a committed entry.

    Raft makes this impossible, so this voter must stop.
    """


class AppendHandler:
    """Handles the messages that add to the log."""

    def __init__(self, state: RaftState) -> None:
        self._state = state
        self._parts = PartsReceived()
        # The last index at which the current message proves that both logs are equal.
        self._verified_index: int | None = None

    def on_append_entries(self, peer: NodeId, message: AppendEntries | InstallSnapshot) -> None:
        """Handle entries, a heartbeat or a complete snapshot. Raises LogContradiction."""
        state = self._state
        if message["term"] >= state.term:
            if "prevLogIdx" not in message:
                message = self._limit_snapshot(message)
            elif state.guards.append_sanitized and message["prevLogIdx"] is not None:
                message = self._sanitize(message)
        state.handle(peer, message)
        self._verified_index = None

    def on_entry_part(self, peer: NodeId, message: EntryPart) -> None:
        """Handle a part of an entry. The last part is handled as an append of the whole entry."""
        term = message["term"]
        if term < self._state.term:
            return
        position = self._parts.add(message)
        if position == message["total_bytes"]:
            self.on_append_entries(peer, self._parts.take(message))
            return
        # A part also counts as a heartbeat, so that a long transfer causes no election.
        self.on_append_entries(peer, heartbeat(term))
        self._state.send(
            peer,
            {
                "type": "part_received",
                "term": term,
                "index": message["index"],
                "position": position,
            },
        )

    def complete_response(self, response: AppendEntriesResponse) -> None:
        """Set the term and the next index in pysyncobj's response to the leader."""
        state = self._state
        response["term"] = state.term
        if self._verified_index is not None and response["success"]:
            response["next_node_idx"] = self._verified_index + 1
        elif (
            state.guards.conflict_backoff
            and response["reset"]
            and response["next_node_idx"] <= state.journal.last_index
        ):
            # Committed entries are equal on all nodes, so the leader can continue after them.
            response["next_node_idx"] = state.commit_index + 1

    def _limit_snapshot(self, message: InstallSnapshot) -> AppendEntries | InstallSnapshot:
        """Do not install a snapshot whose entries are in the log, and commit nothing after it."""
        guards = self._state.guards
        journal = self._state.journal
        snapshot = message["serialized"]
        if snapshot is not None and guards.snapshot_newer_only and self._holds(snapshot):
            # The log already has these entries. The message only confirms that they are committed.
            self._verified_index = max(snapshot.index, journal.first_index)
            return AppendEntries(
                type="append_entries",
                term=message["term"],
                commit_index=self._verified_index,
                prevLogIdx=journal.last_index,
                prevLogTerm=journal.last_term,
                entries=[],
            )
        if guards.snapshot_commit_clamped:
            return message | {"commit_index": 0 if snapshot is None else snapshot.index}
        return message

    def _holds(self, snapshot: Snapshot) -> bool:
        """True if the log has the last entry of the snapshot.

        Entries before the log start are committed and equal everywhere.
        """
        return (
            snapshot.index <= self._state.commit_index
            or self._state.journal.term_at(snapshot.index) == snapshot.id.epoch
        )

    def _sanitize(self, message: AppendEntries) -> AppendEntries:
        """Remove the entries that the log already has from an append.

        pysyncobj then truncates only entries that conflict.
        """
        journal = self._state.journal
        previous = message["prevLogIdx"]
        previous_term = message["prevLogTerm"]
        assert previous is not None
        assert previous_term is not None
        entries = message["entries"]
        verified = previous + len(entries)
        first = journal.first_index
        last = journal.last_index
        if previous < first:
            # Entries before the log start are committed, so the leader has the same.
            entries = entries[max(first - previous, 0) :]
            previous = first
        elif previous > last or self._conflicts(previous, previous_term):
            return message  # pysyncobj refuses it, and asks for what is missing.

        matching = 0
        for _, index, term in entries:
            if index > last or self._conflicts(index, term):
                break
            matching += 1
        if matching == len(entries):
            # Nothing new. Keep the end of the log, which may be newer than this message.
            previous = last
            entries = []
        else:
            previous = previous + matching
            entries = entries[matching:]

        self._verified_index = verified
        return message | {
            "commit_index": min(message["commit_index"], verified),
            "prevLogIdx": previous,
            "prevLogTerm": journal.term_at(previous),
            "entries": entries,
        }

    def _conflicts(self, index: int, term: int) -> bool:
        """True if the leader's entry at `index` has another term than this node's entry.

        Raises LogContradiction if this node's entry is committed.
        """
        own_term = self._state.journal.term_at(index)
        if own_term != term and index <= self._state.commit_index:
            raise LogContradiction(
                f"the leader has term {term} at entry {index}, which is committed with {own_term}"
            )
        return own_term != term


def heartbeat(term: int) -> InstallSnapshot:
    """Return a message that only shows that the leader of `term` is alive."""
    return {"type": "append_entries", "term": term, "commit_index": 0, "serialized": None}
