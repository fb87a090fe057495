"""Scripted runs, one for each rule of the repair. They have the checks of the random runs.

Node 1 is the only controller. FIRST, SECOND and THIRD have the replicas, and FIRST leads.
Some scenes go beyond the fault model, and damage one replica twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.node.broker.repair.service import RepairService
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.nemesis import both_ways
from tests.simulation.cluster import hung_disks, standbys
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import REQUEST_MS_MAX, Admin, Consumer, Producer
from tests.simulation.cluster.copies import ORDERS, PARTITIONS, CommittedConsumer, Inspector, Writer
from tests.simulation.cluster.damage import harms, stored
from tests.simulation.cluster.damage.harms import Harm
from tests.simulation.cluster.damage.stored import Batch
from tests.simulation.cluster.damage.wounds import LOG_STARTS
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.plans import Plan
from tests.simulation.cluster.records import committed_of
from tests.simulation.cluster.simulate import TOPIC, Outcome, Run
from tests.simulation.cluster.tables import PolicySwitcher

FIRST: Final = 2
SECOND: Final = 3
THIRD: Final = 4
REPLICAS: Final = (FIRST, SECOND, THIRD)
EVENTS: Final = TopicPartition(TOPIC, 0)
OFFSETS: Final = TopicPartition(GROUP_METADATA_TOPIC, 0)

LOOK_EVERY_S: Final = 0.05
CHECKPOINT_S: Final = 6.0  # Longer than the interval of checkpoints.
ATTEMPTS_S: Final = 4.0  # Time for some attempts of a repair.
BATCHES: Final = 30  # They fill three segments.
NO_CLEANER: Final = {"log_cleaner_backoff_ms": 3_600_000}
COMPACTED: Final = {
    "cleanup.policy": "compact",
    "delete.retention.ms": "500",
    "min.cleanable.dirty.ratio": "0.01",
}
DELETED_KEY: Final = b"deleted"


class Scene(Run):
    """`_play` is the script. After it the cluster is scrubbed, read and checked."""

    replicas: tuple[int, ...] = REPLICAS
    configs: Final[dict[str, str]] = {"segment.bytes": "1024"}
    is_compacted = False

    @classmethod
    def of_seed(cls, seed: int) -> Outcome:
        return virtual_time.run(
            cls(Plan(seed, 0.0, (), nodes=4, voters=1, drifts=(), damage=True, scrub_ms=0)).run()
        )

    async def _play(self) -> None:
        raise NotImplementedError

    async def _run_cluster(self, watch: Watch) -> None:
        cluster = self._cluster
        self._rng = random.Random(f"{self._plan.seed} scene")
        self._tempo.is_over = True
        await self._start(*cluster.node_ids)
        await self._create(TOPIC, self.configs | (COMPACTED if self.is_compacted else {}))

        await self._play()

        await self._start(*cluster.node_ids)
        await cluster.wait_until_whole()
        await watch.wait_for_metadata()
        await self._damage.scrub()
        await self._read_at_end()
        await watch.check_end()

    async def _read_at_end(self) -> None:
        if not self.is_compacted:
            await self._write_once(*EVENTS)
            await Consumer(*self._client("final"), topic=TOPIC, partition=0).read_to_end()

    # --- steps ---

    async def _create(self, topic: str, configs: dict[str, str], *, partitions: int = 1) -> None:
        wanted = {
            "name": topic,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": [
                {"partition_index": number, "broker_ids": self.replicas}
                for number in range(partitions)
            ],
            "configs": [{"name": name, "value": value} for name, value in configs.items()],
        }
        answer = await Admin(*self._client("admin")).ask_anyone(
            ApiKey.CREATE_TOPICS, {"topics": [wanted], "timeout": REQUEST_MS_MAX}
        )
        assert not answer.topics[0].error_code

    async def _start(self, *node_ids: int) -> None:
        for node_id in node_ids:
            if node_id not in self._cluster.running:
                self._cluster.start(node_id)
        await self._cluster.wait_until_ready()

    async def _until(self, condition: Callable[[], object]) -> None:
        while not condition():  # noqa: ASYNC110 - no single event tells
            await asyncio.sleep(LOOK_EVERY_S)

    async def _lead(self, node_id: int, name: TopicPartition = EVENTS) -> None:
        """Wait until the preferred leader is back."""
        await self._until(
            lambda: (
                self._cluster.newest.topics[name.topic].partitions[name.partition].leader == node_id
            )
        )

    async def _write(self, batch_count: int = BATCHES, *, may_be_lost: bool = False) -> None:
        producer = Producer(
            *self._client("producer"), topic=TOPIC, partition=0, acks=-1, idempotent=True
        )
        if may_be_lost:
            producer.recorder = Recorder(self._cluster.loop)
            producer.recorder.first_value = 10**6
        for _ in range(batch_count):
            producer.acknowledged = 0
            await producer.send_until_acknowledged()

    async def _put(self, key: bytes, value: bytes | None) -> None:
        producer = Producer(
            *self._client("producer"), topic=TOPIC, partition=0, acks=-1, idempotent=False
        )
        batch = encode_batch([Record(0, 1_700_000_000_000, key, value, ())])
        while (await producer._settle(batch))[0] != "ok":
            await producer.pause()

    async def _fill_segment(self) -> None:
        """Write other keys, until the records before them are in a closed segment."""
        for number in range(8):
            await self._put(b"other-%d" % number, bytes(100))

    @contextlib.contextmanager
    def _cut(self, left: int, right: int) -> Iterator[None]:
        links = both_ways([(left, right)])
        self._nemesis._cut_links(links)
        yield
        self._nemesis._restore_links(links)

    def _repairs(self, node_id: int) -> RepairService:
        broker = self._cluster.nodes[node_id].broker
        assert broker is not None
        return broker.repairs

    async def _scrub(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self._repairs(node_id).scrubber.request(Selection())
        await asyncio.sleep(ATTEMPTS_S)

    def _segments(
        self, node_id: int, name: TopicPartition = EVENTS
    ) -> list[tuple[str, list[Batch]]]:
        return list(self._wounds.whole_segments(node_id, name))

    def _flip(
        self,
        node_id: int,
        field: str,
        *,
        segment: int = 0,
        batch: int = 1,
        bit: int = 6,
        name: TopicPartition = EVENTS,
    ) -> None:
        """Flip a bit in the last byte of a field."""
        path, batches = self._segments(node_id, name)[segment]
        struck = batches[batch]
        position = struck.position + harms.FIELDS.get(field, range(len(struck.content)))[-1]
        self._wounds.harm(
            node_id, name, path, Harm(harms.FLIP, range(position, position + 1), bit, field)
        )

    def _require_starts(self, offset: int) -> None:
        logs = {node_id: self._repairs(node_id)._hosted.by_name[EVENTS].log for node_id in REPLICAS}
        starts = {node_id: log.local_start_offset for node_id, log in logs.items()}
        if set(starts.values()) != {offset}:
            self._report("wrong log start", f"the replicas begin at {starts}, not at {offset}")

    def _report(self, checker: str, problem: str) -> None:
        self._cluster.failures.append(f"{checker}: at {self._cluster.loop.time():.3f} s {problem}")


# --- ranges ---------------------------------------------------------------------------------------


class FalseOffset(Scene):
    """A follower catches up, and the last batch of a leader's segment has a wrong offset."""

    async def _play(self) -> None:
        await self._cluster.stop(THIRD)
        await self._write()
        self._flip(FIRST, "base offset", batch=-1)


