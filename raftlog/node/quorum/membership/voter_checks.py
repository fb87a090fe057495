"""Checks the address of a voter before the leader writes it to the log.

Brokers and controllers depend on it when that voter leads.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping

from raftlog.base.errors import ApiError, RaftlogError, RequestTimedOut
from raftlog.base.ids import NodeId
from raftlog.node.quorum.states import MetadataLogStatus
from raftlog.node.quorum.voter_set import Address, Member, VoterSet

_log = logging.getLogger(__name__)


class AddressChecks:
    """Asks who is at an address, on behalf of the node `node_id`."""

    def __init__(
        self, ask: Callable[[Address], Awaitable[MetadataLogStatus]], *, node_id: NodeId
    ) -> None:
        self._ask = ask
        self._node_id = node_id
        self._reported: list[Member] = []

    async def check(self, member: Member) -> None:
        """Raise RequestTimedOut unless this controller answers at its address."""
        problem = await self._problem(member)
        if problem is not None:
            raise RequestTimedOut(f"can't connect to the new voter: {problem}")

    async def unreachable(
        self,
        connected: Mapping[NodeId, Member],
        voters: VoterSet,
        *,
        awaited: Iterable[Member] = (),
    ) -> list[Member]:
        """Return the connected voters that advertise a new address, and do not answer there."""
        found = []
        stored_members = (*voters.members, *awaited) if voters.kraft_version else ()
        for stored in stored_members:
            member = connected.get(stored.node_id, stored)
            stored_address = stored.addresses[0]
            if member.addresses[0] == stored_address:
                continue
            problem = await self._problem(member)
            if problem is None:
                continue
            # Behind NAT, a node may not reach its own address. So the failure proves nothing if
            # the stored address fails, too.
            if member.node_id == self._node_id and await self._problem(stored) is not None:
                continue
            found.append(member)
            if member not in self._reported:
                _log.warning(
                    "controller %d can't be reached at the address that it advertises (%s). "
                    "The cluster keeps %s:%d; correct its settings",
                    member.node_id,
                    problem,
                    stored_address.host,
                    stored_address.port,
                )
        self._reported = found
        return found

    async def _problem(self, member: Member) -> str | None:
        """Return why the member does not answer at its address, or None if it does."""
        address = member.addresses[0]
        try:
            node_id = (await self._ask(address)).node_id
        except (RaftlogError, ApiError) as error:
            return str(error)
        if node_id != member.node_id:
            return f"{address.host}:{address.port} is the address of node {node_id}"
        return None
