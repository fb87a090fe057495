"""Short simulations of a cluster with tiered topics and a store that fails. `scripts/simulate --tiered` runs long ones."""

from __future__ import annotations

import pytest

from tests.seeds import seeds
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.operating import run as operating
from tests.simulation.cluster.tiering.run import simulate

pytestmark = pytest.mark.usefixtures("quiet")

FAULTS_UNTIL_S = 12.0
SEEDS_MAX = 12
RARELY_MET = ("missing-object-taken-for-deleted", "unfinished-uploads-stay")  # They take about ten runs. The traps catch them at once.


@pytest.mark.parametrize("seed", seeds(1, 31, short=1, long=8))
def test_both_tiers_survive_random_faults(seed: int) -> None:
    outcome = simulate(seed, faults_until_s=FAULTS_UNTIL_S)
    assert not outcome.problems, f"scripts/simulate --tiered --no-operator --seed {seed} --seeds 1 --faults-until {FAULTS_UNTIL_S:g}"
    assert outcome.kinds["segments that left a disk"], f"seed {seed}: nothing was only in the archive"


@pytest.mark.parametrize("seed", seeds(1, 31, short=0, long=5))
def test_both_tiers_survive_an_operator(seed: int) -> None:
    outcome = operating.simulate(seed, faults_until_s=FAULTS_UNTIL_S, is_tiered=True)
    assert not outcome.problems, f"scripts/simulate --tiered --operator --seed {seed} --seeds 1 --faults-until {FAULTS_UNTIL_S:g}"


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name, planted in MUTANTS.items() if planted.needs_tiering and name not in RARELY_MET])
def test_a_planted_bug_of_tiered_storage_is_caught(name: str) -> None:
    assert hunt(MUTANTS[name], seeds_max=SEEDS_MAX, faults_until_s=FAULTS_UNTIL_S), f"not detected: {MUTANTS[name].breaks}"
