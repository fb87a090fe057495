"""The benchmark of the controller still works with the parts of a real broker that it uses."""

from __future__ import annotations

import asyncio

import pytest
from benchmarks.controller import Controllers, measure
from benchmarks.measures import Measure


@pytest.mark.long
def test_a_controller_serves_simulated_brokers_through_all_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("SESSION_S", "IDLE_S"):
        monkeypatch.setattr(f"benchmarks.controller.{name}", 0.01)
    measures: list[Measure] = []
    with Controllers(1, metrics=True) as cluster:
        asyncio.run(measure(cluster, measures, brokers=8, partitions=100))
    assert measures[-1].what.startswith("idle")
