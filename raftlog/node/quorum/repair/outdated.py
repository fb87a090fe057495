"""Keeps voters from before a recovery out of the quorum until they have the recovered log.

Two of them could be a majority of the former voters, and elect a leader of their own. So a node
with a recovered log says so in its first message. The other node then treats its own log as lost
(see voter_recovery.py), keeps a copy of it, and gets the leader's snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftlog.base.ids import NodeId
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.engine.voter_recovery import VoterRecovery
from raftlog.node.quorum.message_types import RecoveredLog
from raftlog.node.quorum.repair.lineage import generation_of, lineage_of

_log = logging.getLogger(__name__)


class Outdated:
    """Compares the lineage of this node's log with those of the connected nodes."""

    def __init__(
        self,
        raft: RaftState,
        recovery: VoterRecovery,
        *,
        keep_copy: Callable[[], str],
        on_lost: Callable[[], None],
    ) -> None:
        self._raft = raft
        self._recovery = recovery
        self._keep_copy = keep_copy
        self._on_lost = on_lost
        self._is_outdated = False
        self._told_lineage = 0
        # The nodes that were recovered separately from this one. Their messages must be ignored.
        self.rivals: set[NodeId] = set()

    def connected(self, peer: NodeId) -> None:
        self.rivals.discard(peer)
        self._tell(peer)

    def tell_changes(self) -> None:
        """Tell all connected nodes if this one has received a recovered log."""
        lineage = lineage_of(self._raft.journal.end_offset)
        if lineage != self._told_lineage:
            self._told_lineage = lineage
            self._is_outdated = False
            for peer in sorted(self._raft.connected):
                self._tell(peer)

    def _tell(self, peer: NodeId) -> None:
        end_offset = self._raft.journal.end_offset
        if generation_of(end_offset):
            self._raft.send(peer, {"type": "recovered", "end_offset": end_offset})

    def on_recovered_log(self, peer: NodeId, message: RecoveredLog) -> None:
        """Handle the message that another node has a recovered log."""
        raft = self._raft
        own_offset = self._raft.journal.end_offset
        other_offset = message["end_offset"]
        is_same_generation = generation_of(other_offset) == generation_of(own_offset)
        if is_same_generation and lineage_of(other_offset) != lineage_of(own_offset):
            self.rivals.add(peer)
            _log.error(
                "this node and node %d were recovered separately, and are two clusters now. "
                "Stop the one that clients have not used, "
                "move its directory __cluster_metadata-0 away, and start it again",
                peer,
            )
        elif generation_of(other_offset) > generation_of(own_offset) and not self._is_outdated:
            self._is_outdated = True
            if raft.is_leader:
                raft.step_down()
            elif raft.is_candidate:
                raft.enter_term(raft.term + 1)  # Votes that are in flight must not elect this node.
            self._recovery.begin()
            self._on_lost()
            if own_offset:
                _log.warning(
                    "the quorum was recovered without this node. It copies the new metadata log; "
                    "its own is kept in %s",
                    self._keep_copy(),
                )
