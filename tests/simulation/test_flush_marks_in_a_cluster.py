"""The whole cluster with flush marks in every log.

Its segments are too small to get any otherwise.
"""

from __future__ import annotations

import pytest

from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.side_files import flush_marks
from raftlog.testing.simulation.schedule import Fault
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.plans import Plan
from tests.simulation.cluster.simulate import run_plan

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 50))]
)
def test_nodes_recover_from_their_flush_marks(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    resume = Segment.resume
    resumed = []

    def noted(segment: Segment, mark: flush_marks.FlushMark) -> bool:
        resumed.append(resume(segment, mark))
        return resumed[-1]

    monkeypatch.setattr(flush_marks, "AT_START_BYTES_MIN", 1)
    monkeypatch.setattr(flush_marks, "GROWTH_BYTES_MIN", 1)
    monkeypatch.setattr(Segment, "resume", noted)
    faults = (
        Fault(5.6, "kill", 0.5, (1,)),
        Fault(6.5, "power loss", 0.5, (2,), 0.4),
        Fault(8.0, "power loss", 0.5, (1,), 0.7),
    )
    outcome = run_plan(
        Plan(seed=seed, nodes=3, voters=3, until_s=9.0, drifts=(0.0, 0.0, 0.0), faults=faults)
    )
    assert not outcome.problems
    assert any(resumed)


@pytest.mark.parametrize(
    "name", [name for name, planted in sorted(MUTANTS.items()) if planted.needs_flush_marks]
)
@pytest.mark.soak_except(name=["mark-of-another-epoch-trusted", "mark-trusted-without-its-index"])
def test_a_planted_bug_in_the_checks_of_a_mark_is_caught(name: str) -> None:
    assert hunt(MUTANTS[name], seeds_max=20) is not None
