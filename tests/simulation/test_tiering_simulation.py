"""Short simulations of a cluster with tiered topics and a store that fails.

`scripts/simulate --tiered` runs long ones.
"""

from __future__ import annotations

from unittest import mock

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.node.core.replication.follower import FollowerState
from tests.simulation.cluster.archive.run import simulate
from tests.simulation.cluster.archive.scenes import TOPIC, Scene, on_stage
from tests.simulation.cluster.archive.watch import TierWatch
from tests.simulation.cluster.damage.harms import CUT, Harm
from tests.simulation.cluster.likely_seeds import is_caught
from tests.simulation.cluster.mutants import MUTANTS
from tests.simulation.cluster.operating import run as operating

pytestmark = pytest.mark.usefixtures("quiet")

FAULTS_UNTIL_S = 12.0
SEEDS_MAX = 12
# They take about ten runs. The traps catch them at once.
RARELY_MET = ("missing-object-taken-for-deleted", "unfinished-uploads-stay")


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_both_tiers_survive_random_faults(seed: int) -> None:
    outcome = simulate(seed, faults_until_s=FAULTS_UNTIL_S)
    assert not outcome.problems, (
        f"scripts/simulate --tiered --no-operator --seed {seed} --seeds 1 --faults-until "
        f"{FAULTS_UNTIL_S:g}"
    )
    assert outcome.kinds["segments that left a disk"], (
        f"seed {seed}: nothing was only in the archive"
    )


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_both_tiers_survive_an_operator(seed: int) -> None:
    outcome = operating.simulate(seed, faults_until_s=FAULTS_UNTIL_S, is_tiered=True)
    assert not outcome.problems, (
        f"scripts/simulate --tiered --operator --seed {seed} --seeds 1 --faults-until "
        f"{FAULTS_UNTIL_S:g}"
    )


@on_stage(3)
async def test_the_checker_sees_commits_that_only_a_damaged_leader_knows(scene: Scene) -> None:
    await scene.create(2, 3)
    tiers = TierWatch(scene.cluster, {TOPIC: -1})
    with mock.patch.object(FollowerState, "learn_high_watermark", return_value=False):
        await scene.write(2)
        Harm(CUT, range(1)).do(scene.cluster.disks[2], scene.log(2).segments.active.path())
        tiers.look()
    assert tiers.end_of(TopicPartition(TOPIC, 0)) == 2


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        name
        for name, planted in sorted(MUTANTS.items())
        if planted.needs_archive and name not in RARELY_MET
    ],
)
@pytest.mark.soak_except(
    name=[
        "aborted-only-from-one-segment",
        "acknowledged-write-trusted",
        "copy-continued-with-a-gap",
        "deleted-before-the-copy-is-finished",
    ]
)
def test_a_planted_bug_of_tiered_storage_is_caught(name: str) -> None:
    assert is_caught(name, seeds_max=SEEDS_MAX, faults_until_s=FAULTS_UNTIL_S), (
        f"not detected: {MUTANTS[name].breaks}"
    )
