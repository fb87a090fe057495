"""Short simulations of a cluster whose files are damaged. `scripts/simulate --damage` runs long ones."""

from __future__ import annotations

import pytest

from tests.seeds import seeds
from tests.simulation.cluster.damage.scenes import SCENES, Scene
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.simulate import simulate
from tests.simulation.cluster.tiering import run as tiering

pytestmark = pytest.mark.usefixtures("quiet")

FAULTS_UNTIL_S = 12.0
PLANTED = [name for name, planted in MUTANTS.items() if planted.own_run in [scene.of_seed for scene in SCENES]]
SLOWLY_CAUGHT = ("follower-takes-unverified-gaps",)  # Its run takes minutes.


@pytest.mark.parametrize("seed", seeds(1, 21, short=1, long=8))
def test_damage_is_healed_among_other_faults(seed: int) -> None:
    outcome = simulate(seed, faults_until_s=FAULTS_UNTIL_S, damage=True)
    assert not outcome.problems, f"scripts/simulate --damage --no-operator --seed {seed} --seeds 1 --faults-until {FAULTS_UNTIL_S:g}"


@pytest.mark.parametrize("seed", seeds(1, 21, short=0, long=4))
def test_damage_of_tiered_topics_is_healed(seed: int) -> None:
    outcome = tiering.simulate(seed, faults_until_s=FAULTS_UNTIL_S, damage=True)
    assert not outcome.problems, f"scripts/simulate --damage --tiered --no-operator --seed {seed} --seeds 1 --faults-until {FAULTS_UNTIL_S:g}"


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.parametrize("scene", SCENES, ids=lambda scene: scene.__name__)
def test_a_scripted_run_ends_with_intact_replicas(scene: type[Scene], seed: int) -> None:
    assert not scene.of_seed(seed).problems


@pytest.mark.long
@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.soak] if name in SLOWLY_CAUGHT else []) for name in PLANTED])
def test_a_planted_bug_of_the_repair_is_caught(name: str) -> None:
    assert hunt(MUTANTS[name], seeds_max=2), f"not detected: {MUTANTS[name].breaks}"
