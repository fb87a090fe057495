"""Lets a voter vote again after its disk was lost, or its log was damaged.

Such a voter has forgotten its votes and the entries that it acknowledged. If it took part at once,
there could be two leaders in one term, and committed entries could be lost. So it first only copies
the log: it does not vote, and its responses do not count for a commit. It takes part again when, in
the leader's term:

1. All other voters have confirmed this term. What this voter had voted for belongs to a term that
   another voter knows, so it is not later than this one. Voters that have lost their disks confirm,
   too: what they wanted to be elected for has no effect any more.
2. It has all entries that the leader had when it confirmed. These include all that this voter had
   acknowledged.

Until then the others need a majority without it. A quorum of two has none, but does not need these
rules either: the other voter has all committed entries, and knows all votes that count. So there,
this voter only does not start elections.

An empty log may be new or lost. The other voters know which. So a voter with an empty log does not
take part before it has met all
others: a new cluster starts when all its controllers run.

A node that is not one of the voters, but may become one, needs less: a majority of them instead of
all, so that it can replace a dead one. That it is no voter must be committed, and so must an entry
of the leader's term. No candidate can then win any more with a forgotten vote: it would need a
voter that has this entry.

An old copy of a directory is not noticed, because it has the same id: it must never be put back
while other voters have their logs.
"""

from __future__ import annotations

from raftlog.ids import NO_NODE, NodeId
from raftlog.quorum.engine.raft_state import RaftState
from raftlog.quorum.messages import Message


class Returning:
    """What a node without its old log still needs before it may vote."""

    def __init__(self, state: RaftState) -> None:
        self._state = state
        # One item for each connected node, see `told`.
        self._told: dict[NodeId, tuple[int, bool]] = {}
        self.begin()
        # True if this node had lost its log, or may have, and does not have it again.
        self.is_under_way = False

    def begin(self) -> None:
        """This node has lost its log: do not vote until `is_complete`."""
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
            # The voters in a part of the log may be outdated: it may even name only this node.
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

        Without its log, this node takes the word of the other one, whose set must be committed.
        """
        node_id = self._state.node_id
        voters = self._state.journal.voters.in_force
        if voters.kraft_version or any(version for version, _ in self._told.values()):
            return any(
                is_pair and (not voters.kraft_version or voters.ids <= {node_id, peer})
                for peer, (_, is_pair) in self._told.items()
            )
        return self._state.is_voter and len(voters.members) == 2

    def told(self, peer: NodeId, *, kraft_version: int, is_pair: bool) -> None:
        """Another node has said who the voters are.

        `is_pair` is True if only that node and this one are.
        """
        self._told[peer] = (kraft_version, is_pair)

    def disconnected(self, peer: NodeId) -> None:
        self._told.pop(peer, None)

    def complete_answer(self, answer: Message) -> None:
        """This node confirms entries to the leader.

        Do not let it count, and ask all voters that have not confirmed the term yet.
        """
        state = self._state
        if not self.is_under_way or not answer["success"]:
            return
        answer["success"] = self.is_counted
        if state.term != self._term:
            self._term = state.term
            self._needed_index = 0
            self._confirmed.clear()
        self._matched_index = answer["next_node_idx"] - 1
        leader = {state.leader_id} - {NO_NODE, state.node_id}
        for voter in sorted((state.other_voters | leader) - self._confirmed):
            state.send(voter, {"type": "confirm", "term": state.term})

    def confirm(self, peer: NodeId, message: Message) -> None:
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

    def confirmed(self, peer: NodeId, message: Message) -> None:
        """Another voter is in this term. `last_index` is its last entry if it leads, else 0."""
        if message["term"] == self._term:
            self._confirmed.add(peer)
            self._needed_index = max(self._needed_index, message["last_index"])
