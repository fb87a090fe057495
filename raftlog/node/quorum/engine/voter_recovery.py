"""Lets a voter vote again after its disk was lost, or its log was damaged.

Such a voter is called returning. It has forgotten its votes and the entries that it acknowledged.
If it took part at once, there could be two leaders in one term, and committed entries could be
lost. So at first it only replicates the log: it does not vote, and its responses do not count for a
commit. It takes part again when both of these hold in the leader's term:

1. All other voters have confirmed this term. Each forgotten vote belongs to a term that another
   voter knows, so that term is not later than this one. Voters that have lost their disks confirm,
   too: their own earlier candidacies have no effect any more.
2. It has all entries that the leader had when the leader confirmed. These include all entries that
   this voter had acknowledged.

Until then the others need a majority without it. A quorum of two has no such majority, but it does
not need these rules either: the other voter has all committed entries, and knows all votes that
count. So in a quorum of two, the only restriction is that a returning voter starts no election.

An empty log may be new or lost, and only the other voters know which. So a voter with an empty log
does not take part before it has met all others. A new cluster starts when all its controllers run.

A node that is not a voter, but may become one, needs confirmations only from a majority. So it can
replace a dead voter. The voter set without this node must be committed, and so must an entry of the
leader's term. Then no candidate can win with a forgotten vote, because it would also need the vote
of a voter that has this entry.

A stale clone of a directory is not detected, because it has the same id. It must never be put back
while other voters have their logs.
"""

from __future__ import annotations

from raftlog.base.ids import NO_NODE, NodeId
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.message_types import (
    AppendEntriesResponse,
    ConfirmTermRequest,
    ConfirmTermResponse,
)


class VoterRecovery:
    """What a node without its old log still needs before it may vote."""

    def __init__(self, state: RaftState) -> None:
        self._state = state
        # The `kraft.version` and `is_pair` that each connected node has reported.
        self._reports: dict[NodeId, tuple[int, bool]] = {}
        self.begin()
        # True while this node has lost its log, or may have lost it, and has not caught up.
        self.is_under_way = False

    def begin(self) -> None:
        """Stop voting until `is_complete`, because this node has lost its log."""
        self.is_under_way = True
        self._term = -1
        self._confirmed: set[NodeId] = set()
        self._needed_index = 0  # The leader's last entry when it confirmed.
        self._matched_index = 0  # The last entry that is equal to the leader's.

    def end(self) -> None:
        self.is_under_way = False

    @property
    def is_complete(self) -> bool:
        """True if this node had lost its log and now has all that it needs.

        Sync the journal before `end`.
        """
        state = self._state
        journal = self._state.journal
        if not self.is_under_way or not state.guards.return_confirmed:
            return self.is_under_way
        if state.term != self._term or not 0 < self._needed_index <= self._matched_index:
            # Do not look at the voters before the log has caught up. The voter set in a partial log
            # may be outdated, and may even name only this node.
            return False
        if state.is_voter:
            return self._confirmed >= state.other_voters
        has_committed = (
            journal.has_committed_voters and journal.term_at(state.commit_index) == state.term
        )
        return has_committed and journal.voters.in_force.is_majority(self._confirmed)

    @property
    def is_counted(self) -> bool:
        """False while this node's votes and responses must not count for a majority."""
        return not self.is_under_way or self._is_one_of_two

    @property
    def _is_one_of_two(self) -> bool:
        """True if there is only one other voter.

        This node has no log to check, so it relies on the other node's report. See `Members.tell`.
        """
        node_id = self._state.node_id
        voters = self._state.journal.voters.in_force
        if voters.kraft_version or any(version for version, _ in self._reports.values()):
            return any(
                is_pair and (not voters.kraft_version or voters.ids <= {node_id, peer})
                for peer, (_, is_pair) in self._reports.items()
            )
        return self._state.is_voter and len(voters.members) == 2

    def note_report(self, peer: NodeId, *, kraft_version: int, is_pair: bool) -> None:
        """Store what another node has reported about the voters.

        `is_pair` is True if that node and this one are the only voters.
        """
        self._reports[peer] = (kraft_version, is_pair)

    def disconnected(self, peer: NodeId) -> None:
        self._reports.pop(peer, None)

    def complete_response(self, response: AppendEntriesResponse) -> None:
        """While this node is returning, keep its acknowledgement from counting for a commit.

        Also ask all voters that have not confirmed the term yet.
        """
        state = self._state
        if not self.is_under_way or not response["success"]:
            return
        response["success"] = self.is_counted
        if state.term != self._term:
            # Confirmations are valid for one term only.
            self._term = state.term
            self._needed_index = 0
            self._confirmed.clear()
        self._matched_index = response["next_node_idx"] - 1
        leader = {state.leader_id} - {NO_NODE, state.node_id}
        for voter in sorted((state.other_voters | leader) - self._confirmed):
            state.send(voter, {"type": "confirm", "term": state.term})

    def on_confirm_term_request(self, peer: NodeId, message: ConfirmTermRequest) -> None:
        """Tell a voter that has lost its log that this voter is in its term, too."""
        state = self._state
        term = message["term"]
        if term > state.term:
            state.enter_term(term)
        elif term == state.term and state.has_heard_of_leader:
            state.send(
                peer,
                {
                    "type": "confirmed",
                    "term": term,
                    "last_index": state.journal.last_index if state.is_leader else 0,
                },
            )

    def on_confirm_term_response(self, peer: NodeId, message: ConfirmTermResponse) -> None:
        """Count a confirmation of the term. `last_index` is 0 unless the leader sent it."""
        if message["term"] == self._term:
            self._confirmed.add(peer)
            self._needed_index = max(self._needed_index, message["last_index"])
