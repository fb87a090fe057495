"""What connected nodes tell each other: who they are, and who the voters are.

A node that has missed the last changes of the voters would not find them otherwise.
"""

from __future__ import annotations

from collections.abc import Callable

from raftlog.base.errors import CorruptMessage
from raftlog.base.ids import NO_NODE, NodeId
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.engine.voter_recovery import VoterRecovery
from raftlog.node.quorum.message_types import MemberReport
from raftlog.node.quorum.messages import MalformedMessage
from raftlog.node.quorum.voter_set import Member, VoterSet, decode_members, encode_members


class Members:
    """This node and those that are connected to it."""

    def __init__(
        self,
        own: Member,
        raft: RaftState,
        recovery: VoterRecovery,
        *,
        on_joining: Callable[[], None],
    ) -> None:
        """Begin with this node, `own`, as the only known member.

        `on_joining` is called if this node has an empty log, and another node's log has a voter
        set. The empty log may then be new or lost.
        """
        self.own = own
        # This node and the connected nodes, as each has described itself.
        self.known: dict[NodeId, Member] = {own.node_id: own}
        self.returning: set[NodeId] = set()  # The nodes that are still replicating a lost log.
        # The voters from before a recovery that have not been added back yet.
        self.awaited: tuple[Member, ...] = ()
        self._raft = raft
        self._recovery = recovery
        self._on_joining = on_joining
        # The voters that each connected node has named. The last item stays after a disconnect.
        self._heard: dict[NodeId, VoterSet] = {}
        self._told: tuple[VoterSet, bool] | None = None  # What this node has told the others.

    @property
    def voters(self) -> VoterSet:
        """The voters in the log, or if it has none, those that another node has named."""
        in_force = self._raft.journal.voters.in_force
        if in_force.kraft_version:
            return in_force
        return next(reversed(self._heard.values()), in_force)

    @property
    def contacts(self) -> dict[NodeId, Member]:
        """All voters that this node or a connected one knows.

        Any node may have missed the last change, or may know a change that was never committed.
        """
        sets = (VoterSet(self.awaited), *self._heard.values(), self._raft.journal.voters.in_force)
        return {voter.node_id: voter for voters in sets for voter in voters.members}

    def heard_of(self, voters: VoterSet) -> None:
        """Note voters that a bootstrap controller has named, unless a node has named some."""
        if not self._heard:
            self._heard[NO_NODE] = voters

    def gone(self, peer: NodeId) -> None:
        self.known.pop(peer, None)
        self.returning.discard(peer)
        if len(self._heard) > 1:
            self._heard.pop(peer, None)

    def tell_changes(self) -> None:
        """Tell all connected nodes if the voters have changed, or this node has its log again."""
        news = (self._raft.journal.voters.in_force, self._recovery.is_under_way)
        if self._told != news:
            self._told = news
            for peer in sorted(self._raft.connected):
                self.tell(peer)

    def tell(self, peer: NodeId) -> None:
        """Tell a node who this node is, and who the voters are."""
        own = self.own
        history = self._raft.journal.voters
        voters = history.in_force
        is_pair = False
        if voters.ids == {own.node_id, peer}:
            # While a third voter is being removed, it may have committed entries that these lack.
            is_pair = self._raft.journal.has_committed_voters or history.before.ids <= voters.ids
        members = encode_members((own, *voters.members) if voters.kraft_version else (own,))
        message: MemberReport = {
            "type": "member",
            "kraft_version": voters.kraft_version,
            "is_pair": is_pair,
            "is_returning": self._recovery.is_under_way,
            "members": members,
        }
        self._raft.send(peer, message)

    def on_member_report(self, peer: NodeId, message: MemberReport) -> None:
        """Handle a message that another node has sent with `tell`. Raises MalformedMessage."""
        try:
            member, *voters = decode_members(message["members"])
        except (CorruptMessage, ValueError) as error:
            raise MalformedMessage(f"node {peer} does not say who it is: {error}") from None
        if member.node_id != peer:
            raise MalformedMessage(f"node {peer} says that it is node {member.node_id}")

        self.known[peer] = member
        if message["is_returning"]:
            self.returning.add(peer)
        else:
            self.returning.discard(peer)
        if voters:
            self._heard.pop(NO_NODE, None)
            self._heard[peer] = VoterSet(tuple(voters), message["kraft_version"])
        self._recovery.note_report(
            peer, kraft_version=message["kraft_version"], is_pair=message["is_pair"]
        )

        # This node may have been a voter before it lost its disk, so it must catch up first.
        has_empty_log = self._raft.journal.end_offset == 0
        if message["kraft_version"] and has_empty_log and not self._raft.is_voter:
            self._recovery.begin()
            self._on_joining()
