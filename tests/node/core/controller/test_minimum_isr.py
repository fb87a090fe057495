"""A minimum ISR that nobody has chosen lets one replica stop, and a chosen one stays."""

from __future__ import annotations

from random import Random

import pytest

from raftlog.base.ids import SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC
from raftlog.base.slices import at_once
from raftlog.node.core.controller.configs import decide_incremental_alter_configs
from raftlog.node.core.controller.elections import min_insync_replicas_of
from raftlog.node.core.metadata import records as r
from tests.node.core.controller.images import applied, create, directory, fields
from tests.node.core.controller.test_cluster_defaults import (
    MINIMUM,
    cluster_of,
    settings_of,
    settled,
    with_broker,
)
from tests.seeds import seeds

TRANSACTIONS_MINIMUM = "transaction.state.log.min.isr"


class World:
    """A controller's metadata, beside a model of what people have chosen."""

    def __init__(self, machines, in_files=None):
        self.in_files = in_files or {}
        self.settings = settings_of()  # The controller has no broker, so it reads no file of one.
        self.image = settled(cluster_of(machines, chosen=self.in_files), self.settings)
        self.chosen = {}  # By topic. The empty name stands for the cluster.

    def apply(self, records):
        self.image = settled(applied(self.image, records), self.settings)

    def add_machine(self):
        self.image = with_broker(self.image, len(self.image.brokers) + 1, chosen=self.in_files)
        self.apply([])

    def create(self, name, factor):
        configs = ()
        if name.startswith("__"):
            configs = (fields(name=MINIMUM, value=str(min(self.setting_of(name), factor))),)
        self.apply(create(self.image, name, factor=factor, configs=configs).records)

    def setting_of(self, name):
        is_given = name == TRANSACTION_STATE_TOPIC and TRANSACTIONS_MINIMUM in self.in_files
        return int(self.in_files[TRANSACTIONS_MINIMUM]) if is_given else 2

    def resize(self, name, factor, **moving):
        replicas = tuple(range(1, factor + 1))
        record = r.PartitionChangeRecord(
            partition_id=0,
            topic_id=self.image.topics[name].topic_id,
            replicas=replicas,
            directories=tuple(map(directory, replicas)),
            **{"adding_replicas": (), "removing_replicas": (), **moving},
        )
        self.apply([record])

    def choose(self, name, minimum):
        kind = r.RESOURCE_TOPIC if name else r.RESOURCE_BROKER
        config = fields(name=MINIMUM, value=str(minimum), config_operation=0)
        resource = fields(resource_type=kind, resource_name=name, configs=[config])
        request = fields(resources=[resource], validate_only=False)
        decide = decide_incremental_alter_configs(self.image, request, settings=self.settings)
        self.apply(at_once(decide).records)
        self.chosen[name] = minimum

    def replicas(self, name):
        return len(self.image.topics[name].partitions[0].replicas)

    def needed(self, name):
        """Return the number of replicas that a write needs."""
        return min(min_insync_replicas_of(self.image, self.settings, name), self.replicas(name))

    def expected(self, name):
        count = self.replicas(name)
        if name in self.chosen:
            return min(self.chosen[name], count)
        if name == TRANSACTION_STATE_TOPIC and TRANSACTIONS_MINIMUM in self.in_files:
            return min(self.setting_of(name), count)
        if not name.startswith("__"):
            if "" in self.chosen:
                return min(self.chosen[""], count)
            if MINIMUM in self.in_files and len(self.image.brokers) >= 3:
                return min(int(self.in_files[MINIMUM]), count)
        return 2 if count > 2 else 1


@pytest.mark.parametrize("seed", seeds(1, 2001, short=60, long=60))
def test_any_history_gives_the_minimum_of_the_model(seed):
    rng = Random(seed)
    in_files = rng.choice([{}, {}, {MINIMUM: "2"}, {MINIMUM: "1"}, {TRANSACTIONS_MINIMUM: "2"}])
    world = World(rng.randint(1, 3), in_files)
    for _ in range(25):
        name = rng.choice(["a", "b", TRANSACTION_STATE_TOPIC, SHARE_STATE_TOPIC])
        factor = rng.randint(1, len(world.image.brokers))
        chance = rng.random()
        if chance < 0.15 and len(world.image.brokers) < 4:
            world.add_machine()
        elif name not in world.image.topics:
            world.create(name, factor)
        elif chance < 0.2:
            world.choose("", rng.randint(1, 3))
        elif chance < 0.28:
            world.choose(name, rng.randint(1, 3))
        else:
            world.resize(name, factor)
        for topic in world.image.topics:
            assert world.needed(topic) == world.expected(topic), topic


def test_the_minimum_rises_only_after_the_new_replica_has_caught_up():
    world = World(3)
    world.create("a", 2)
    world.resize("a", 3, adding_replicas=(3,))
    assert world.needed("a") == 1
    world.resize("a", 3)
    assert world.needed("a") == 2
    assert not world.image.topic_configs("a")


def test_a_value_that_an_earlier_release_has_changed_counts_as_chosen():
    world = World(3)
    world.create("a", 2)
    record = r.ConfigRecord(
        resource_type=r.RESOURCE_TOPIC, resource_name="a", name=MINIMUM, value="2"
    )
    world.apply([record])
    assert world.needed("a") == 2