class ShortenedSegment(Scene):
    """A follower catches up, and one of the leader's segments has lost its last batches."""

    async def _play(self) -> None:
        await self._cluster.stop(THIRD)
        await self._write()
        await self._cluster.stop(FIRST)
        path, batches = self._segments(FIRST)[0]
        self._wounds.harm(
            FIRST,
            EVENTS,
            path,
            Harm(harms.CUT, range(batches[-2].position, stored.size_of(batches))),
        )
        await self._start(FIRST)
        await self._lead(FIRST)


class TwoPlaces(Scene):
    """The only two replicas are damaged in different batches of one segment.

    No reader meets that.
    """

    replicas = (FIRST, SECOND)

    async def _play(self) -> None:
        await self._write()
        self._flip(FIRST, harms.RECORDS, batch=1)
        self._flip(SECOND, harms.RECORDS, batch=3)


class TwoBadBlocks(Scene):
    """The only two replicas can't read different blocks of one segment.

    Each loses only that block.
    """

    replicas = (FIRST, SECOND)

    async def _play(self) -> None:
        await self._write()
        for node_id, block in ((FIRST, 1), (SECOND, 5)):
            path, _ = self._segments(node_id)[0]
            positions = range(block * harms.BLOCK_BYTES, (block + 1) * harms.BLOCK_BYTES)
            self._wounds.harm(node_id, EVENTS, path, Harm(harms.UNREADABLE, positions))


