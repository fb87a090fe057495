"""Adds controllers to the metadata quorum and removes them.

The active controller answers. Source: KIP-853.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.config.variables import variable_of
from raftlog.base.errors import ErrorCode, InconsistentClusterId, InvalidRequest
from raftlog.base.ids import NO_UUID, NodeId
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.controller.controller import Controller
from raftlog.node.network.connection import RequestContext
from raftlog.node.quorum.quorum import Quorum
from raftlog.node.quorum.voter_set import Address, KraftVersions, Member, VoterSet
from raftlog.node.server.audit import requester_of
from raftlog.node.server.dispatch.api import Api, Listeners, answers

SUPPORTED: Final = KraftVersions()
# A little shorter than the time after which a forwarding broker gives up and retries.
CHANGE_TIMEOUT_MS: Final = 9_000


class VoterHandlers:
    """Changes the voters of `quorum`."""

    def __init__(
        self, settings: Settings, *, controller: Controller, quorum: Quorum, cluster_id: str
    ) -> None:
        self._controller = controller
        self._listener = settings.controller_listener_names[0]
        self._settings = settings
        self._quorum = quorum
        self._cluster_id = cluster_id

    @answers(
        Api(
            ApiKey.ADD_RAFT_VOTER,
            (0, 1),
            needs=Operation.ALTER,
            is_described=True,
            differs="Waits for up to 9 s until the new voter has copied the metadata log.",
        )
    )
    async def add(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer AddRaftVoter.

        Raises DuplicateVoter, UnsupportedVersion if `kraft.version` is 0, InvalidRequest, and
        RequestTimedOut if the new voter can't be reached or does not copy the log, or if another
        change is under way.
        """
        self._check_cluster(request)
        member = self._member(request.voter_id, request.voter_directory_id, request.listeners)
        voters = self._quorum.voters
        # With `kraft.version` 0, or for an existing voter, `change_voters` refuses the request.
        if voters.kraft_version and member.node_id not in voters.ids:
            self._check_may_grow(member)
            await self._quorum.addresses.check(member)
        await self._quorum.change_voters(
            self._noted(
                context,
                lambda changes: changes.added(member),
                f"node {member.node_id} is being added to the voters",
            ),
            what=f"adding node {member.node_id}",
            timeout_ms=min(max(request.timeout, 1), CHANGE_TIMEOUT_MS),
            is_awaited=request.ack_when_committed,
        )
        return {"error_code": ErrorCode.none}

    @answers(
        Api(
            ApiKey.REMOVE_RAFT_VOTER,
            (0, 0),
            needs=Operation.ALTER,
            is_described=True,
            differs="Refuses to remove the last live majority.",
        )
    )
    async def remove(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer RemoveRaftVoter.

        Raises VoterNotFound, UnsupportedVersion if `kraft.version` is 0, RequestTimedOut if another
        change is under way, and InvalidRequest if the others would not have a live majority.
        """
        self._check_cluster(request)
        node_id = request.voter_id
        directory_id = request.voter_directory_id or NO_UUID
        what = f"removing node {node_id}"
        await self._quorum.change_voters(
            self._noted(
                context,
                lambda changes: changes.removed(node_id, directory_id),
                f"node {node_id} is being removed from the voters",
            ),
            what=what,
            timeout_ms=CHANGE_TIMEOUT_MS,
        )
        return {"error_code": ErrorCode.none}

    @answers(
        Api(
            ApiKey.UPDATE_RAFT_VOTER,
            (0, 0),
            needs=Operation.CLUSTER_ACTION,
            on=Listeners.CONTROLLER,
        )
    )
    async def update(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer UpdateRaftVoter: a voter has another address.

        Raises the errors of `remove`, and RequestTimedOut if the new address can't be reached.
        """
        self._check_cluster(request)
        versions = KraftVersions(
            request.k_raft_version_feature.min_supported_version,
            request.k_raft_version_feature.max_supported_version,
        )
        member = self._member(
            request.voter_id, request.voter_directory_id, request.listeners, versions
        )
        stored = self._quorum.voters.get(member.node_id)
        if stored is not None and stored.addresses[0] != member.addresses[0]:
            await self._quorum.addresses.check(member)
        what = f"updating node {member.node_id}"
        await self._quorum.change_voters(
            lambda changes: changes.updated(member),
            what=what,
            timeout_ms=CHANGE_TIMEOUT_MS,
            is_awaited=False,
        )

        leadership = self._quorum.leadership
        leader = self._quorum.voters.get(leadership.leader_id)
        address = (
            {}
            if leader is None
            else {"host": leader.addresses[0].host, "port": leader.addresses[0].port}
        )
        return {
            "error_code": ErrorCode.none,
            "current_leader": {
                "leader_id": leadership.leader_id,
                "leader_epoch": leadership.epoch,
                **address,
            },
        }

    def _noted[Changes](
        self, context: RequestContext, decide: Callable[[Changes], VoterSet], note: str
    ) -> Callable[[Changes], VoterSet]:
        """Return `decide`, which also stores the client if it accepts the change.

        The voters are a control record with an entry of its own. The client is stored in the entry
        before it, because a leader that removes itself can't write afterwards.
        """

        def noting(changes: Changes) -> VoterSet:
            voters = decide(changes)
            self._controller.note_request(requester_of(context, note=note))
            return voters

        return noting

    def _check_may_grow(self, member: Member) -> None:
        """Refuse a new voter if this node would start a second quorum after losing its volume.

        Raises InvalidRequest. See `../service/volumes.py`.
        """
        settings = self._settings
        address = member.addresses[0]
        if settings.has_file:
            return
        if [voter.node_id for voter in settings.voters] == [settings.node_id]:
            host = f"[{address.host}]" if ":" in address.host else address.host
            raise InvalidRequest(
                f"node {settings.node_id} names only itself in "
                f"{variable_of('controller.quorum.voters')}, so it would start a second quorum "
                f"if it lost its volume. Add {member.node_id}@{host}:{address.port} to that "
                f"variable, restart node {settings.node_id}, and try again"
            )

    def _check_cluster(self, request: Fields) -> None:
        if request.cluster_id is not None and request.cluster_id != self._cluster_id:
            raise InconsistentClusterId(
                f"this is the cluster {self._cluster_id}, not {request.cluster_id}"
            )

    def _member(
        self,
        node_id: NodeId,
        directory_id: uuid.UUID | None,
        listeners: Iterable[Any],
        versions: KraftVersions = SUPPORTED,
    ) -> Member:
        """Return the voter that a request describes.

        The address of the controllers' listener comes first. Raises InvalidRequest.
        """
        addresses = sorted(
            (Address(each.name, each.host, each.port) for each in listeners),
            key=lambda each: each.listener != self._listener,
        )
        if not addresses or addresses[0].listener != self._listener:
            raise InvalidRequest(f"the voter needs an address for the listener {self._listener}")
        return Member(node_id, directory_id or NO_UUID, tuple(addresses), versions)
