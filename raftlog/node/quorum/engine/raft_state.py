"""The Raft state of one node: its term, leader, commit index and connected nodes.

pysyncobj keeps most of this in private attributes. This module gives them readable names, and the
other parts of the engine use them through it.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from raftlog.base.ids import NO_NODE, NodeId
from raftlog.node.quorum.disk.journal import Journal
from raftlog.node.quorum.engine.guards import Guards
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.states import Snapshot

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2


class Timing(Struct, frozen=True):
    """Timeouts of the engine, in seconds."""

    election_s_min: float
    election_s_max: float
    heartbeat_s: float
    leader_fallback_s: float  # A leader steps down after this time without responses of a majority.

    @staticmethod
    def of(election_timeout_ms: int) -> Timing:
        """Derive all timeouts from `controller.quorum.election.timeout.ms`."""
        whole = election_timeout_ms / 1000
        return Timing(whole / 2, whole, whole / 10, 1.5 * whole)


class _Private[Value]:
    """A private attribute of pysyncobj's SyncObj."""

    def __init__(self, name: str) -> None:
        self._name = f"_SyncObj__{name}"

    def __get__(self, state: RaftState, owner: object) -> Value:
        return getattr(state._syncobj, self._name)  # type: ignore[no-any-return]

    def __set__(self, state: RaftState, value: Value) -> None:
        setattr(state._syncobj, self._name, value)