class RestartWithoutCopy(Scene):
    """The leader finds damage while the other replicas are away, and restarts.

    Readers must still stop there.
    """

    async def _play(self) -> None:
        await self._write()
        for node_id in (SECOND, THIRD):
            await self._cluster.stop(node_id)
        self._flip(FIRST, harms.RECORDS)
        await self._scrub(FIRST)
        await self._cluster.stop(FIRST)
        await self._start(FIRST)
        await Consumer(*self._client("consumer"), topic=TOPIC, partition=0).run(
            until_s=self._cluster.loop.time() + 1
        )


class DivergedSource(Scene):
    """A damaged replica can reach only a diverged one.

    After an unclean election, that replica still has the records of the old leader.
    """

    settings = (
        ("unclean.leader.election.enable", "true"),
        ("unclean.recovery.timeout.ms", "1000"),
        ("auto.leader.rebalance.enable", "false"),
    )

    async def _play(self) -> None:
        cluster = self._cluster
        await self._put_values(b"1", 1)
        await cluster.stop(THIRD)
        await self._put_values(b"2", 5)
        await cluster.stop(SECOND)
        await asyncio.sleep(CHECKPOINT_S)
        await cluster.stop(FIRST)
        with self._cut(FIRST, THIRD):
            await self._start(THIRD)
            await self._lead(THIRD)
            await self._put_values(b"3", 5)
            await self._start(FIRST, SECOND)
            await self._until(lambda: SECOND in cluster.newest.topics[TOPIC].partitions[0].isr)
            with self._cut(SECOND, THIRD):
                self._flip(SECOND, harms.RECORDS, segment=-1, batch=-2)
                await self._scrub(SECOND)
                await asyncio.sleep(ATTEMPTS_S)

    async def _read_at_end(self) -> None:
        """Only compare the replicas: the election has lost records."""

    async def _put_values(self, first_digit: bytes, count: int) -> None:
        for number in range(count):
            await self._put(b"key", first_digit + b"%03d" % number)


class NoCopyLeft(Scene):
    """All replicas lose one batch.

    Readers stop there until the operator gives it up, and then lack nothing else.
    """

    async def _play(self) -> None:
        await self._write(1)
        await self._write(1, may_be_lost=True)
        await self._write()
        await asyncio.sleep(1)
        self._damage.expects_loss = True
        self._lost = self._segments(FIRST)[0][1][1]
        for node_id in REPLICAS:
            self._flip(node_id, harms.RECORDS)
        await self._scrub(*REPLICAS)
        await self._until(
            lambda: all(
                found.has_no_copy
                for node_id in REPLICAS
                for found in self._repairs(node_id).open_damage()
            )
        )
        consumer = Consumer(*self._client("consumer"), topic=TOPIC, partition=0)
        await consumer.run(until_s=self._cluster.loop.time() + 1)
        if consumer.position != self._lost.start_offset:
            self._report(
                "wrong extent of a loss",
                f"a reader has come to offset {consumer.position}, not {self._lost.start_offset}",
            )

        self._wounds.given_up.add(EVENTS)
        for node_id in REPLICAS:
            await self._repairs(node_id).accept_loss(Selection(TOPIC))


# --- starts ---------------------------------------------------------------------------------------


class DamageBeforeACrash(Scene):
    """The only replica has a wrong length and a wrong epoch in old records.

    These records were on disk long before the node crashed.
    """

    replicas = (FIRST,)

    async def _play(self) -> None:
        await self._write(4)
        await self._cluster.stop(FIRST)  # This moves the recovery point into the active segment.
        await self._start(FIRST)
        await self._write(1)
        await asyncio.sleep(CHECKPOINT_S)
        await self._cluster.kill(FIRST)
        self._flip(FIRST, "length" if self._plan.seed % 2 else "leader epoch")


