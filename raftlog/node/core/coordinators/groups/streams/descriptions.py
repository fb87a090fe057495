"""Human-readable descriptions of topologies (KIP-1331).

A description has what `Topology.describe()` of Kafka Streams prints. A member sends one when the
response to its heartbeat asks for it. The coordinator keeps it only in memory, so a new coordinator
asks again.
"""

from __future__ import annotations

from typing import Any, Final

from raftlog.base.errors import InvalidRequest
from raftlog.base.ids import GroupId
from raftlog.node.core.coordinators.groups.group import Groups
from raftlog.node.core.coordinators.groups.streams.group import Memory, StreamsGroup
from raftlog.node.core.coordinators.shard import Instant, Outcome

# The statuses in StreamsGroupDescribe.
NOT_REQUESTED: Final = 0
NOT_STORED: Final = 1
AVAILABLE: Final = 3

REQUEST_PAUSE_MS: Final = 30_000  # One member is asked at a time.
NODES_MAX: Final = 10_000  # The description of a larger topology is not kept.


def needs_description(group: StreamsGroup, now: Instant) -> bool:
    """True if a member should describe the topology. The next one is asked after a pause."""
    memory: Memory = group.memory
    if (
        group.topology is None
        or memory.description_epoch == group.topology.epoch
        or now.monotonic_ms < memory.description_due_ms
    ):
        return False
    memory.description_due_ms = now.monotonic_ms + REQUEST_PAUSE_MS
    return True


def store_description(
    shard: Groups, group_id: GroupId, member_id: str, *, topology_epoch: int, description: Any
) -> Outcome[None]:
    """Keep the description that a member has sent.

    Raises GroupIdNotFound, UnknownMemberId, InvalidRequest.
    """
    group = shard.require_type(group_id, StreamsGroup)
    group.member(member_id)
    epoch = -1 if group.topology is None else group.topology.epoch
    if topology_epoch != epoch:
        raise InvalidRequest(
            f"Topology epoch {topology_epoch} does not match the group's current "
            f"topology epoch {epoch}."
        )
    node_count = sum(len(subtopology.nodes) for subtopology in description.subtopologies)
    is_small = node_count + len(description.global_stores) <= NODES_MAX
    group.memory.description_epoch = epoch
    group.memory.description = description if is_small else None
    return Outcome(None)


def describe_topology(shard: Groups, group_id: GroupId) -> tuple[int, Any]:
    """Return the status and the description, None if there is none for the present topology.

    Raises GroupIdNotFound.
    """
    group = shard.require_type(group_id, StreamsGroup)
    memory = group.memory
    is_stored = (
        group.topology is not None
        and memory.description_epoch == group.topology.epoch
        and memory.description is not None
    )
    return (AVAILABLE, memory.description) if is_stored else (NOT_STORED, None)
