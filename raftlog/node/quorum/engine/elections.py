"""Decides when a voter may start an election.

A voter must not depose a leader that the others still follow. So when its election timeout ends, it
first asks the others whether they would vote for it (pre-vote). It raises its term only after a
majority has agreed. A voter agrees only if the candidate's log is at least as complete as its own,
and if it has not heard from a leader recently.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.ids import NO_NODE, NodeId
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.engine.voter_recovery import VoterRecovery
from raftlog.node.quorum.message_types import (
    PreVoteRequest,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
)

# A voter refuses a pre-vote if it has heard from the leader within this many heartbeat intervals.
LEADER_SILENT_HEARTBEATS: Final = 4


class Elections:
    """The elections of one node."""

    def __init__(self, state: RaftState, recovery: VoterRecovery) -> None:
        self._state = state
        self._recovery = recovery
        self._put_off_until_s = 0.0  # The deadline of the last election that was postponed.
        # Voters that would vote for this one. None if it has not asked them.
        self._supporters: set[NodeId] | None = None

    def postpone_after_pause(self) -> None:
        """After a pause of this process, wait for one more election timeout before an election.

        The leader's messages may still be unread on this node. If the whole machine was suspended,
        they may be unread on the other voters, too. The same holds for a voter that had no
        connections. An election is postponed only once in a row.
        """
        state = self._state
        deadline_s = self._state.election_deadline_s
        is_late = (
            state.now_s() - deadline_s > state.timing.heartbeat_s
            and deadline_s != self._put_off_until_s
        )
        if is_late and not state.is_leader and not state.is_alone:
            state.delay_election()
            self._put_off_until_s = state.election_deadline_s
            self._supporters = None

    def start_pre_vote(self) -> None:
        """If an election is due, delay it until a majority has granted a pre-vote.

        Otherwise a voter that can't win, or can't hear the leader, would depose it again and again.
        """
        state = self._state
        if state.is_leader or not state.connected or state.election_deadline_s >= state.now_s():
            return
        asked = []
        if not self._has_majority():
            asked = sorted(state.journal.voters.in_force.ids & state.connected)
            self._supporters = {state.node_id}
        if self._has_majority():
            self._supporters = None
            return  # The engine starts the election now.

        # Moving the deadline keeps pysyncobj from starting the election in this tick.
        state.forget_leader()
        state.delay_election()
        for peer in asked:
            state.send(
                peer,
                {
                    "type": "pre_vote",
                    "term": state.term,
                    "last_log_index": state.journal.last_index,
                    "last_log_term": state.journal.last_term,
                },
            )

    def note_leader_or_candidate(self, term: int) -> None:
        """Discard the pre-votes so far, unless that node is in an earlier term."""
        if term >= self._state.term:
            self._supporters = None

    def on_pre_vote_request(self, peer: NodeId, message: PreVoteRequest) -> None:
        """Say whether this node would vote for the sender."""
        state = self._state
        if message["term"] > state.term and state.is_leader:
            # That voter can't follow an older term any more. Only a new election helps.
            state.enter_term(message["term"])
        candidate_end = (message["last_log_term"], message["last_log_index"])
        is_up_to_date = candidate_end >= (state.journal.last_term, state.journal.last_index)
        granted = is_up_to_date and self._recovery.is_counted and not self._hears_leader()
        state.send(peer, {"type": "pre_vote_answer", "term": state.term, "granted": granted})

    def on_pre_vote_response(self, peer: NodeId, message: PreVoteResponse) -> None:
        """Count a pre-vote, and let the election start once a majority has granted one."""
        if self._supporters is None or not message["granted"]:
            return
        self._supporters.add(peer)
        if message["term"] > self._state.term:
            self._state.enter_term(message["term"])  # Its vote is only for a later term.
        if self._has_majority():
            # The election starts with the next tick.
            self._state.election_deadline_s = self._state.now_s() - 0.001

    def on_request_vote(self, peer: NodeId, message: RequestVote) -> None:
        """Let pysyncobj vote, at most once in a term, and only for a log that is up to date."""
        self.note_leader_or_candidate(message["term"])
        # A node that has lost its log may already have voted in this term.
        if self._recovery.is_counted:
            self._state.handle(peer, message)

    def on_request_vote_response(self, peer: NodeId, message: RequestVoteResponse) -> None:
        """Let pysyncobj count a vote, if it comes from a voter."""
        if peer in self._state.other_voters:
            self._state.handle(peer, message)

    def _has_majority(self) -> bool:
        voters = self._state.journal.voters.in_force
        return self._supporters is not None and voters.is_majority(self._supporters)

    def _hears_leader(self) -> bool:
        state = self._state
        silent_s = LEADER_SILENT_HEARTBEATS * state.timing.heartbeat_s
        return state.is_leader or (
            state.leader_id != NO_NODE
            and state.now_s() < state.last_heard_s[state.leader_id] + silent_s
        )
