"""Planted bugs in what nodes do about hung disks, starved machines and too many connections."""

from __future__ import annotations

from typing import Any
from unittest import mock

from raftlog.node.broker.replication.disks.fence_requests import FenceRequests
from raftlog.node.controller import fencing
from raftlog.node.core.controller import judge
from raftlog.node.core.controller.judge import Judge
from raftlog.node.core.controller.patience import Patience
from raftlog.node.core.replication.disks import DiskProgress
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.network import connection_budget
from raftlog.node.network.connection import ServerConnection
from raftlog.node.network.connection_budget import ConnectionBudget
from raftlog.node.network.memory_budget import Account
from tests.simulation.cluster.overload_runs import (
    CrowdedRun,
    FloodedRun,
    HungDiskRun,
    SlowDiskRun,
    StarvedRun,
    UnjudgedHangRun,
)
from tests.simulation.cluster.planting import around, mutant


@mutant("a broker whose disk hangs keeps leading", own_run=HungDiskRun.of_seed)
def hung_disk_ignored() -> Any:
    return mock.patch.object(Judge, "_disk_fault", lambda *_: None)


@mutant("a leader takes a faulty follower back into the ISR", own_run=HungDiskRun.of_seed)
def faulty_follower_rejoins() -> Any:
    return mock.patch.object(LeaderState, "_is_kept_out", lambda *_: False)


@mutant("a disk that has hung counts as faulty for ever", own_run=HungDiskRun.of_seed)
def hung_for_ever() -> Any:
    return mock.patch.object(judge, "_has_recovered", lambda *_: False)


@mutant("a controller of Kafka is not told of a hang", own_run=UnjudgedHangRun.of_seed)
def hang_not_told() -> Any:
    return mock.patch.object(FenceRequests, "is_wanted", lambda *_, **__: False)


@mutant("a broker that has asked for fencing continues to fetch", own_run=UnjudgedHangRun.of_seed)
def hung_disk_fetches() -> Any:
    def wrong(right: Any, self: FenceRequests, *, is_judged: bool) -> bool:
        is_wanted: bool = right(self, is_judged=is_judged)
        self._hosted.may_fetch.set()
        return is_wanted

    return around(FenceRequests, "is_wanted", wrong)


@mutant("one long sync counts as a hang", own_run=SlowDiskRun.of_seed)
def disk_not_probed() -> Any:
    return mock.patch.object(DiskProgress, "needs_probe", lambda *_, **__: False)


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
    return mock.patch.object(connection_budget, "is_node", lambda client_id: False)


@mutant("a client that sends half a request keeps its memory", own_run=CrowdedRun.of_seed)
def stuck_clients_stay() -> Any:
    return mock.patch.object(ServerConnection, "close_stuck", lambda self: None)


@mutant("a response keeps its memory after it is sent", own_run=CrowdedRun.of_seed)
def responses_leak() -> Any:
    return mock.patch.object(Account, "response_sent", lambda self, size_bytes: None)
