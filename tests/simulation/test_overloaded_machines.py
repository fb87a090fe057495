"""Hung, slow and full disks, starved machines and floods of connections, in the simulation."""

from __future__ import annotations

import pytest

from tests.simulation.cluster.full_disk_runs import AllDisksFullRun, FullDiskRun
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.overload_runs import (
    CrowdedRun,
    CutOffLeaderRun,
    FloodedRun,
    HungDiskRun,
    OverloadRun,
    SlowDiskRun,
    StarvedRun,
    StuckQuorumRun,
    UnjudgedHangRun,
)
from tests.simulation.cluster.simulate import ending_at_first_problem

pytestmark = pytest.mark.usefixtures("quiet")

# Each planted bug, and the check that must catch it.
CAUGHT_BY = {
    "hung-disk-ignored": "hung disk stays in sync",
    "faulty-follower-rejoins": "hung disk is back in sync",
    "hang-not-told": "hung disk stays in sync",
    "hung-disk-fetches": "hung disk is back in sync",
    "hung-for-ever": "no recovery",
    "full-disk-ignored": "disk overrun",
    "full-disk-follows": "disk overrun",
    "full-for-ever": "no recovery",
    "disk-not-probed": "slow disk taken for hung",
    "silence-not-learned": "fenced again",
    "late-reconnect-not-learned": "fenced again",
    "patient-with-all": "slow failover",
    "connections-unlimited": "too many connections",
    "nodes-refused-like-clients": "node locked out",
    "stuck-clients-stay": "client starved",
    "responses-leak": "memory leaked",
}


@pytest.mark.parametrize(
    "seed", [1, pytest.param(2, marks=pytest.mark.long)], ids=["default", "durable"]
)
@pytest.mark.parametrize("run", [HungDiskRun, UnjudgedHangRun, SlowDiskRun])
@pytest.mark.soak_except("HungDiskRun-default", "UnjudgedHangRun-durable", "SlowDiskRun-durable")
def test_the_cluster_copes_with_a_bad_disk(run: type[OverloadRun], seed: int) -> None:
    assert not run.of_seed(seed).problems


@pytest.mark.parametrize(
    "seed", [1, pytest.param(2, marks=pytest.mark.soak)], ids=["default", "durable"]
)
@pytest.mark.parametrize("run", [StarvedRun, CutOffLeaderRun, FloodedRun, CrowdedRun])
def test_the_cluster_copes(run: type[OverloadRun], seed: int) -> None:
    assert not run.of_seed(seed).problems


@pytest.mark.parametrize(("run", "seed"), [(FullDiskRun, 1), (AllDisksFullRun, 2)])
def test_no_disk_gets_full(run: type[OverloadRun], seed: int) -> None:
    assert not run.of_seed(seed).problems


def test_a_hung_voter_is_excused_only_without_a_majority() -> None:
    assert not StuckQuorumRun.of_seed(1).problems


@pytest.mark.long
@pytest.mark.parametrize("name", CAUGHT_BY)
@pytest.mark.soak_except(
    name=[
        "hung-disk-ignored",
        "faulty-follower-rejoins",
        "hang-not-told",
        "hung-for-ever",
        "full-disk-ignored",
        "full-disk-follows",
        "full-for-ever",
    ]
)
def test_a_planted_bug_is_caught(name: str) -> None:
    with ending_at_first_problem(CAUGHT_BY[name]):
        caught = hunt(MUTANTS[name], seeds_max=1)
    assert caught is not None
    assert CAUGHT_BY[name] in caught.checkers