class RaftState:
    """The state of one node. `begin` must be called first."""

    term = _Private[int]("raftCurrentTerm")
    commit_index = _Private[int]("raftCommitIndex")
    last_applied = _Private[int]("raftLastApplied")
    election_deadline_s = _Private[float]("raftElectionDeadline")
    # When this leader sends entries or heartbeats again.
    appends_due_s = _Private[float]("newAppendEntriesTime")

    def __init__(
        self,
        *,
        node_id: NodeId,
        journal: Journal,
        now_s: Callable[[], float],
        rng: random.Random,
        timing: Timing,
        guards: Guards,
    ) -> None:
        self.node_id = node_id
        self.journal = journal
        self.now_s = now_s
        self.timing = timing
        self.guards = guards
        self.connected: set[NodeId] = set()
        self.last_heard_s: dict[NodeId, float] = {}
        self._rng = rng
        self._voters = journal.voters
        self._outbox: list[tuple[NodeId, Message]] = []
        self._syncobj: Any
        # pysyncobj's objects for all nodes that have been voters or connected since the start.
        self._nodes: dict[NodeId, Any] = {}

    def begin(self, syncobj: Any, snapshot: Snapshot | None) -> None:
        """Use a new SyncObj. Journal and snapshot must be consistent."""
        self._syncobj = syncobj
        if snapshot is not None:
            self.last_applied = self.commit_index = snapshot.index
        syncobj._SyncObj__needLoadDumpFile = False
        assert self.journal.first_index <= self.last_applied <= self.journal.last_index
        self._voters.on_change = self._use_voters
        self._use_voters()
        if self.is_alone:
            # The only voter has nobody to wait for, so it elects itself in its first tick.
            self.election_deadline_s = self.now_s() - 1

    # --- voters -----------------------------------------------------------------------------------

    def _use_voters(self) -> None:
        """Let pysyncobj count majorities of the voters in force.

        This is called as soon as a voter set is appended to the log, or truncated from it.

        pysyncobj always counts its own node. If this node is not a voter, a placeholder that never
        responds is added to compensate for that.
        """
        others = self.other_voters
        voters = {self._node(peer) for peer in others}
        if not self.is_voter:
            voters.add(self._node(NO_NODE))
        self._syncobj._SyncObj__otherNodes = voters
        self._syncobj._SyncObj__readonlyNodes = {
            node for peer, node in self._nodes.items() if peer not in others and peer != NO_NODE
        }

    def _node(self, peer: NodeId) -> Any:
        """Return pysyncobj's object for another node, and create it if necessary."""
        node = self._nodes.get(peer)
        if node is None:
            node = self._nodes[peer] = self._syncobj.new_node(peer)
        # A leader begins at the end of its log, and goes back if the node refuses the append.
        self._syncobj._SyncObj__raftNextIndex.setdefault(node, self.journal.last_index + 1)
        self._syncobj._SyncObj__raftMatchIndex.setdefault(node, 0)
        self._syncobj._SyncObj__lastResponseTime.setdefault(node, self.now_s())
        return node

    @property
    def other_voters(self) -> frozenset[NodeId]:
        return self._voters.in_force.ids - {self.node_id}

    @property
    def is_alone(self) -> bool:
        """True if this node is the only voter."""
        return self._voters.in_force.ids == {self.node_id}

    @property
    def is_voter(self) -> bool:
        return self.node_id in self._voters.in_force.ids

    @property
    def has_left(self) -> bool:
        """True if this node leads although its removal from the voters is committed.

        It must resign.
        """
        return self.is_leader and not self.is_voter and self.commit_index >= self._voters.index

    @property
    def may_be_elected(self) -> bool:
        """True if this node is a voter, or if its removal is not known to be committed.

        In the second case, this node may be the only one that has the entry with its removal.
        """
        return self.is_voter or (
            self.node_id in self._voters.before.ids and not self.journal.has_committed_voters
        )

    # --- leadership -------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return self._syncobj._SyncObj__raftState == LEADER  # type: ignore[no-any-return]

    @property
    def is_candidate(self) -> bool:
        return self._syncobj._SyncObj__raftState == CANDIDATE  # type: ignore[no-any-return]

    @property
    def is_active(self) -> bool:
        """True if this voter leads and has applied its own no-op.

        Before that its state may lack committed entries.
        """
        return self.is_leader and self.last_applied >= self._syncobj._SyncObj__noopIDx

    @property
    def leader_id(self) -> NodeId:
        """The leader of the current term, NO_NODE if there is none or it is not connected."""
        leader = self._syncobj._SyncObj__raftLeader
        if leader is None or (leader.id != self.node_id and leader.id not in self.connected):
            return NO_NODE
        return leader.id  # type: ignore[no-any-return]

    @property
    def has_heard_of_leader(self) -> bool:
        """True if this voter has known a leader since its start."""
        return self._syncobj._SyncObj__raftLeader is not None or self.is_leader

    def forget_leader(self) -> None:
        self._syncobj._SyncObj__raftLeader = None

    def step_down(self) -> None:
        """Give up leadership, as a leader without a majority does."""
        self._syncobj._SyncObj__setState(FOLLOWER)
        self.forget_leader()

    def enter_term(self, term: int) -> None:
        """Move to a later term, without voting in it."""
        assert term > self.term
        # pysyncobj has no method for this. It gets a vote request that it must refuse, and only
        # takes over the term.
        self._node(NO_NODE)
        self.handle(
            NO_NODE,
            {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1},
        )

    def election_timeout_s(self) -> float:
        return self._rng.uniform(self.timing.election_s_min, self.timing.election_s_max)

    def delay_election(self) -> None:
        """Wait for a whole election timeout from now on."""
        self.election_deadline_s = self.now_s() + self.election_timeout_s()

    def yield_election(self) -> None:
        """Let the other voters try twice before this one starts an election."""
        self.election_deadline_s = self.now_s() + 3 * self.timing.election_s_max

    def hasten_election(self, *, delay_s: float) -> None:
        """Start an election within `delay_s`, unless there is a message from a leader before."""
        self.election_deadline_s = min(self.election_deadline_s, self.now_s() + delay_s)

    # --- followers --------------------------------------------------------------------------------

    def match_index(self, peer: NodeId) -> int:
        """Return the last entry that a follower has confirmed."""
        if peer not in self._nodes:
            return 0
        index: int = self._syncobj._SyncObj__raftMatchIndex[self._nodes[peer]]
        return index

    def next_index(self, peer: NodeId) -> int:
        """Return the first entry that this leader has not sent to a follower."""
        index: int = self._syncobj._SyncObj__raftNextIndex[self._nodes[peer]]
        return index

    def set_next_index(self, peer: NodeId, index: int) -> None:
        self._syncobj._SyncObj__raftNextIndex[self._nodes[peer]] = index

    def responded(self, peer: NodeId) -> None:
        """Note that a follower is alive. A leader steps down without a live majority."""
        self._syncobj._SyncObj__lastResponseTime[self._nodes[peer]] = self.now_s()

    # --- connections and messages -----------------------------------------------------------------

    def connect(self, peer: NodeId) -> None:
        self.connected.add(peer)
        self._syncobj._SyncObj__connectedNodes.add(self._node(peer))
        self._use_voters()
        # The node must acknowledge its entries again, because it may have lost its log.
        self._syncobj._SyncObj__raftMatchIndex[self._nodes[peer]] = 0
        if self.is_leader:
            self.appends_due_s = 0.0  # Send a heartbeat at once, so that it knows the leader.

    def disconnect(self, peer: NodeId) -> None:
        """The connection was closed. Messages that were not sent are dropped."""
        self.connected.discard(peer)
        self._outbox = [(to, message) for to, message in self._outbox if to != peer]
        self._syncobj._SyncObj__connectedNodes.discard(self._nodes[peer])

    def handle(self, peer: NodeId, message: Message) -> None:
        """Let pysyncobj handle a message."""
        self._syncobj._SyncObj__onMessageReceived(self._nodes[peer], message)

    def send(self, peer: NodeId, message: Message) -> None:
        self._outbox.append((peer, message))

    def take_outgoing(self) -> list[tuple[NodeId, Message]]:
        """Return the messages to send, in order. Sync the journal before sending them."""
        outgoing = self._outbox
        self._outbox = []
        return outgoing
