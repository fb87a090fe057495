"""A trial of `scripts/bench machines` fails unless its fault has happened."""

from __future__ import annotations

from unittest.mock import MagicMock, Mock

import pytest
from benchmarks.fault_trial import Scene
from benchmarks.machines_faults import CONTROLS, ONE_MACHINE
from clusters.imitated_device import Counters
from clusters.separate_machines import NODE_IDS, Traffic

from raftlog.clients.connection.errors import ClientError


@pytest.mark.parametrize(
    "name",
    [
        "power",
        "hung",
        "hung-durable",
        "slow",
        "slow-link",
        "mtu",
        "loss",
        "delay",
        "all-slow",
        "stalls",
    ],
)
def test_a_switch_or_a_device_that_does_nothing_fails_the_trial(name: str) -> None:
    switch = Mock(count=lambda _: Traffic())
    device = Mock(counters=lambda: Counters(written_bytes=0, flushes=0, flush_ms=0))
    devices = dict.fromkeys(NODE_IDS, device)
    scene = Scene(Mock(nodes=dict.fromkeys(NODE_IDS)), switch, devices, controller=1, affected=2)
    scene.cluster.client = MagicMock()  # It says that each topic exists.
    fault = (ONE_MACHINE | CONTROLS)[name]
    with pytest.raises(ClientError, match="the fault did not happen"), fault.inflict(scene):
        pass
