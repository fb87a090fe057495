"""Planted bugs in the state that followers keep for coordinators."""

from __future__ import annotations

from typing import Any
from unittest import mock

from raftlog.node.broker.coordinators.loader import LogLoader
from raftlog.node.broker.coordinators.standby import Standby
from raftlog.node.broker.replication.committed import CommittedLog
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup
from tests.simulation.cluster.planting import around, mutant


@mutant("a new coordinator answers from what it had replayed as a follower")
def stale_standby_elected() -> Any:
    async def wrong(right: Any, self: LogLoader[Any], state: Any) -> None:
        if not state.log.is_complete:
            await right(self, state)

    return around(LogLoader, "follow", wrong)


@mutant("a follower does not replay what is committed after its start")
def standby_never_woken() -> Any:
    return mock.patch.object(Standby, "_gathered", lambda self: None)


@mutant("a follower replays records above its high watermark")
def standby_beyond_the_high_watermark() -> Any:
    return mock.patch.object(
        CommittedLog, "end_offset", property(lambda self: self._partition.log.log_end_offset)
    )


@mutant(
    "a follower keeps what it has replayed although those records are truncated",
    needs_unclean_election=True,
)
def standby_kept_over_a_truncation() -> Any:
    return mock.patch.object(Partition, "rewound", lambda self: None)


@mutant(
    "a coordinator that resigns keeps sessions and rebalances that no record has",
    needs_isolation=True,
)
def sessions_kept_after_a_resignation() -> Any:
    return mock.patch.object(ClassicGroup, "as_stored", lambda self: self)
