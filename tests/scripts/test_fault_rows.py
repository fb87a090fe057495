"""The rows of `scripts/bench faults`, their cells, and the evidence of their disks."""

from __future__ import annotations

import math
from unittest.mock import Mock

import pytest
from benchmarks.faults import nodes, tables
from benchmarks.faults.trial import AIOKAFKA_CLIENTS, CLIENTS, Figures
from clusters.imitated_device import Counters
from manual import fault_summary

from raftlog.ops.chaos.scenario_files import load


def test_each_row_is_a_scenario_with_default_settings_that_ends_with_its_repair() -> None:
    assert {path.stem for path in (tables.HERE / "rows").iterdir()} == set(tables.ROWS)
    for row in tables.ROWS:
        scenario = load(str(tables.path_of(row)))
        assert not scenario.tuned
        assert scenario.steps[-1].is_repair


@pytest.mark.parametrize(
    ("pause_s", "slow_for_s", "link", "pace"),
    [
        (2.5, 7, "2.5 s", "slow writes for 7 s"),
        (59.9, None, "until the repair", "20 ms for each write, until the repair"),
    ],
)
def test_the_readme_takes_the_tables(
    pause_s: float, slow_for_s: int | None, link: str, pace: str
) -> None:
    quick = {client.name: 0.2 for client in (*CLIENTS, *AIOKAFKA_CLIENTS)}
    figures = Figures(60, quick | {"java-producer": pause_s}, quick, slow_for_s, 0.02, (0, 0), [])
    results = {(row, system): figures for row in tables.ROWS for system in tables.SYSTEMS}
    page = tables.PAGE.read_text(encoding="utf-8")
    assert tables.with_results(page, {}) == page
    readme = fault_summary.faults(tables.with_results(page, results))
    assert f"active controller | {link} | {link} |" in readme
    assert f"its power | confluent-kafka: 0.2 s<br>Java: {link} |" in readme
    assert f"each way | {pace} | {pace} |" in readme


@pytest.mark.parametrize(
    ("delay_s", "in_flight", "flushes_per_look", "is_proven"),
    [
        (0.3, 1, 0, True),
        (math.inf, 1, 0, True),
        (math.inf, 0, 0, False),
        (math.inf, 1, 1, False),
        (0.3, 1, 1, False),
        (0, 1, 0, False),
    ],
)
def test_only_a_waiting_flush_proves_the_fault_of_a_device(
    delay_s: float,
    in_flight: int,
    flushes_per_look: int,
    is_proven: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looks = range(50)
    monkeypatch.setattr(
        nodes, "time", Mock(monotonic=Mock(side_effect=[0, *(n / 10 for n in looks)]))
    )
    counters = [Counters(0, look * flushes_per_look, 0, in_flight) for look in looks]
    evidence = nodes.DeviceEvidence(Mock(counters=Mock(side_effect=counters)))
    evidence.delay_s = delay_s
    assert (max(evidence.held_flushes for _ in looks) > 0) == is_proven
