"""Broken links with default timeouts. `scripts/simulate --links` tries all combinations."""

from __future__ import annotations

from unittest import mock

import pytest

from raftlog.node.broker.replication.follower import followed_partition
from tests.seeds import sized
from tests.simulation.cluster.link_runs import HOLD_S, run_breakage
from tests.simulation.cluster.link_scenes import OTHER, SCENES, LostEarlyAcks
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.simulate import ending_at_first_problem

pytestmark = pytest.mark.usefixtures("quiet")

SAMPLE = {
    "a node loses the controller": ("both:ac,ca", 1),
    "a node is cut off": ("both:ab,ba,ac,ca", 2),
    "the controller is cut off": ("both:ac,ca,bc,cb", 7),
    "a broker's port is closed": ("brokers:ba,ca", 4),
    "a broker can't connect": ("brokers:ab,ac", 7),
    "a node's ports are closed": ("both:ba,ca", 5),
    "the controller's ports are closed": ("both:ac,bc", 6),
    "all links are broken": ("both:ab,ba,ac,ca,bc,cb", 1),
}
SEEDS = {"FlappingLink": 4, "SlowCatchUp": 307}  # These give the nodes their hardest roles.
# Each planted bug, and the check that must catch it.
CAUGHT_BY = {
    "nobody-demoted": "slow failover",
    "unreachable-leader-returns": "needless failover",
    "fencing-by-hearsay-ignored": "slow failover",
    "isolated-leader-writes": "slow failover",
    "isolated-broker-keeps-clients": "slow failover",
    "lost-joiner-awaited": "slow failover",
    "unreachable-controller-stays": "slow failover",
    "no-probation": "pause at each flap",
    "quiet-links-not-probed": "needless failover",
    "probes-without-padding": "slow failover",
    "refusal-taken-for-silence": "last survivor refuses",
    "backlog-delays-others": "pause after the repair",
}


def test_the_log_says_how_many_acknowledged_records_a_truncation_drops():
    with mock.patch.object(followed_partition, "logger") as logger:
        assert not LostEarlyAcks.of_seed(1).problems
    counts = [
        count
        for (_, partition, _, count), _ in logger.warning.call_args_list
        if partition.topic == OTHER
    ]
    assert counts == [LostEarlyAcks.lost_count]


def test_a_link_between_two_brokers_costs_seconds():
    assert not run_breakage("both:ab,ba", 3).problems


@pytest.mark.long
@pytest.mark.seeded
@pytest.mark.parametrize("name", SAMPLE)
def test_clients_continue_and_the_cluster_heals(name):
    assert not run_breakage(*SAMPLE[name], hold_s=sized(ci=12.0, soak=HOLD_S)).problems


@pytest.mark.long
@pytest.mark.parametrize("scene", SCENES)
def test_scene(scene):
    assert not scene.of_seed(SEEDS.get(scene.__name__, 1)).problems


@pytest.mark.long
@pytest.mark.parametrize("name", CAUGHT_BY)
def test_a_planted_bug_is_caught(name):
    with ending_at_first_problem(CAUGHT_BY[name]):
        caught = hunt(MUTANTS[name], seeds_max=3)
    assert caught is not None
    assert CAUGHT_BY[name] in caught.checkers
