"""Random requests, failures and commit orders: the controller's state must stay consistent."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Iterator

import pytest
from controller_world import Broker, World, alter_partition, create_topics, fields, topic

from raftlog.base.ids import NO_NODE
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.first_epochs import first_epoch
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage, difference
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.quorum.states import CommittedBatch, Leadership
from raftlog.testing.simulation.virtual_time import run
from tests.seeds import seeds

NODES = (1, 2, 3, 4)
STEPS = 250


class Checker:
    """Checks the images of one controller. Does not use the code that decides the changes."""

    def __init__(self, world: World) -> None:
        self.before = world.image
        self.epochs: set[int] = set()
        world.controllers[1].subscribe(self.check)

    def check(self, image: MetadataImage, delta: MetadataDelta) -> None:
        before = self.before
        self.before = image
        assert image.offset > before.offset
        for name, item in image.topics.items():
            assert image.topic_names[item.topic_id] == name
            assert sorted(item.partitions) == list(range(len(item.partitions)))
            for partition_id, partition in item.partitions.items():
                self.check_partition(image, partition, name)
                old = before.topics.get(name)
                if (
                    old is not None
                    and old.topic_id == item.topic_id
                    and partition_id in old.partitions
                ):
                    self.check_step(old.partitions[partition_id], partition)
                    if partition != old.partitions[partition_id]:
                        assert partition_id in delta.changed_partitions[name]
                else:
                    assert partition_id in delta.changed_partitions[name]
                    is_first = partition.leader_epoch == first_epoch(image, name)
                    assert is_first or partition.partition_epoch > 0
        self.check_delta(before, image, delta)
        self.check_loads(image)
        for node_id, broker in image.brokers.items():
            old_broker = before.brokers.get(node_id)
            if old_broker is not None and old_broker.incarnation_id != broker.incarnation_id:
                assert broker.epoch > old_broker.epoch

    @staticmethod
    def check_partition(image, partition, name) -> None:
        assert partition.isr or partition.leader == NO_NODE, name
        assert set(partition.isr) | set(partition.elr) <= set(partition.replicas)
        assert not set(partition.isr) & set(partition.elr)
        minimum = int(image.configs[r.RESOURCE_BROKER, ""]["min.insync.replicas"])
        assert not partition.elr or len(partition.isr) < minimum, (
            "a leader with enough followers may have committed records without them"
        )
        assert len(set(partition.isr)) == len(partition.isr)
        assert len(set(partition.replicas)) == len(partition.replicas)
        assert partition.leader == NO_NODE or partition.leader in partition.isr
        assert len(partition.directories) == len(partition.replicas)
        assert set(partition.adding) <= set(partition.replicas)
        assert set(partition.removing) <= set(partition.replicas)
        assert partition.original_replicas
        assert partition.target_replicas
        if partition.leader != NO_NODE:
            broker = image.brokers.get(partition.leader)
            assert broker is not None
            assert not broker.fenced
        for node_id in partition.isr:
            broker = image.brokers.get(node_id)
            assert broker is not None
            assert not broker.fenced

    @staticmethod
    def check_step(old, new) -> None:
        assert new.leader_epoch >= old.leader_epoch
        assert new.partition_epoch >= old.partition_epoch
        if new.leader != old.leader:
            assert new.leader_epoch > old.leader_epoch
        if new != old:
            assert new.partition_epoch > old.partition_epoch
        if not set(old.replicas) <= set(new.replicas):
            assert new.leader_epoch > old.leader_epoch, (
                "removing a replica needs a new leader epoch"
            )

    @staticmethod
    def check_delta(before, image, delta) -> None:
        whole = difference(before, image)
        assert whole.changed_topics <= delta.changed_topics
        assert whole.deleted_topics.items() <= delta.deleted_topics.items()
        assert whole.changed_brokers <= delta.changed_brokers
        assert whole.changed_configs <= delta.changed_configs

    @staticmethod
    def check_loads(image) -> None:
        ongoing = {
            name: {p for p, partition in item.partitions.items() if partition.reassigning}
            for name, item in image.topics.items()
        }
        assert image.reassigning == {
            name: partitions for name, partitions in ongoing.items() if partitions
        }
        leading = Counter()
        preferred = Counter()
        replicas = Counter()
        for item in image.topics.values():
            for partition in item.partitions.values():
                leading[partition.leader] += 1
                preferred[partition.replicas[0]] += 1
                replicas.update(partition.replicas)
        del leading[NO_NODE]
        for node_id in leading.keys() | replicas.keys() | image.loads.keys():
            assert tuple(image.load(node_id)) == (
                leading[node_id],
                preferred[node_id],
                replicas[node_id],
            )


class History:
    """Random actions of brokers, clients and the quorum."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.world = world
        self.rng = rng
        self.tasks: list[asyncio.Task] = []
        # The target replicas of all reassignments.
        self.asked: dict[tuple[str, int], set[frozenset[int]]] = {}

    def later(self, coroutine) -> None:
        self.tasks.append(asyncio.get_running_loop().create_task(coroutine))

    def broker(self) -> Broker:
        node_id = self.rng.choice(NODES)
        if node_id not in self.world.brokers:
            return self.world.process(node_id, rack=self.rng.choice(["a", "b"]))
        return self.world.brokers[node_id]

    def some_partition(self) -> tuple[str, int] | None:
        image = self.world.active.image
        names = sorted(name for name in image.topics if image.topics[name].partitions)
        if not names:
            return None
        name = self.rng.choice(names)
        return name, self.rng.choice(sorted(image.topics[name].partitions))

    async def step(self) -> None:
        actions = {
            self.restart: 1,
            self.register: 1,
            self.heartbeat: 20,
            self.disconnect: 2,
            self.create: 4,
            self.delete: 1,
            self.add_partitions: 2,
            self.alter: 12,
            self.reassign: 4,
            self.admit: 4,
            self.list_reassignments: 1,
            self.elect: 2,
            self.config: 2,
            self.wait: 6,
            self.hold: 1,
            self.release: 4,
            self.fail_over: 1,
            self.unregister: 0.2,
        }
        action = self.rng.choices(list(actions), list(actions.values()))[0]
        await action()

    async def restart(self) -> None:
        broker = self.broker()
        broker.connection.close()
        self.world.process(broker.node_id, is_clean=self.rng.random() < 0.5)

    async def register(self) -> None:
        self.later(self.world.register(self.broker()))

    async def heartbeat(self) -> None:
        flags = {
            "shut_down": self.rng.random() < 0.05,
            "fence": self.rng.random() < 0.05,
            "behind": self.rng.random() < 0.1,
        }
        broker = self.broker()
        self.later(
            self.world.register(broker)
            if broker.epoch == -1
            else self.world.heartbeat(broker, **flags)
        )

    async def disconnect(self) -> None:
        broker = self.broker()
        broker.connection.close()
        broker.connection = type(broker.connection)()

    async def create(self) -> None:
        name = self.rng.choice("tuvw.x_y") + self.rng.choice("abc")
        asked = topic(name, partitions=self.rng.randint(1, 4), factor=self.rng.randint(1, 4))
        self.later(self.world.ask(19, create_topics(asked)))

    async def delete(self) -> None:
        found = self.some_partition()
        if found is not None:
            self.later(self.world.ask(20, fields(topic_names=(found[0],), topics=(), timeout=1)))

    async def add_partitions(self) -> None:
        found = self.some_partition()
        if found is not None:
            asked = fields(name=found[0], count=self.rng.randint(1, 6), assignments=None)
            self.later(self.world.ask(37, fields(topics=(asked,), timeout=1, validate_only=False)))

    async def alter(self) -> None:
        found = self.some_partition()
        if found is None:
            return
        partition = self.world.active.image.partition(found)
        isr = [
            node_id
            for node_id in partition.replicas
            if node_id == partition.leader or self.rng.random() < 0.6
        ]
        leader = self.world.brokers.get(partition.leader)
        if leader is None or self.rng.random() < 0.05:
            leader = self.broker()
        self.later(
            self.world.ask(56, alter_partition(leader, self.world.active.image, *found, tuple(isr)))
        )

    async def reassign(self) -> None:
        found = self.some_partition()
        if found is None:
            return
        replicas = None
        if self.rng.random() < 0.7:
            replicas = tuple(self.rng.sample(NODES, self.rng.randint(1, 3)))
            self.asked.setdefault(found, set()).add(frozenset(replicas))
        asked = fields(partition_index=found[1], replicas=replicas)
        request = fields(
            topics=(fields(name=found[0], partitions=(asked,)),),
            allow_replication_factor_change=True,
            timeout=1,
        )
        self.later(self.world.ask(45, request))

    async def admit(self) -> None:
        """The leader of a moving partition adds all active replicas to the ISR."""
        image = self.world.active.image
        moving = [
            (name, index)
            for name, indexes in sorted(image.reassigning.items())
            for index in sorted(indexes)
        ]
        if moving:
            name, index = self.rng.choice(moving)
            partition = image.partition((name, index))
            isr = tuple(
                n
                for n in partition.replicas
                if n == partition.leader or (n in image.brokers and image.brokers[n].active)
            )
            if partition.leader in self.world.brokers:
                self.later(
                    self.world.ask(
                        56,
                        alter_partition(
                            self.world.brokers[partition.leader], image, name, index, isr
                        ),
                    )
                )

    async def list_reassignments(self) -> None:
        async def asked() -> None:
            code, reply = await self.world.ask(46, fields(topics=None, timeout=1))
            if code.name == "none":
                assert all(
                    part["adding_replicas"] or part["removing_replicas"]
                    for item in reply["topics"]
                    for part in item["partitions"]
                )

        self.later(asked())

    async def elect(self) -> None:
        self.later(
            self.world.ask(
                43,
                fields(election_type=self.rng.choice((0, 0, 1)), topic_partitions=None, timeout=1),
            )
        )

    async def config(self) -> None:
        found = self.some_partition()
        if found is not None:
            value = self.rng.choice(("true", "false"))
            change = fields(
                name="unclean.leader.election.enable",
                value=value,
                config_operation=self.rng.choice((0, 1)),
            )
            resource = fields(resource_type=2, resource_name=found[0], configs=(change,))
            self.later(self.world.ask(44, fields(resources=(resource,), validate_only=False)))

    async def unregister(self) -> None:
        self.later(self.world.ask(64, fields(broker_id=self.broker().node_id)))

    async def wait(self) -> None:
        await asyncio.sleep(self.rng.choice((0.001, 0.01, 0.1, 0.1, 0.3, 0.3, 3.0)))

    async def hold(self) -> None:
        self.world.log.hold = True
        self.world.log.timed_out = self.rng.random() < 0.3

    async def release(self) -> None:
        self.world.log.hold = self.world.log.timed_out = False
        self.world.log.release()

    async def fail_over(self) -> None:
        survivors = self.rng.randint(0, len(self.world.log.open))
        self.world.log.elect(self.world.controllers[self.rng.choice((1, 2))], survivors=survivors)

    async def settle(self) -> None:
        await self.release()
        await asyncio.sleep(0.02)


