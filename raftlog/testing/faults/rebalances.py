"""Forces a consumer group to rebalance, although its members and topics have not changed.

A classic group only has to be told to rejoin. A group of the consumer protocol (KIP-848) needs two
steps: `rebalance` revokes all partitions, and `finish` assigns them again.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.errors import ApiError
from raftlog.node.broker.coordinators.groups import GroupCoordinators
from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup, ClassicState
from raftlog.node.core.coordinators.groups.classic.rebalance import Rebalance
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.consumer.records import (
    TargetEpochKey,
    TargetEpochValue,
    TargetMemberKey,
    TargetMemberValue,
)
from raftlog.node.core.coordinators.groups.consumer.update import GroupUpdate
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import completed

if TYPE_CHECKING:
    from raftlog.node.server.node import Node

POLL_MS: Final = 10
# Stored instead of the hash of the group's topics. A new coordinator then finds that the hash has
# changed, and assigns all partitions.
NO_HASH: Final = 0


async def rebalance(nodes: Iterable[Node], group_id: str) -> GroupCoordinators | None:
    """Begin a rebalance.

    Return the coordinators to pass to `finish`, or None if the members complete it on their own.
    Raises ValueError if the group has no members.
    """
    for node in nodes:
        if node.broker is None:
            continue
        coordinators = node.broker.coordinators
        try:
            shard = coordinators.shard(group_id)
        except ApiError:  # This broker is not the group's coordinator, or is still loading.
            continue
        if group_id not in shard.groups or shard.groups[group_id].is_empty:
            continue
        must_finish = await coordinators.decide(
            group_id, lambda shard, context: _begin(shard.groups[group_id], context)
        )
        return coordinators if must_finish else None
    raise ValueError(f"group {group_id!r} has no members")


@functools.singledispatch
def _begin(group: Any, context: TurnContext) -> Outcome[bool]:
    """Begin a rebalance for this type of group. The reply is True if `finish` is needed."""
    raise ValueError(f"{group.TYPE} groups do not rebalance")


@_begin.register
def _(group: ClassicGroup, context: TurnContext) -> Outcome[bool]:
    """Let all members join again."""
    rebalance = Rebalance(group, context)
    if group.state is not ClassicState.PREPARING_REBALANCE:
        rebalance.prepare_rebalance()
    return rebalance.outcome(False)


@_begin.register
def _(group: ConsumerGroup, context: TurnContext) -> Outcome[bool]:
    """Give every member an empty target assignment, which revokes all partitions."""
    update = GroupUpdate(group, context)
    update.raise_epoch(NO_HASH)
    group.metadata_checked = True  # So this coordinator does not look at the hash.
    group.memory.assigned_ms = None  # So the next assignment does not wait for its interval.
    for member_id in group.members:
        update.write(TargetMemberKey(group.group_id, member_id), TargetMemberValue({}))
    update.write(TargetEpochKey(group.group_id), TargetEpochValue(update.group.epoch))
    return Outcome(True, update.records)


async def finish(coordinators: GroupCoordinators, group_id: str) -> None:
    """Wait until all members have revoked their partitions, then trigger a new assignment."""

    def assign(shard: GroupShard, context: TurnContext) -> Outcome[bool]:
        group = shard.groups.get(group_id)
        if not isinstance(group, ConsumerGroup):
            return Outcome(True)
        if not all(member.is_reconciled(group.target_epoch) for member in group.members.values()):
            return Outcome(False)
        update = GroupUpdate(group, context)
        update.raise_epoch(completed(group.compute_metadata_hash(context.image)))
        return Outcome(True, update.records)

    # If the group moves to another coordinator, that one finishes the rebalance: see NO_HASH.
    with contextlib.suppress(ApiError):
        while True:
            if await coordinators.decide(group_id, assign):
                return
            await asyncio.sleep(POLL_MS / 1000)
