"""Makes a consumer group rebalance although nothing has changed, by decisions of its coordinator."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from raftlog.broker.coordinators.groups import GroupCoordinators
from raftlog.core.coordinators.groups.classic.group import ClassicGroup, State
from raftlog.core.coordinators.groups.classic.rebalance import Rebalance
from raftlog.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.core.coordinators.groups.consumer.records import (
    TargetEpochKey,
    TargetEpochValue,
    TargetMemberKey,
    TargetMemberValue,
)
from raftlog.core.coordinators.groups.consumer.update import GroupUpdate
from raftlog.core.coordinators.groups.shard import GroupShard
from raftlog.core.coordinators.shard import Outcome, TurnContext
from raftlog.errors import ApiError

if TYPE_CHECKING:
    from raftlog.server.node import Node

POLL_MS: Final = 10
# In place of the hash of the group's topics. A new coordinator takes this for a change, and assigns
# all partitions.
NO_HASH: Final = 0


async def rebalance(nodes: Iterable[Node], group_id: str) -> GroupCoordinators | None:
    """Begin a rebalance.

    Return the coordinators that must `finish` it, None if the members do that alone.

    Raises ValueError if the group has no members.
    """
    for node in nodes:
        coordinators = None if node.broker is None else node.broker.coordinators
        try:
            shard = None if coordinators is None else coordinators.shard(group_id)
        except ApiError:  # It is the group's coordinator no longer, or not yet.
            continue
        if (
            coordinators is None
            or shard is None
            or group_id not in shard.groups
            or shard.groups[group_id].is_empty
        ):
            continue
        must_finish = await coordinators.decide(
            group_id, lambda shard, context: _begin(shard.groups[group_id], context)
        )
        return coordinators if must_finish else None
    raise ValueError(f"group {group_id!r} has no members")


@functools.singledispatch
def _begin(group: Any, context: TurnContext) -> Outcome[bool]:
    """Begin as the group's type does. The reply is whether `finish` is needed."""
    raise ValueError(f"{group.TYPE} groups do not rebalance")


@_begin.register
def _(group: ClassicGroup, context: TurnContext) -> Outcome[bool]:
    """Let all members join again."""
    rebalance = Rebalance(group, context)
    if group.state is not State.PREPARING_REBALANCE:
        rebalance.prepare_rebalance()
    return rebalance.outcome(False)


@_begin.register
def _(group: ConsumerGroup, context: TurnContext) -> Outcome[bool]:
    """Let all members give up all their partitions."""
    group.metadata_checked = True  # So this coordinator does not look at the hash.
    update = GroupUpdate(group, context)
    update.raise_epoch(NO_HASH)
    for member_id in group.members:
        update.write(TargetMemberKey(group.group_id, member_id), TargetMemberValue({}))
    update.write(TargetEpochKey(group.group_id), TargetEpochValue(update.group.epoch))
    return Outcome(True, update.records)


async def finish(coordinators: GroupCoordinators, group_id: str) -> None:
    """Have the partitions of a consumer group assigned again, when its members have given them up."""

    def assign(shard: GroupShard, context: TurnContext) -> Outcome[bool]:
        group = shard.groups.get(group_id)
        if not isinstance(group, ConsumerGroup):
            return Outcome(True)
        if not all(member.is_reconciled(group.target_epoch) for member in group.members.values()):
            return Outcome(False)
        update = GroupUpdate(group, context)
        update.raise_epoch(group.compute_metadata_hash(context.image))
        return Outcome(True, update.records)

    # Another broker coordinates the group now. It finishes this because of NO_HASH.
    with contextlib.suppress(ApiError):
        while True:
            if await coordinators.decide(group_id, assign):
                return
            await asyncio.sleep(POLL_MS / 1000)