async def simulate(seed: int) -> World:
    rng = random.Random(seed)
    world = World(
        leader_imbalance_check_interval_seconds=1,
        broker_session_timeout_ms=2000,
        min_insync_replicas=rng.choice((1, 2)),
    )
    checker = Checker(world)
    history = History(world, rng)
    world.log.elect(world.controllers[1])
    await world.up(*NODES)
    for _ in range(STEPS):
        await history.step()
        if rng.random() < 0.8:
            await asyncio.sleep(0)  # Otherwise the next action happens at the same moment.
    await history.settle()
    assert all(task.done() for task in history.tasks), "every request must get a response"
    for task in history.tasks:
        task.result()
    assert world.active._decisions.image is world.active.image
    first, second = (controller.image for controller in world.controllers.values())
    assert first == second
    assert checker.before is first
    check_replay(world, rng)
    check_reassignments(world, history.asked)
    return world


def check_reassignments(world: World, asked: dict[tuple[str, int], set[frozenset[int]]]) -> None:
    """Check how each reassignment ends.

    It must end with the requested or the original replicas, and all new replicas must be in sync.
    """
    image = MetadataImage()
    for record in committed(world):
        before = image
        image, _ = apply_batch(image, [record], offset=image.offset + 1, epoch=1)
        if not isinstance(record, r.PartitionChangeRecord):
            continue
        old, new = (
            each.topic_by_id(record.topic_id).partitions[record.partition_id]
            for each in (before, image)
        )
        targets = asked.get((image.topic_names[record.topic_id], record.partition_id), set())
        was = frozenset(old.original_replicas)
        now = frozenset(new.original_replicas)
        if set(old.replicas) != set(new.replicas):
            assert set(old.isr) - set(new.isr) <= set(old.replicas) - set(new.replicas), (
                "only removed replicas may leave the ISR in this change"
            )
        if new.reassigning:
            assert now == was, "the original replicas must stay known"
            assert frozenset(new.target_replicas) in targets
        elif now != was:
            assert now in targets, "it must end with the target replicas"
            assert set(new.isr) == now, "it must end with all target replicas in sync"
        elif old.reassigning and old.target_replicas != new.replicas:
            assert frozenset(new.replicas) == was


