"""Planted bugs of replicas that share a disk."""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest import mock

from raftlog.node.broker.replication.log_reports import LogReports
from raftlog.node.core.controller import elections
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.storage.log.log import Log
from tests.simulation.cluster.planting import around, mutant
from tests.simulation.cluster.shared_disk_runs import (
    run_scene,
    the_leader_is_late,
    the_leader_was_just_removed,
)

LATE = partial(run_scene, the_leader_is_late)
REMOVED = partial(run_scene, the_leader_was_just_removed)


@mutant("a follower that skips flushes claims to be durable", own_run=LATE)
def unflushed_log_claims_durability() -> Any:
    return around(
        LogReports,
        "_fields",
        lambda right, self, partition: right(self, partition) | {"was_durable": True},
    )


@mutant("on a shared disk, not even the leader flushes", own_run=LATE)
def no_flushed_copy() -> Any:
    return mock.patch.object(Log, "is_settled", property(lambda self: True))


@mutant("a reassignment removes the only flushed copy at once", own_run=REMOVED)
def flushed_copy_removed() -> Any:
    return mock.patch.object(elections, "unflushed_retained_replicas", lambda *_, **__: frozenset())


@mutant("a leader confirms a flush before the remaining replicas have fetched", own_run=REMOVED)
def flush_confirmed_early() -> Any:
    def wrong(
        right: Any, self: LeaderState, retained_replicas: frozenset[int], **kwargs: Any
    ) -> Any:
        return right(self, frozenset({self.node_id}), **kwargs)

    return around(LeaderState, "propose_completion", wrong)
