"""One hung, slow, full or stale machine, with default timeouts, in the simulation."""

from __future__ import annotations

import pytest

from tests.seeds import sized
from tests.simulation.cluster.link_runs import HOLD_S
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.sick_scenes import SCENES
from tests.simulation.cluster.simulate import ending_at_first_problem

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.long]

# Each planted bug, and the check that must catch it.
CAUGHT_BY = {
    "voter-blocks-loop": "loop blocked",
    "replaced-broker-not-told": "pause after the failover",
    "stale-metadata-ignored": "fault not found",
    "slow-follower-rejoins": "needless failover",
    "slow-follower-never-needed": "slow failover",
    "writes-not-timed": "slow node sets the pace",
    "slow-node-returns-at-once": "needless failover",
    "pace-not-compared": "needless failover",
    "overload-ignored": "needless failover",
    "full-disk-not-judged": "fault not found",
    "disks-not-compared": "needless failover",
    "stall-taken-for-hang": "needless failover",
    "bad-disk-holds-good-one": "pause after the failover",
    "outage-counts-for-fencing": "needless failover",
    "outage-counts-for-links": "needless failover",
}


@pytest.mark.seeded
@pytest.mark.parametrize("seed", [1, 2], ids=["follower", "controller"])
@pytest.mark.parametrize("scene", SCENES)
@pytest.mark.soak_except(
    "HungDisk-controller",
    "HungDiskAndNewTopic-follower",
    "HungDiskUnderOlderController-follower",
    "SlowDisk-follower",
    "StarvedNode-follower",
    "SlowLink-controller",
    "OverloadedMachine-follower",
    "FullDisk-controller",
    "SmallMtu-follower",
    "MissedTopic-follower",
    "SwitchOutage-follower",
    "ShortOutageAfterRestarts-follower",
    "AllAlike-controller",
    "ShortStalls-follower",
)
def test_scene(scene, seed):
    assert not scene.of_seed(seed, hold_s=sized(ci=18.0, soak=HOLD_S)).problems


@pytest.mark.parametrize("name", CAUGHT_BY)
@pytest.mark.soak_except(
    name=[
        "voter-blocks-loop",
        "replaced-broker-not-told",
        "disks-not-compared",
        "overload-ignored",
        "outage-counts-for-fencing",
    ]
)
def test_a_planted_bug_is_caught(name):
    with ending_at_first_problem(CAUGHT_BY[name]):
        caught = hunt(MUTANTS[name], seeds_max=3)
    assert caught is not None
    assert CAUGHT_BY[name] in caught.checkers