def committed(world: World) -> Iterator[r.MetadataRecord]:
    """Yield the records that took effect, in order."""
    held: list[r.MetadataRecord] | None = None
    for value in (value for batch in world.log.batches for value in batch.records):
        record = r.decode(value)
        if isinstance(record, r.BeginTransactionRecord):
            held = []
        elif isinstance(record, r.EndTransactionRecord | r.AbortTransactionRecord):
            yield from (held or ()) if isinstance(record, r.EndTransactionRecord) else ()
            held = None
        elif held is not None:
            held.append(record)
        else:
            yield record


def check_replay(world: World, rng: random.Random) -> None:
    """Check that any snapshot plus the rest of the log gives the image of the whole log."""
    cut = rng.randrange(len(world.log.batches) + 1)
    image = MetadataImage()
    for batch in world.log.batches[:cut]:
        image, _ = applied(image, batch)
    snapshot = [r.encode(record) for record in image.snapshot_records()]
    follower = world.new_controller(9)
    world.log.controllers.remove(follower)
    follower.leadership_changed(Leadership())
    other, _ = apply_batch(
        MetadataImage(), map(r.decode, snapshot), offset=image.offset, epoch=image.epoch
    )
    assert other == image
    for batch in world.log.batches[cut:]:
        other, _ = applied(other, batch)
    assert other == world.image == follower.image
    assert list(other.snapshot_records()) == list(world.image.snapshot_records())