class FalseEpochAfterACrash(Scene):
    """One of the newest batches of a follower has an epoch that no leader knows."""

    async def _play(self) -> None:
        await self._write(3)
        await self._cluster.kill(THIRD)
        self._flip(THIRD, "leader epoch", batch=-1 - self._plan.seed % 2)
        await self._write(3)


class MovedEpochStart(Scene):
    """After a crash, a follower's epoch 1 seems to begin one batch earlier or later."""

    async def _play(self) -> None:
        await self._write(3)
        await self._cluster.stop(FIRST)
        await self._write(3)
        await self._start(FIRST)
        await self._cluster.wait_until_whole()
        await self._cluster.kill(THIRD)
        self._flip(THIRD, "leader epoch", batch=2 + self._plan.seed % 2, bit=0)
        await self._start(THIRD)
        await asyncio.sleep(2 * ATTEMPTS_S)
        if any(map(self._wounds.is_in_place, self._wounds.all)):
            self._report("damage not healed", "the false epoch waits for a scrub")


class LostEpochStart(Scene):
    """A follower has lost the batch that began epoch 1, and also the file of its leader epochs."""

    async def _play(self) -> None:
        await self._write(3)
        await self._cluster.stop(FIRST)
        await self._write(3)
        await self._start(FIRST)
        await self._cluster.wait_until_whole()
        await self._cluster.stop(THIRD)
        path, batches = self._segments(THIRD)[0]
        lost = range(batches[3].position, batches[3].end_position)
        self._wounds.harm(THIRD, EVENTS, path, Harm(harms.ZEROS, lost))
        [path] = (
            path
            for path in stored.files_of(self._cluster.disks[THIRD], EVENTS)
            if "leader-epoch" in path
        )
        self._wounds.harm(THIRD, EVENTS, path, Harm(harms.MISSING, range(1)))


class BadBlocksAtAStart(Scene):
    """After a crash, none of a follower's segments or time indexes can be read completely."""

    async def _play(self) -> None:
        await self._write()
        await self._cluster.kill(THIRD)
        for path, inode in stored.files_of(self._cluster.disks[THIRD], EVENTS).items():
            if path.endswith((".log", ".timeindex")) and inode.content:
                self._wounds.harm(
                    THIRD,
                    EVENTS,
                    path,
                    harms.of_file(len(inode.content), self._rng, kind=harms.UNREADABLE),
                )
        await self._start(THIRD)
        await asyncio.sleep(CHECKPOINT_S)  # Retention looks at the time indexes.


class LostStartBeforeACheckpoint(Scene):
    """The preferred leader is killed, and loses a first segment not yet in its checkpoints."""

    async def _play(self) -> None:
        await asyncio.sleep(1)  # The checkpoints now have the empty log.
        with hung_disks.hanging(self._cluster, FIRST):
            await self._write()
            await self._cluster.kill(FIRST)
        path, batches = self._segments(FIRST)[0]
        self._wounds.harm(FIRST, EVENTS, path, Harm(harms.MISSING, range(stored.size_of(batches))))
        await self._start(FIRST)
        await self._lead(FIRST)
        await self._write(1)
        self._require_starts(0)
        epochs = self._repairs(FIRST)._hosted.by_name[EVENTS].log.epochs
        if epochs.start_offset != 0:
            self._report("wrong log start", f"the leader epochs begin at {epochs.start_offset}")


class TornSnapshots(Scene):
    """A follower loses power. The scrub must not blame its disk for what was not synced."""

    async def _play(self) -> None:
        await self._write(4 * BATCHES)
        await self._cluster.kill(THIRD, power_loss=True)


