"""Planted bugs in what nodes do about hung disks, starved machines and too many connections."""

from __future__ import annotations

import contextlib
import re
from typing import Any
from unittest import mock

import msgspec

from raftlog.broker.replication.disks.hung_disk import Resignation
from raftlog.controller import fencing
from raftlog.core.controller import brokers, elections
from raftlog.core.controller.patience import Patience
from raftlog.core.metadata import records as r
from raftlog.core.replication.leader import LeaderState
from raftlog.network import connection_budget
from raftlog.network.connection_budget import ConnectionBudget
from raftlog.storage.directories import hung_disks
from tests.simulation.cluster.overload_runs import FloodedRun, HungDiskRun, SlowDiskRun, StarvedRun
from tests.simulation.cluster.planting import around, mutant


@mutant("a broker whose disk hangs keeps leading", own_run=HungDiskRun.of_seed)
def hung_disk_ignored() -> Any:
    return mock.patch.object(Resignation, "is_wanted", lambda self: False)


@mutant("a broker whose disk hangs continues to fetch", own_run=HungDiskRun.of_seed)
def hung_disk_fetches() -> Any:
    def wrong(right: Any, self: Resignation) -> bool:
        is_wanted: bool = right(self)
        self._hosted.may_fetch.set()
        return is_wanted

    return around(Resignation, "is_wanted", wrong)


@mutant(
    "a broker whose disk hangs also gives up the partitions that only it has",
    own_run=HungDiskRun.of_seed,
)
def only_replica_resigns() -> Any:
    return mock.patch.object(brokers, "changes_of_resignation", elections.changes_without)


@mutant(
    "a leader remembers that a follower with a hung disk had caught up", own_run=HungDiskRun.of_seed
)
def resigned_follower_remembered() -> Any:
    def wrong(right: Any, image: Any, settings: Any, node_id: int) -> Any:
        records = yield from right(image, settings, node_id)
        unchanged = [
            record
            for record in records
            if image.topic_by_id(record.topic_id).partitions[record.partition_id].leader
            == record.leader
        ]
        return [
            msgspec.structs.replace(record, leader=r.NO_LEADER_CHANGE)
            if record in unchanged
            else record
            for record in records
        ]

    def keep_waiting(state: LeaderState, followers: Any) -> None:
        for progress in state.followers.values():
            progress.expected_until_ms = 2**62

    # The new leader epoch protects leaders of earlier releases, which forget nothing by themselves.
    stack = contextlib.ExitStack()
    stack.enter_context(around(brokers, "changes_of_resignation", wrong))
    stack.enter_context(mock.patch.object(LeaderState, "forget_progress", keep_waiting))
    return stack


@mutant("a broker does not fetch again when its disk is back", own_run=HungDiskRun.of_seed)
def hung_for_ever() -> Any:
    return around(
        hung_disks.HungDiskWatch,
        "_report",
        lambda right, self, hang: right(self, hang or self.hang),
    )


@mutant("one long sync counts as a hang", own_run=SlowDiskRun.of_seed)
def disk_not_probed() -> Any:
    return mock.patch.object(hung_disks, "PROBES_PER_LIMIT", 0)


@mutant("a pause of the process counts as waiting for the disk", own_run=SlowDiskRun.of_seed)
def pause_counts_as_hang() -> Any:
    return mock.patch.object(hung_disks, "HEARTBEATS_PER_LOOK_MAX", 1000)


@mutant(
    "the controller learns nothing from a silent broker that was alive", own_run=StarvedRun.of_seed
)
def silence_not_learned() -> Any:
    return mock.patch.object(
        fencing.Fencing,
        "_timeout_ms",
        lambda self, broker: fencing.timeout_ms_of(broker.features, self._settings),
    )


@mutant(
    "the controller learns nothing from a broker that reconnected late", own_run=StarvedRun.of_seed
)
def late_reconnect_not_learned() -> Any:
    return mock.patch.object(
        fencing.Fencing, "_reconnect_ms", lambda self, node_id: fencing.RECONNECT_GRACE_MS
    )


@mutant("one starved machine slows the failover of all", own_run=StarvedRun.of_seed)
def patient_with_all() -> Any:
    def wrong(right: Any, self: Patience, machine: object, **times: int) -> int:
        return max(right(self, each, **times) for each in (machine, *self._allowances))

    return around(Patience, "allowed_ms", wrong)


@mutant("a node accepts any number of connections", own_run=FloodedRun.of_seed)
def connections_unlimited() -> Any:
    return mock.patch.object(ConnectionBudget, "take", lambda self, connection, abort: True)


@mutant("a node with too many connections refuses other nodes, too", own_run=FloodedRun.of_seed)
def nodes_refused_like_clients() -> Any:
    return mock.patch.object(connection_budget, "NODE_CLIENT_ID", re.compile("nobody"))
