"""Decides whether the leader may change the voters now, and to which set.

Only one voter changes at a time, and only when the last change and an entry of the leader's own
term are committed. So the majorities of all voter sets that any node may still use overlap. A node
is added only when it has caught up, because otherwise commits could stall until it has.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Container
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.errors import (
    ApiError,
    DuplicateVoter,
    InvalidRequest,
    InvalidUpdateVersion,
    RequestTimedOut,
    UnsupportedVersion,
    VoterNotFound,
)
from raftlog.base.ids import NO_UUID, NodeId, format_uuid
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.membership.members import Members
from raftlog.node.quorum.voter_set import KRAFT_VERSION_MAX, Member, VoterSet

ROUNDS_FORGOTTEN_AFTER: Final = 4  # Election timeouts since the last completed round.


class NotReady(RequestTimedOut):
    """The new voter can't be added yet. A retry may succeed a moment later."""

    code = RequestTimedOut.code


class _Round(Struct):
    """One catch-up round: a node replicates the entries that the leader had when it began."""

    term: int
    last_index: int
    began_s: float
    # When the last round ended that took less than an election timeout.
    caught_up_s: float = float("-inf")


class VoterChanges:
    """Tracks which nodes have caught up, and computes the next voter set on the leader."""

    def __init__(self, raft: RaftState, members: Members) -> None:
        self._raft = raft
        self._journal = raft.journal
        self._members = members
        self._rounds: dict[NodeId, _Round] = {}

    def gone(self, peer: NodeId) -> None:
        self._rounds.pop(peer, None)

    def responded(self, peer: NodeId) -> None:
        """Note a follower's response. If it completes a round, begin the next one."""
        raft = self._raft
        now_s = self._raft.now_s()
        last = self._rounds.get(peer)
        if last is None or last.term != raft.term:
            self._rounds[peer] = _Round(raft.term, self._journal.last_index, now_s)
        elif raft.match_index(peer) >= last.last_index:
            if now_s - last.began_s <= self._raft.timing.election_s_min:
                last.caught_up_s = now_s
            last.last_index = self._journal.last_index
            last.began_s = now_s

    def has_caught_up(self, peer: NodeId) -> bool:
        """True if the node has recently completed a round within an election timeout."""
        last = self._rounds.get(peer)
        recent_s = self._raft.now_s() - ROUNDS_FORGOTTEN_AFTER * self._raft.timing.election_s_max
        return last is not None and last.term == self._raft.term and last.caught_up_s >= recent_s

    # --- the next voter set -----------------------------------------------------------------------

    def converted(self) -> VoterSet:
        """Return the voters of the settings as they are written to the log with `kraft.version` 1.

        Raises RequestTimedOut, InvalidUpdateVersion.
        """
        voters = self._journal.voters.in_force
        if voters.kraft_version:
            return voters
        self._check_settled()
        missing = [str(node_id) for node_id in sorted(voters.ids - self._members.known.keys())]
        if missing:
            raise InvalidUpdateVersion(
                f"Invalid update version {KRAFT_VERSION_MAX} for feature kraft.version. "
                "All controllers must run a release that supports it, "
                f"and be connected to the active one. These are not: {', '.join(missing)}"
            )
        return VoterSet(
            tuple(self._members.known[node_id] for node_id in sorted(voters.ids)), KRAFT_VERSION_MAX
        )

    def added(self, member: Member) -> VoterSet:
        """Return the voters with a new member.

        Raises DuplicateVoter, InvalidRequest, RequestTimedOut, UnsupportedVersion.
        """
        voters = self._changeable("adding")
        if member.node_id in voters.ids:
            raise DuplicateVoter(
                f"The voter id {member.node_id} is already one of the voters {voters}."
            )
        found = self._members.known.get(member.node_id)
        if found is None:
            raise NotReady(
                f"node {member.node_id} is not connected to the active controller; is it running, "
                "as a controller of this cluster?"
            )
        if member.directory_id != found.directory_id:
            wrong = format_uuid(member.directory_id)
            raise InvalidRequest(
                f"node {member.node_id} runs with the directory id "
                f"{format_uuid(found.directory_id)}, not {wrong}"
            )
        if not self.has_caught_up(member.node_id):
            raise NotReady(f"node {member.node_id} has not copied the metadata log yet")
        return self._checked(voters.with_member(member))

    def removed(self, node_id: NodeId, directory_id: uuid.UUID) -> VoterSet:
        """Return the voters without one member.

        Raises VoterNotFound, InvalidRequest, RequestTimedOut, UnsupportedVersion.
        """
        voters = self._changeable("removing")
        self._check_known(voters, node_id, directory_id)
        if len(voters.members) == 1:
            raise InvalidRequest(
                f"node {node_id} is the only voter; add another one before you remove it"
            )
        return self._checked(voters.without(node_id))

    def updated(self, member: Member) -> VoterSet:
        """Return the voters with the new addresses of one member.

        Raises VoterNotFound, InvalidRequest, RequestTimedOut, UnsupportedVersion.
        """
        voters = self._changeable("updating")
        self._check_known(voters, member.node_id, member.directory_id)
        supported = member.kraft_versions
        if not supported.lowest <= voters.kraft_version <= supported.highest:
            raise InvalidRequest(
                f"voter {member.node_id} does not support kraft.version {voters.kraft_version}"
            )
        return voters.with_member(member)

    def refreshed(self, *, unreachable: Container[Member] = ()) -> VoterSet | None:
        """Return the voters with one changed address or directory id, or None if none has changed.

        The leader is updated first, because the brokers need its address. Voters that are
        `unreachable` keep the addresses that the log has.
        """
        voters = self._journal.voters.in_force
        own_id = self._raft.node_id
        if not (
            voters.kraft_version and self._raft.is_active and self._journal.has_committed_voters
        ):
            return None
        for voter in sorted(voters.members, key=lambda each: each.node_id != own_id):
            found = self._members.known.get(voter.node_id, voter)
            if found in unreachable:
                found = replace(found, addresses=voter.addresses)
            if found != voter and (voter.node_id == own_id or self.has_caught_up(voter.node_id)):
                return voters.with_member(found)
        return None

    def restored(self, *, unreachable: Container[Member] = ()) -> VoterSet | None:
        """Return the voters with one added back from before a recovery. None if none is ready."""
        for former in self._members.awaited:
            found = self._members.known.get(former.node_id)
            if (
                found is not None
                and found not in unreachable
                and found.node_id not in self._members.returning
            ):
                with contextlib.suppress(ApiError):
                    return self.added(found)
        return None

    def _changeable(self, what: str) -> VoterSet:
        voters = self._journal.voters.in_force
        if not voters.kraft_version:
            raise UnsupportedVersion(
                f"Cluster doesn't support {what} voter because the kraft.version feature is 0. "
                "Run `raftlog cluster features upgrade --feature kraft.version=1` first."
            )
        self._check_settled()
        return voters

    def _check_settled(self) -> None:
        """Raise RequestTimedOut unless the leader's no-op and the last change are committed."""
        if not self._raft.is_active:
            raise RequestTimedOut(
                "the active controller has just been elected, and has not committed an entry yet"
            )
        if self._journal.voters.index > self._raft.commit_index:
            raise RequestTimedOut(
                f"another change of the voters is under way, to {self._journal.voters.in_force}"
            )

    @staticmethod
    def _check_known(voters: VoterSet, node_id: NodeId, directory_id: uuid.UUID) -> None:
        voter = voters.get(node_id)
        if voter is None:
            raise VoterNotFound(f"node {node_id} is not one of the voters {voters}")
        if directory_id not in (voter.directory_id, NO_UUID):
            raise VoterNotFound(
                f"voter {node_id} has the directory id {format_uuid(voter.directory_id)}, "
                f"not {format_uuid(directory_id)}"
            )

    def _checked(self, voters: VoterSet) -> VoterSet:
        """Return `voters`. Raises InvalidRequest unless a majority of them is replicating."""
        raft = self._raft
        counted = raft.connected - self._members.returning
        live = {raft.node_id, *(peer for peer in counted if raft.match_index(peer) > 0)}
        if not voters.is_majority(live):
            silent = ", ".join(map(str, sorted(voters.ids - live)))
            raise InvalidRequest(
                f"of the voters {voters}, no majority would be left: "
                f"{silent} can't be reached or have not copied the log"
            )
        return voters