class FalseLogStart(Scene):
    """A flipped bit raises the start of the leader's log in its checkpoint."""

    async def _play(self) -> None:
        await self._write(1, may_be_lost=True)
        await self._write()
        admin = Admin(*self._client("admin"))
        topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "offset": 1}]}]
        await admin.ask(
            await admin.leader_port(*EVENTS),
            ApiKey.DELETE_RECORDS,
            {"topics": topics, "timeout": REQUEST_MS_MAX},
        )
        await self._cluster.stop(FIRST)
        path = f"/node-{FIRST}/{LOG_STARTS}"
        position = self._cluster.disks[FIRST].read(path).index(b" 0 1") + 3
        self._wounds.harm(FIRST, None, path, Harm(harms.FLIP, range(position, position + 1), bit=3))
        await self._start(FIRST)
        await self._lead(FIRST)

    async def _read_at_end(self) -> None:
        self._require_starts(1)


# --- coordinators and transactions ----------------------------------------------------------------


class DamagedOffsets(Scene):
    """A follower of `__consumer_offsets` starts with a wrong epoch in one of its first batches.

    No cleaner reads that segment.
    """

    settings = (("offsets.topic.num.partitions", "1"), ("offsets.topic.segment.bytes", "1000000"))

    async def _commit_offsets(self) -> int:
        """Return a follower of the partition that has them."""
        cluster = self._cluster
        await cluster.nodes[1].broker.auto_topics.ensure(GROUP_METADATA_TOPIC)
        state = cluster.newest.topics[OFFSETS.topic].partitions[0]
        for number in range(2 * BATCHES):
            request = CommitRequest(
                member_id="",
                group_instance_id=None,
                generation=-1,
                offsets=(TopicOffset(GROUP_METADATA_TOPIC, number, 1, -1, ""),),
            )
            groups = cluster.nodes[state.leader].broker.coordinators
            await groups.decide(
                "group",
                lambda shard, context, request=request: shard.commit("group", request, context),
            )
        return max(set(state.replicas) - {state.leader})

    async def _play(self) -> None:
        cluster = self._cluster
        victim = await self._commit_offsets()
        await cluster.stop(victim)
        self._flip(victim, "leader epoch", name=OFFSETS)
        await self._start(victim)
        await cluster.wait_until_whole()
        cluster.failures += await standbys.wait_until_warm(cluster)


class ReplacedOffsets(DamagedOffsets):
    """A follower's log is copied whole after its standby has replayed it. The copy may differ."""

    async def _play(self) -> None:
        cluster = self._cluster
        victim = await self._commit_offsets()
        await asyncio.sleep(ATTEMPTS_S)
        standby = cluster.nodes[victim].broker.coordinators._standbys[OFFSETS.partition]
        former = standby._state
        assert former is not None
        self._flip(victim, harms.RECORDS, name=OFFSETS)
        await self._scrub(victim)
        cluster.failures += await standbys.wait_until_warm(cluster)
        if standby._state is former:
            self._report(standbys.DIFFERS, "it still has the state of the former log")


class LostAborts(Scene):
    """The leader starts without the last entry of each index of aborted transactions."""

    ENTRY_BYTES: Final = 34

    async def _play(self) -> None:
        cluster = self._cluster
        await self._create(ORDERS, self.configs, partitions=PARTITIONS)
        await Writer(*self._client("writer"), transactional_id="writer", is_old=False).run(
            until_s=cluster.loop.time() + 10
        )
        await Inspector(*self._client("inspector"), groups={}).wait_until_stable(ORDERS)
        await cluster.stop(FIRST)
        names = [TopicPartition(ORDERS, number) for number in range(PARTITIONS)]
        for name in names:
            for path, inode in stored.files_of(cluster.disks[FIRST], name).items():
                if path.endswith(".txnindex"):
                    size_bytes = len(inode.content)
                    self._wounds.harm(
                        FIRST,
                        name,
                        path,
                        Harm(harms.CUT, range(size_bytes - self.ENTRY_BYTES, size_bytes)),
                    )
        assert self._wounds.all, "no transaction was aborted"
        await self._start(FIRST)
        for name in names:
            await self._lead(FIRST, name)
            await CommittedConsumer(
                *self._client("final"), topic=ORDERS, partition=name.partition
            ).read_to_end()


# --- compaction -----------------------------------------------------------------------------------


