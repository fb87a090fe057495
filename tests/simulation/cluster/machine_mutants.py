"""Planted bugs of machines with several brokers."""

from __future__ import annotations

from typing import Any
from unittest import mock

from raftlog.node.core.metadata.entities import Broker
from raftlog.node.core.replication.leader import LeaderState
from tests.simulation.cluster.planting import mutant


@mutant("the controller takes each broker for a machine of its own", needs_machines=True)
def machines_ignored() -> Any:
    return mock.patch.object(Broker, "machine", property(lambda self: self.node_id))


@mutant(
    "a replica that moves within its machine counts twice for min.insync.replicas",
    needs_machines=True,
)
def moving_replica_counted_twice() -> Any:
    return mock.patch.object(LeaderState, "_separate_copies", lambda self, brokers: len(self.isr))
