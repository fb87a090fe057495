"""Takes the partitions of a failed log directory offline."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftlog.node.broker.replication.disks.directory_assignments import DirectoryAssignments
from raftlog.node.broker.replication.follower.followed_leaders import FollowedLeaders
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Change
from raftlog.node.broker.replication.roles import ReplicaRoles

if TYPE_CHECKING:
    from raftlog.node.storage.directories.directory import LogDirectory
    from raftlog.node.storage.manager import LogManager


class FailedDisks:
    """The broker's reaction to a log directory that has failed."""

    def __init__(
        self,
        logs: LogManager,
        hosted: HostedPartitions,
        roles: ReplicaRoles,
        leaders: FollowedLeaders,
        assignments: DirectoryAssignments,
        *,
        on_fatal: Callable[[str], None] | None,
        on_survived: Callable[[], None],
    ) -> None:
        """`on_fatal` gets the reason if the node must stop. Otherwise `on_survived` is called."""
        self.is_fatal = False  # The broker must write nothing more.
        self._logs = logs
        self._hosted = hosted
        self._roles = roles
        self._leaders = leaders
        self._assignments = assignments
        self._on_fatal = on_fatal
        self._on_survived = on_survived

    def take_offline(self, directory: LogDirectory) -> None:
        """Take the partitions of a failed log directory offline.

        If the node can continue without that directory, its other partitions stay online.
        """
        lost = [
            partition
            for partition in self._hosted
            if directory.logs.get(partition.name) is partition.log
        ]
        led = [partition for partition in lost if partition.leading is not None]
        for partition in lost:
            self._hosted.take_offline(partition)
            self._leaders.changed(partition)
            # During a move, the controller may already have been told the target directory. It must
            # know that the replica is in the failed one. See `DirectoryMoves`.
            self._assignments.submit((partition.topic_id, partition.name.partition), directory.id)
        for partition in led:
            self._roles.tell_listeners(partition, Change.FOLLOWS, True)
        if not self._logs.can_continue:
            self.is_fatal = True
            self._roles.freeze()
            if self._on_fatal is not None:
                self._on_fatal(str(directory.failure))
            return
        self._on_survived()
        if lost:
            # Update the fetchers in the next turn, because one of them may be the caller.
            asyncio.get_running_loop().call_soon(lambda: self._leaders.apply(self._hosted.image))
