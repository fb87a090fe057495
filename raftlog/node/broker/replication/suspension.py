"""Suspends the leaderships of an isolated broker. node/broker/links/ says when."""

from __future__ import annotations

import asyncio

from raftlog.base.errors import NotLeaderOrFollower
from raftlog.base.ids import NodeId
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Change, Partition
from raftlog.node.broker.replication.roles import ROLES_PER_SLICE_MAX, ReplicaRoles
from raftlog.node.core.replication.leader import LeaderState


class Suspension:
    """Suspends and resumes leaderships. It changes no leader and no ISR in the metadata."""

    def __init__(self, hosted: HostedPartitions, roles: ReplicaRoles) -> None:
        self._hosted = hosted
        self._roles = roles

    async def apply(self, successors: frozenset[NodeId]) -> None:
        """Suspend the partitions that one of `successors` may lead by now, and resume the others.

        A suspended leader takes no writes and coordinates nothing. It still serves its followers,
        and the records that it has.
        """
        has_begun = bool(successors) and not self._hosted.is_isolated
        self._hosted.is_isolated = bool(successors)
        for number, partition in enumerate(list(self._hosted), 1):
            if number % ROLES_PER_SLICE_MAX == 0:
                await asyncio.sleep(0)
            leading = partition.leading
            state = self._hosted.image.partition(partition.name)
            # If the image is ahead of the partition, the partition is about to get a new role.
            if leading is not None and state and state.leader_epoch == leading.leader_epoch:
                may_be_deposed = not successors.isdisjoint((*leading.maximal_isr, *state.elr))
                if may_be_deposed and not leading.is_suspended:
                    self._suspend(partition, leading)
                elif leading.is_suspended and not may_be_deposed:
                    leading.is_suspended = False
                    self._roles.tell_listeners(partition, Change.ELECTED, led=False)
            elif has_begun:
                partition.wake_everybody()  # Consumers must leave followers, too.

    def _suspend(self, partition: Partition, leading: LeaderState) -> None:
        leading.suspend(log_end_offset=partition.log.log_end_offset)
        partition.note_refused_write()
        partition.fail_waits(NotLeaderOrFollower(partition.why_suspended()))
        partition.wake_everybody()
        # Coordinators resign as in an election. They load again if the leadership resumes.
        self._roles.tell_listeners(partition, Change.FOLLOWS, led=True)
