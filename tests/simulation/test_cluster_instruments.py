"""Tests the simulation itself: it must detect planted bugs and reduce failing runs."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import sys
from collections import Counter
from typing import Any
from unittest import mock

import pytest

from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import NoOpRecord
from raftlog.node.core.metadata.replay import Replay
from raftlog.ops.chaos.checking.histories import Verdict
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.schedule import Fault
from raftlog.testing.simulation.shrink import checkers_of, shrink
from tests.simulation.cluster import hangs, mutants, turns
from tests.simulation.cluster.archive.scenes import Scene, on_stage
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.likely_seeds import is_caught
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.plans import Plan, plan
from tests.simulation.cluster.planting import Mutant, around
from tests.simulation.cluster.simulate import (
    TRACE_LINES_MAX,
    Outcome,
    ending_at_first_problem,
    explain,
    run_plan,
    simulate,
)

MUTANTS_MIN = 20
SHORTER_S = 8.0
SHORTEST_S = 4.0
SEEDS_MAX = 6
SHRINKING_TRIES_MAX = 25
# Bugs that a few short runs detect. `scripts/simulate --mutants` tests all of them.
SOON_CAUGHT = (
    "high-watermark-by-majority",
    "standby-kept-over-a-truncation",
    "history-without-isrs",
)
LATER_CAUGHT = (
    "acknowledge-before-high-watermark",
    "in-sync-fetch-counts-sent-records",
    "elect-from-outside-the-isr",
    "leader-epoch-not-raised",
    "alter-partition-admits-anybody",
    "producer-ids-given-twice",
    "vote-lost",
    "groups-not-loaded",
    "stale-standby-elected",
    "standby-beyond-the-high-watermark",
    "aborted-index-lost-at-a-roll",
    "open-transaction-inherited",
    "fetch-sessions-keep-permission",
    "metadata-lists-all-topics",
    "consumers-get-no-records",
    "decisions-outlive-acls",
    "restarted-broker-stays-eligible",
    "event-loop-waits-for-the-scanner",
    "mirror-open-to-producers",
    "mirrored-batches-renumbered",
    "backoffs-do-not-grow",
    "journal-is-not-replayed",
)

pytestmark = pytest.mark.usefixtures("quiet")


def test_there_are_enough_planted_bugs() -> None:
    assert len(MUTANTS) >= MUTANTS_MIN


@pytest.mark.parametrize("name", sorted(MUTANTS))
def test_a_planted_bug_takes_the_arguments_of_the_right_code(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would be caught only because each call of it fails."""
    replace = mock.patch.object

    def checked(owner: Any, attribute: str, wrong: Any, **options: Any) -> Any:
        if callable(wrong):
            taken = inspect.signature(getattr(owner, attribute)).parameters.values()
            by_place = [one.name for one in taken if one.kind is one.POSITIONAL_OR_KEYWORD]
            inspect.signature(wrong).bind(
                *by_place, **{one.name: one for one in taken if one.kind is one.KEYWORD_ONLY}
            )
        return replace(owner, attribute, wrong, **options)

    monkeypatch.setattr(mock.patch, "object", checked)
    with MUTANTS[name].planted():
        pass


@pytest.mark.parametrize(
    "name", [*SOON_CAUGHT, *(pytest.param(name, marks=pytest.mark.long) for name in LATER_CAUGHT)]
)
@pytest.mark.soak_except(
    name=[
        "standby-beyond-the-high-watermark",
        "aborted-index-lost-at-a-roll",
        "open-transaction-inherited",
        "fetch-sessions-keep-permission",
        "metadata-lists-all-topics",
        "consumers-get-no-records",
        "decisions-outlive-acls",
        "restarted-broker-stays-eligible",
        "event-loop-waits-for-the-scanner",
        "mirror-open-to-producers",
        "mirrored-batches-renumbered",
        "backoffs-do-not-grow",
        "journal-is-not-replayed",
    ]
)
def test_a_planted_bug_is_caught(name: str) -> None:
    assert is_caught(name, seeds_max=SEEDS_MAX, faults_until_s=SHORTER_S), (
        f"not detected: {MUTANTS[name].breaks}"
    )


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.long)
        for name, planted in sorted(MUTANTS.items())
        if planted.scene
    ],
)
@pytest.mark.soak_except(
    name=[
        "case-of-topics-ignored",
        "dropped-directory-forgotten",
        "elected-without-consent",
        "elections-forgotten",
        "empty-successor-elected",
    ]
)
def test_a_planted_loss_is_caught_with_an_operator(name: str) -> None:
    assert hunt(MUTANTS[name], first=2, seeds_max=SEEDS_MAX) is not None, (
        f"not detected: {MUTANTS[name].breaks}"
    )


