"""Decides what a leader sends to each node, and when: entries, heartbeats and parts of entries.

Normally appends are pipelined: the leader sends the next one without waiting for a response. After
a conflict the node is probed, and gets one append at a time until it accepts one. Bulk data must
not delay the heartbeats. See pacing.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Final

from raftlog.base.ids import NodeId
from raftlog.node.quorum.engine.pacing import Pace
from raftlog.node.quorum.engine.parts import PartsSent
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.message_types import (
    AppendEntries,
    AppendEntriesResponse,
    Entry,
    EntryPart,
    EntryPartResponse,
)
from raftlog.node.quorum.messages import (
    APPEND_BYTES_MAX,
    ENTRIES_PER_MESSAGE_MAX,
    ENTRY_COMMAND,
    ENTRY_INDEX,
)

# Entries and snapshots may delay a heartbeat by this many of its intervals.
BULK_DELAY_HEARTBEATS_MAX: Final = 2
APPENDS_PER_TICK_MAX: Final = 8  # Messages to one node. More are sent after its responses.


class Replicator:
    """The leader's replication to the other nodes."""

    def __init__(self, state: RaftState, *, append_bytes: int) -> None:
        self._state = state
        self._journal = state.journal
        self._append_bytes = append_bytes
        # Called at each heartbeat to a node that needs entries from before the log start.
        self.on_snapshot_wanted: Callable[[NodeId], None]
        self._is_paced = state.guards.bulk_paced
        delay_s_max = BULK_DELAY_HEARTBEATS_MAX * state.timing.heartbeat_s
        self._paces: defaultdict[NodeId, Pace] = defaultdict(lambda: Pace(delay_s_max=delay_s_max))
        self._heartbeats_due_s: dict[NodeId, float] = {}
        self._parts: dict[NodeId, PartsSent] = {}
        self._probed: set[NodeId] = set()  # Nodes after a conflict. They get one message at a time.

    def forget(self, peer: NodeId) -> None:
        """Forget the data in flight to a node, which has refused it or will not respond."""
        self._paces[peer].forget()
        self._parts.pop(peer, None)

    def forget_all(self) -> None:
        for peer in self._paces:
            self.forget(peer)

    # --- entries and heartbeats -------------------------------------------------------------------

    def send_appends(self) -> None:
        """Send each node the entries that it lacks and that fit its window, or a heartbeat."""
        state = self._state
        state.appends_due_s = state.now_s() + state.timing.heartbeat_s
        for peer in sorted(state.connected):
            if state.next_index(peer) > self._journal.first_index:
                self._send_entries(peer)
                continue
            # The node needs entries that were deleted, so it gets a snapshot.
            if self._is_heartbeat_due(peer, has_all=False):
                state.send(
                    peer,
                    {
                        "type": "append_entries",
                        "term": state.term,
                        "commit_index": state.commit_index,
                        "serialized": None,
                    },
                )
            self.on_snapshot_wanted(peer)

    def _send_entries(self, peer: NodeId) -> None:
        state = self._state
        next_index = first = state.next_index(peer)
        is_probed = peer in self._probed
        for _ in range(1 if is_probed else APPENDS_PER_TICK_MAX):
            entries = self._next_entries(peer, next_index, is_probed=is_probed)
            if not entries:
                break
            self._send_append(peer, next_index, entries)
            size_bytes = sum(len(command) for command, _, _ in entries)
            self.part_sent(peer, entries[-1][ENTRY_INDEX], size_bytes)
            next_index += len(entries)

        # The next index of a probed node moves only when the node responds.
        if next_index > first and not is_probed:
            state.set_next_index(peer, next_index)
        has_all = next_index > self._journal.last_index
        if next_index == first and self._is_heartbeat_due(peer, has_all=has_all):
            self._send_append(peer, next_index, [])
        if self._needs_parts(peer, next_index):
            self._send_first_part(peer, next_index)

    def _send_append(self, peer: NodeId, next_index: int, entries: list[Entry]) -> None:
        previous_term = self._journal.term_at(next_index - 1)
        message: AppendEntries = {
            "type": "append_entries",
            "term": self._state.term,
            "commit_index": self._state.commit_index,
            "prevLogIdx": None if previous_term is None else next_index - 1,
            "prevLogTerm": previous_term,
            "entries": entries,
        }
        self._state.send(peer, message)

    def _is_heartbeat_due(self, peer: NodeId, *, has_all: bool) -> bool:
        """Return True if a heartbeat must be sent now.

        A node that has all entries gets the new commit index at once. For other nodes heartbeats
        are rate-limited, because each of their responses would cause another heartbeat.
        """
        now_s = self._state.now_s()
        if not has_all and now_s < self._heartbeats_due_s.get(peer, now_s):
            return False
        self._heartbeats_due_s[peer] = now_s + self._state.timing.heartbeat_s / 2
        return True

    def _next_entries(self, peer: NodeId, next_index: int, *, is_probed: bool) -> list[Entry]:
        """Return the entries for one message, or none if the node must respond first."""
        journal = self._journal
        pace = self._paces[peer]
        position = next_index - journal.first_index
        must_respond_first = peer in self._parts or (is_probed and not pace.is_idle)
        if position >= len(journal.entries) or must_respond_first:
            return []

        room_bytes = self._append_bytes
        if self._is_paced:
            room_bytes = min(room_bytes, pace.room_bytes)
            # An entry that exceeds the window is sent whole only if the link is idle, and the node
            # can't receive parts.
            is_too_large = len(journal.entries[position][ENTRY_COMMAND]) > pace.room_bytes
            if is_too_large and (not pace.is_idle or self._needs_parts(peer, next_index)):
                return []

        entries: list[Entry] = []
        size_bytes = 0
        for entry in journal.entries[position : position + ENTRIES_PER_MESSAGE_MAX]:
            size_bytes += len(entry[ENTRY_COMMAND])
            if entries and size_bytes > room_bytes:
                break
            entries.append(entry)
        return entries

    def on_append_entries_response(self, peer: NodeId, message: AppendEntriesResponse) -> None:
        """Handle the response to an append, which names the next entry that the node needs."""
        state = self._state
        guards = self._state.guards
        last_index = self._journal.last_index
        if not state.is_leader or (guards.answers_carry_term and message["term"] != state.term):
            return

        next_index = message["next_node_idx"]
        next_index_before = state.next_index(peer)
        was_probed = peer in self._probed
        if message["reset"]:
            # The node has refused the append, and will refuse those in flight behind it.
            self.forget(peer)
            if guards.conflict_backoff:
                next_index = min(max(next_index, state.match_index(peer) + 1), last_index + 1)
                self._probed.add(peer)
            state.handle(peer, message | {"next_node_idx": next_index})
        else:
            self._paces[peer].answered(next_index - 1, state.now_s())
            if peer in self._parts and self._parts[peer].index < next_index:
                del self._parts[peer]
            if message["success"]:
                state.handle(peer, message)
            else:
                # The node has lost its log. It replicates, but does not count for a commit.
                state.set_next_index(peer, next_index)
            self._probed.discard(peer)
            if guards.append_sanitized and not was_probed:
                # A response to an earlier message must not move the next index back.
                state.set_next_index(peer, max(state.next_index(peer), next_index_before))

        if state.next_index(peer) <= last_index and not (message["reset"] and was_probed):
            # Send more entries in the next tick. After a conflict this is done once, then with the
            # heartbeats: the node will refuse all messages that are still in flight, and resending
            # after each of them would never end.
            state.appends_due_s = 0.0

    # --- parts of entries and snapshots -----------------------------------------------------------

    def part_bytes(self, peer: NodeId) -> int:
        """Return how much of an entry or a snapshot may be sent at once."""
        return self._paces[peer].window_bytes if self._is_paced else APPEND_BYTES_MAX

    def part_sent(self, peer: NodeId, index: int, size_bytes: int) -> None:
        """Note that entries, or a part of an entry or a snapshot, were sent.

        `index` is the index of the last entry.
        """
        self._paces[peer].sent(index, size_bytes, self._state.now_s())

    def part_received(self, peer: NodeId, index: int) -> None:
        """Note that a node has received a part of an entry or a snapshot.

        Until the node has all parts, this is the only sign that it is alive.
        """
        self._paces[peer].answered(index, self._state.now_s())
        self._state.responded(peer)

    def _needs_parts(self, peer: NodeId, index: int) -> bool:
        """True if an entry is too large for one message to this node."""
        position = index - self._journal.first_index
        if not self._is_paced or position >= len(self._journal.entries):
            return False
        command = self._journal.entries[position][ENTRY_COMMAND]
        return len(command) > self._paces[peer].window_bytes

    def _send_first_part(self, peer: NodeId, index: int) -> None:
        """Begin to send an entry in parts, unless the node must respond first."""
        term = self._journal.term_at(index)
        if peer not in self._parts and self._paces[peer].is_idle and term is not None:
            self._parts[peer] = PartsSent(index, term)
            self._send_next_part(peer)

    def on_entry_part_response(self, peer: NodeId, message: EntryPartResponse) -> None:
        """Handle the acknowledgement of a part, and send the next part if there is one."""
        if not self._state.is_leader or message["term"] != self._state.term:
            return
        self.part_received(peer, message["index"])
        sent = self._parts.get(peer)
        if sent is not None and sent.index == message["index"]:
            sent.position = message["position"]
            self._send_next_part(peer)

    def _send_next_part(self, peer: NodeId) -> None:
        sent = self._parts[peer]
        journal = self._journal
        previous_term = journal.term_at(sent.index - 1)
        if journal.term_at(sent.index) != sent.term or previous_term is None:
            del self._parts[peer]  # The entry is no longer in the log.
            return
        command = journal.entries[sent.index - journal.first_index][ENTRY_COMMAND]
        data = command[sent.position : sent.position + self.part_bytes(peer)]
        self.part_sent(peer, sent.index, len(data))
        message: EntryPart = {
            "type": "entry_part",
            "term": self._state.term,
            "commit_index": self._state.commit_index,
            "index": sent.index,
            "entry_term": sent.term,
            "previous_term": previous_term,
            "position": sent.position,
            "total_bytes": len(command),
            "data": data,
        }
        self._state.send(peer, message)