def applied(image: MetadataImage, batch: CommittedBatch) -> tuple[MetadataImage, MetadataDelta]:
    return apply_batch(
        image, map(r.decode, batch.records), offset=batch.end_offset, epoch=batch.epoch
    )


@pytest.mark.parametrize("seed", seeds(40, short=5, long=5))
def test_random_history(seed: int) -> None:
    world = run(simulate(seed))
    assert world.image.offset > 50, f"seed {seed}"


@pytest.mark.parametrize("seed", seeds(100, 110, short=5, long=5))
def test_random_history_in_small_entries(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Decisions larger than an entry use metadata transactions.

    If the controller fails in the middle, the transaction is aborted.
    """
    monkeypatch.setattr("raftlog.node.controller.decisions.ENTRY_RECORDS_MAX", 3)
    world = run(simulate(seed))
    kinds = {r.decode(value).__class__ for batch in world.log.batches for value in batch.records}
    assert r.EndTransactionRecord in kinds, f"seed {seed}"


def test_an_unfinished_transaction_is_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.node.controller.decisions.ENTRY_RECORDS_MAX", 3)

    async def main() -> None:
        world = World()
        world.log.elect(world.controllers[1])
        await world.up(1, 2)
        world.log.hold = True
        asked = asyncio.get_running_loop().create_task(
            world.ask(19, create_topics(topic("half", partitions=8, factor=1)))
        )
        await asyncio.sleep(0.01)
        assert [len(batch.records) for batch, _ in world.log.open] == [3, 3, 3, 3]
        world.log.elect(world.controllers[2], survivors=2)
        assert (await asked)[0].name == "not_controller"
        world.log.hold = False
        await asyncio.sleep(0.01)
        assert "half" not in world.image.topics
        assert world.image.transaction is None
        code, _ = await world.ask(19, create_topics(topic("half", partitions=8, factor=1)))
        await asyncio.sleep(0.01)
        assert code.name == "none"
        assert len(world.image.topics["half"].partitions) == 8

    run(main())
