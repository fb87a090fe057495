"""Machines with several brokers, under the virtual clock."""

from __future__ import annotations

import asyncio
import random

import pytest

from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.base.protocol.apis import ApiKey
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.shrink import checkers_of
from raftlog.testing.simulation.simulated_network import LinkQuality
from tests.seeds import seeds
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.machine_runs import run_machines
from tests.simulation.cluster.mutants import MUTANTS
from tests.simulation.cluster.simulate import ending_at_first_problem

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]


@pytest.mark.parametrize("seed", seeds(1, 21, short=1, long=1))
def test_a_machine_fails_with_all_its_brokers_and_nothing_is_lost(seed: int) -> None:
    outcome = run_machines(seed)
    assert not outcome.problems
    assert outcome.verdict.sends_acknowledged > 20


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "checker"),
    [
        ("machines-ignored", "replicas share a machine"),
        ("moving-replica-counted-twice", "committed by too few"),
    ],
)
def test_a_planted_bug_is_caught(name: str, checker: str) -> None:
    with MUTANTS[name].planted(), ending_at_first_problem(checker):
        assert any(checker in checkers_of(run_machines(seed)) for seed in range(1, 4))


def test_an_internal_topic_gets_one_replica_on_each_machine_as_they_come() -> None:
    async def main() -> None:
        cluster = FragileCluster(nodes=6, voters=1, seed=1, machines=3)

        def machines() -> list[list[int]]:
            partitions = cluster.newest.topics[GROUP_METADATA_TOPIC].partitions.values()
            return [sorted(map(cluster.machine_of, partition.replicas)) for partition in partitions]

        for node_id in (1, 4, 2, 5):
            cluster.start(node_id)
        await cluster.wait_until_ready()
        admin = Admin(
            "admin",
            cluster.network.view("admin"),
            cluster.bootstrap_ports,
            Recorder(cluster.loop),
            random.Random(1),
            None,
            None,
        )
        await admin.ask(
            cluster.bootstrap_ports()[0],
            ApiKey.FIND_COORDINATOR,
            {"key": "g", "key_type": 0, "coordinator_keys": ["g"]},
        )
        await asyncio.sleep(15)
        assert machines() == [[1, 2]] * 2
        for node_id in (3, 6):
            cluster.start(node_id)
        await asyncio.sleep(15)
        assert machines() == [[1, 2, 3]] * 2
        assert not cluster.failures

    virtual_time.run(main())


async def three_machines(seed: int) -> tuple[FragileCluster, int]:
    """Return a cluster in which each broker leads a partition, and its active controller.

    The broker with the id plus 3 is on its machine.
    """
    cluster = FragileCluster(nodes=6, voters=3, seed=seed, machines=3)
    for node_id in cluster.node_ids:
        cluster.start(node_id)
    await cluster.wait_until_ready()
    admin = Admin(
        "admin",
        cluster.network.view("admin"),
        cluster.bootstrap_ports,
        Recorder(cluster.loop),
        random.Random(1),
        None,
        None,
    )
    await admin.create_topic("t", partitions=6, replicas=3, configs={})
    await asyncio.sleep(1 + random.Random(seed).random())
    active = cluster.active_controller()
    assert active is not None
    return cluster, active


@pytest.mark.parametrize("seed", seeds(1, 21, short=1, long=1))
def test_the_machine_of_the_active_controller_is_replaced_within_a_second(seed: int) -> None:
    async def main() -> None:
        cluster, active = await three_machines(seed)
        epoch = cluster.newest.epoch
        # The nodes are dead at once, but this takes a second.
        killing = asyncio.gather(cluster.kill(active), cluster.kill(active + 3))
        await asyncio.sleep(0.8)
        if cluster.newest.epoch > epoch + 1:  # The votes were split, and the election was repeated.
            await asyncio.sleep(1)
        assert {node_id for node_id, broker in cluster.newest.brokers.items() if broker.fenced} == {
            active,
            active + 3,
        }
        assert {
            partition.leader for partition in cluster.newest.topics["t"].partitions.values()
        } <= set(cluster.running)
        await killing

    virtual_time.run(main())


def test_a_broker_has_its_whole_session_if_no_other_machine_has_a_further_broker() -> None:
    async def main() -> None:
        cluster = FragileCluster(nodes=6, voters=3, seed=1, machines=3)
        for node_id in (1, 2, 3):
            cluster.start(node_id)
        await cluster.wait_until_ready()
        active = cluster.active_controller()
        assert active is not None
        cluster.start(active + 3)
        await cluster.wait_until_ready()
        await asyncio.sleep(1)
        cluster.loop.call_later(1, cluster.pause(active + 3))
        fenced, _ = await asyncio.gather(fenced_soon(cluster), cluster.kill(active))
        assert fenced == {active}

    virtual_time.run(main())


async def fenced_soon(cluster: FragileCluster) -> set[int]:
    """Return the brokers that are fenced at any time in the next six seconds."""
    fenced: set[int] = set()
    for _ in range(600):
        await asyncio.sleep(0.01)
        fenced |= {node_id for node_id, broker in cluster.newest.brokers.items() if broker.fenced}
    return fenced


@pytest.mark.parametrize("fault", ["kill", "kill with slow links", "freeze"])
# With the last seed, the broker of another machine happens to find the new controller at once.
@pytest.mark.parametrize("seed", [*seeds(1, 21, short=1, long=1), pytest.param(50103, id="lucky")])
def test_a_broker_stays_if_only_the_active_controller_on_its_machine_fails(
    seed: int, fault: str
) -> None:
    async def main() -> None:
        cluster, active = await three_machines(seed)
        if fault == "kill with slow links":
            cluster.network.quality = LinkQuality(30, 60)
        watching = asyncio.ensure_future(fenced_soon(cluster))
        resume = cluster.pause(active) if fault == "freeze" else await cluster.kill(active)
        fenced = await watching
        if resume is not None:
            resume()  # A frozen node could not be stopped at the end.
        assert fenced == {active}

    virtual_time.run(main())