@pytest.mark.long
def test_a_logged_error_is_a_problem() -> None:
    """A handler that sometimes fails does not harm clients that retry, but the logged error must be
    reported.

    It does not count as a caught bug.
    """
    calls = 0

    def now_and_then(right: Any, *args: Any, **kwargs: Any) -> Any:
        nonlocal calls
        calls += 1
        if calls % 3 == 0:
            raise ValueError("planted")
        return right(*args, **kwargs)

    with around(ReplicaManager, "delete_records", now_and_then):
        outcome = simulate(5, faults_until_s=SHORTEST_S)
        assert checkers_of(outcome) == {"error logged"}
        assert "ValueError: planted" in outcome.problems[0]
    planted = Mutant(
        "planted",
        "nothing that clients can see",
        lambda: around(ReplicaManager, "delete_records", now_and_then),
    )
    with mock.patch.object(mutants, "_run", return_value=outcome):
        assert hunt(planted, seeds_max=1) is None


def test_a_turn_of_the_event_loop_that_handles_many_records_is_a_problem() -> None:
    async def main() -> None:
        problems: list[str] = []
        replay = Replay(MetadataImage())
        with turns.watching(problems.append):
            for number in range(3 * turns.HANDLED_MAX):
                if number % turns.HANDLED_MAX == 0:
                    await asyncio.sleep(0)
                replay.add(NoOpRecord())
            assert not problems
            replay.add(NoOpRecord())
        assert len(problems) == 1
        assert problems[0].startswith(turns.CHECKER)

    virtual_time.run(main())


@pytest.mark.skipif(sys.platform == "win32", reason="needs a timer of CPU time")
def test_an_endless_loop_is_a_problem() -> None:
    async def spin() -> None:
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0)

    problems: list[str] = []
    with hangs.watching(lambda: 7.0, problems.append, after_s=0.02):
        virtual_time.run(spin())
    assert len(problems) == 1
    assert problems[0].startswith("node hangs: at 7.000 s")


@pytest.mark.long
def test_a_failing_run_is_reduced_to_the_faults_it_needs() -> None:
    """One fault is enough to show this planted bug, and the report is short enough to read."""
    harmless = [Fault(at_s, "isolate", 0.01, (1,), 0.5) for at_s in (2.0, 2.5)]
    faults = (Fault(1.5, "isolate", 5.0, (1,), 0.5), *harmless)
    drawn = Plan(seed=1, until_s=7.0, faults=faults, nodes=3, voters=3, drifts=(0.0,) * 3)
    with MUTANTS["acknowledge-before-high-watermark"].planted(), ending_at_first_problem():
        failing = run_plan(drawn)
        shrunk = shrink(failing, run_plan, tries_max=SHRINKING_TRIES_MAX)
    assert shrunk.outcome.plan.faults == faults[:1]
    assert checkers_of(shrunk.outcome) & checkers_of(failing)
    said = explain(shrunk).splitlines()
    assert said[0].startswith(
        f"seed {failing.plan.seed} shrunk in {shrunk.tries} tries to "
        f"{len(shrunk.outcome.plan.faults)} faults"
    )
    assert any(line.startswith("  problem: ") for line in said)
    assert any(" send ok [partition=" in line for line in said)
    assert len(said) < TRACE_LINES_MAX + 20


def test_shrinking_keeps_the_faults_that_matter() -> None:
    whole = plan(11)
    assert len(whole.faults) > 8
    needed = {whole.faults[2], whole.faults[6]}

    def rerun(candidate: Plan) -> Outcome:
        problems = ("lost_write: 1",) if needed <= set(candidate.faults) else ()
        return Outcome(candidate, problems, Verdict((), 0, 0, 0), (), candidate.until_s, Counter())

    shrunk = shrink(rerun(whole), rerun)
    assert set(shrunk.outcome.plan.faults) == needed
    assert shrunk.outcome.plan.until_s < whole.until_s
    assert "2 faults" in explain(shrunk)


def test_shrinking_finds_a_single_sufficient_fault() -> None:
    """The run fails with one fault alone or with three together, but not with two.

    Removing faults one by one would stop at three.
    """
    drawn = plan(11)
    # Of a long plan, no fault is tried alone.
    whole = dataclasses.replace(drawn, faults=drawn.faults[:10])
    enough = whole.faults[4]
    together = {whole.faults[1], enough, whole.faults[6]}

    def rerun(candidate: Plan) -> Outcome:
        problems = (
            ("lost_write: 1",)
            if candidate.faults == (enough,) or together <= set(candidate.faults)
            else ()
        )
        return Outcome(candidate, problems, Verdict((), 0, 0, 0), (), candidate.until_s, Counter())

    assert shrink(rerun(whole), rerun).outcome.plan.faults == (enough,)


@on_stage()
async def test_a_checker_that_raises_is_a_problem_of_the_run(scene: Scene) -> None:
    watch = Watch(scene.cluster)
    with mock.patch.object(watch, "_look", side_effect=KeyError("events-0")):
        await watch.run()
    (problem,) = watch.problems
    assert problem.startswith("broken checker")
    assert "KeyError: 'events-0'" in problem