class LostBeforeCompaction(Scene):
    """Compaction is switched on while a replica lacks all files of a middle segment."""

    async def _play(self) -> None:
        for number in range(BATCHES):
            await self._put(b"key-%d" % number, bytes(100))
        await self._cluster.stop(THIRD)
        path, batches = self._segments(THIRD)[1]
        self._wounds.harm(THIRD, EVENTS, path, Harm(harms.GONE, range(stored.size_of(batches))))
        await PolicySwitcher(*self._client("policy")).switch(TOPIC, "compact")

    async def _read_at_end(self) -> None:
        """Only compare the replicas: each must have all keys."""


class DeletedKeyScene(Scene):
    """In the end, no replica may have a value as the last record of DELETED_KEY."""

    is_compacted = True

    def _records_of_key(self, node_id: int) -> Sequence[bytes | None]:
        content = b"".join(
            batch.content for _, batches in self._segments(node_id) for batch in batches
        )
        return [record.value for record in committed_of(content) if record.key == DELETED_KEY]

    async def _delete_key(self) -> None:
        """Write a tombstone, and wait until the first two replicas have removed it."""
        await self._put(DELETED_KEY, None)
        while self._records_of_key(FIRST) or self._records_of_key(SECOND):
            await self._fill_segment()
            await asyncio.sleep(1)

    async def _read_at_end(self) -> None:
        for node_id in REPLICAS:
            if any(self._records_of_key(node_id)[-1:]):
                self._report("deleted key is back", f"on node {node_id}")


class DamagedTombstone(DeletedKeyScene):
    """A replica loses a tombstone before it has compacted its log.

    The other replicas have removed the tombstone together with the value.
    """

    async def _play(self) -> None:
        self._cluster.own_settings[THIRD] = NO_CLEANER
        await self._cluster.stop(THIRD)
        await self._start(THIRD)
        await self._cluster.wait_until_whole()
        await self._put(DELETED_KEY, b"value")
        await self._fill_segment()
        await self._delete_key()
        for number, (_, batches) in list(enumerate(self._segments(THIRD)))[1:]:
            for place, batch in enumerate(batches):
                if DELETED_KEY in batch.content:
                    self._flip(THIRD, harms.RECORDS, segment=number, batch=place)


class OldCopy(DeletedKeyScene):
    """A replica returns from a stale clone of its disk.

    The clone is older than a tombstone, which the other replicas have removed.
    """

    async def _play(self) -> None:
        cluster = self._cluster
        disk = self._cluster.disks[THIRD]
        await self._put(DELETED_KEY, b"value")
        await self._fill_segment()
        await cluster.stop(THIRD)
        copy = {path: bytes(inode.content) for path, inode in disk._names.items()}
        await self._start(THIRD)
        await cluster.wait_until_whole()
        await self._delete_key()

        await cluster.stop(THIRD)
        for path in disk._names.keys() - copy.keys():
            disk.remove(path)
        for path, content in copy.items():
            disk.replace(path, content)
        self._wounds.outdated.add((THIRD, EVENTS))


class DamageBeforeACompaction(DeletedKeyScene):
    """A flipped bit gives a wrong offset to a batch that the cleaner then keeps.

    No CRC covers that field, so the new segment would hide the damage.
    """

    async def _play(self) -> None:
        self._cluster.own_settings[THIRD] = NO_CLEANER
        await self._cluster.stop(THIRD)
        await self._start(THIRD)
        await self._cluster.wait_until_whole()
        await self._put(DELETED_KEY, b"value")
        await self._delete_key()
        await self._cluster.stop(THIRD)
        self._flip(THIRD, "base offset", segment=1, batch=3, bit=1)
        del self._cluster.own_settings[THIRD]
        await self._start(THIRD)
        await asyncio.sleep(ATTEMPTS_S)


SCENES: Final[tuple[type[Scene], ...]] = (
    FalseOffset,
    ShortenedSegment,
    TwoPlaces,
    TwoBadBlocks,
    RestartWithoutCopy,
    DivergedSource,
    NoCopyLeft,
    DamageBeforeACrash,
    FalseEpochAfterACrash,
    MovedEpochStart,
    LostEpochStart,
    BadBlocksAtAStart,
    LostStartBeforeACheckpoint,
    TornSnapshots,
    FalseLogStart,
    DamagedOffsets,
    ReplacedOffsets,
    LostAborts,
    LostBeforeCompaction,
    DamagedTombstone,
    OldCopy,
    DamageBeforeACompaction,
)
