"""Simulates one cluster from one seed: workload, faults, healing, final reads, checks."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import hashlib
import random
import uuid
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Final
from unittest import mock

from raftlog.base.errors import ApiError, CorruptMessage
from raftlog.base.ids import TopicPartition
from raftlog.node.network.connection import RequestContext
from raftlog.ops.chaos.checking.histories import Verdict, check
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.cluster import rack_of
from raftlog.testing.simulation.shrink import Shrunk
from tests.simulation.cluster import logged, permissions, share_workers, standbys, timeouts, turns
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import Admin, Consumer, Producer
from tests.simulation.cluster.clocks import ClockWatch
from tests.simulation.cluster.configs import Configurer
from tests.simulation.cluster.consumers import ConsumerMember
from tests.simulation.cluster.copies import Copying
from tests.simulation.cluster.damage import harms, stored
from tests.simulation.cluster.damage import plans as damage_plans
from tests.simulation.cluster.damage.consent import consenting
from tests.simulation.cluster.damage.watch import DamageWatch
from tests.simulation.cluster.damage.wounds import Wounds
from tests.simulation.cluster.deletions import CONFIGS as TRIMMED_CONFIGS
from tests.simulation.cluster.deletions import TOPIC as TRIMMED
from tests.simulation.cluster.deletions import Deleter, LogStarts, TrimmedReader
from tests.simulation.cluster.directory_mover import DirectoryMover
from tests.simulation.cluster.first_commits import FirstCommits
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.groups import Auditor, LoneConsumer, Member
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.nemesis import Nemesis
from tests.simulation.cluster.offset_deletes import OffsetEraser
from tests.simulation.cluster.pausing import CONFIGS as RARE_CONFIGS
from tests.simulation.cluster.pausing import PARTITIONS as RARE_PARTITIONS
from tests.simulation.cluster.pausing import TOPIC as RARE
from tests.simulation.cluster.pausing import PausingProducer, RareReader
from tests.simulation.cluster.permissions import Guest, Owner, Permissions
from tests.simulation.cluster.plans import DURABLE, FAULTS_UNTIL_S, TINY_BUDGET, Plan, Tempo, plan
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.probes import AlterPartitionProbe
from tests.simulation.cluster.readers import (
    STAMPED,
    STAMPED_CONFIGS,
    RackAwareConsumer,
    StampedConsumer,
)
from tests.simulation.cluster.reassigner import Reassigner
from tests.simulation.cluster.share_workers import Sharing
from tests.simulation.cluster.strict_readers import DoublingReader, StayingReader
from tests.simulation.cluster.tables import CONFIGS as TABLE_CONFIGS
from tests.simulation.cluster.tables import TOPIC as TABLE
from tests.simulation.cluster.tables import (
    Ledger,
    PolicySwitcher,
    TableNoise,
    TableReader,
    TableWriter,
)
from tests.simulation.cluster.topics import TOPIC as CHURN
from tests.simulation.cluster.topics import TopicChurn

TOPIC: Final = "events"
PARTITIONS: Final = 3
# On Windows, its name is that of a device, and its paths are too long.
AWKWARD_TOPIC: Final = "aux." + "events" * 40
MEMBERS: Final = 2
RECOVERY_S_MAX: Final = 90.0
TRIMMED_PAUSE_MS_MAX: Final = 800
TRACE_LINES_MAX: Final = 120
# With Python's default, the garbage collector takes up to a tenth of a run's time.
OBJECTS_PER_COLLECTION: Final = 100_000
PADDING_BYTES: Final = 40_000  # Large enough for the broker to convert the batch in a thread.


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one run.

    `problems` is empty if all checks passed. Each entry starts with the name of its check.
    """

    plan: Plan
    problems: tuple[str, ...]
    verdict: Verdict
    trace: tuple[str, ...]
    virtual_s: float
    kinds: Counter[str]
    read_from_followers: int = 0  # Fetches that a follower answered with records.

    @property
    def trace_hash(self) -> str:
        return hashlib.sha256("\n".join(self.trace).encode()).hexdigest()


def simulate(
    seed: int,
    *,
    faults_until_s: float = FAULTS_UNTIL_S,
    windows: bool = False,
    damage: bool | None = None,
) -> Outcome:
    """If `damage` is None, the seed decides whether files are damaged."""
    return run_plan(
        damage_plans.with_scrubs(plan(seed, until_s=faults_until_s, windows=windows), damage=damage)
    )


def run_plan(plan: Plan) -> Outcome:
    """Run the cluster through a plan."""
    return virtual_time.run(Run(plan).run())


def explain(shrunk: Shrunk) -> str:
    """Return the faults that a failing run needs, its problems, and the end of its trace."""
    plan = shrunk.outcome.plan
    lines = [
        (
            f"seed {plan.seed} shrunk in {shrunk.tries} tries to {len(plan.faults)} faults in "
            f"{plan.until_s:.1f} s:"
        )
    ]
    lines += [
        (
            f"  {one.at_s:.3f} s: {one.kind} {' '.join(map(str, one.nodes))} for {one.for_s:.3f} "
            f"s ({one.measure:.3f})"
        )
        for one in plan.faults
    ]
    lines += [f"  problem: {problem}" for problem in shrunk.outcome.problems[:5]]
    trace = [line for line in shrunk.outcome.trace if " poll " not in line]
    left_out = len(trace) - TRACE_LINES_MAX
    if left_out > 0:
        lines.append(
            f"  the last {TRACE_LINES_MAX} lines of its trace, "
            f"without polls ({left_out} earlier lines left out):"
        )
    return "\n".join([*lines, *trace[-TRACE_LINES_MAX:]])


def ending_at_first_problem(checker: str = "") -> contextlib.AbstractContextManager[object]:
    """End each run at the first problem of this checker, by default of any."""
    return mock.patch.object(Run, "ending_prefixes", (checker,))


@contextlib.contextmanager
def _collecting_rarely() -> Iterator[None]:
    """Collect garbage less often, and once at the end.

    asyncio reports an unretrieved error only when its task is freed.
    """
    before = gc.get_threshold()
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    try:
        yield
    finally:
        gc.collect(1)
        gc.set_threshold(*before)


class Run:
    """One run with all clients."""

    # The nodes get these besides the settings of the plan.
    settings: tuple[tuple[str, str], ...] = ()
    # A problem that starts with one of these ends the run. The hunt for a planted bug sets them,
    # because a broken cluster would run until its time limit.
    ending_prefixes: tuple[str, ...] = ()

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._tempo = Tempo(plan.faults)
        self._client_count = 0
        self._rack_aware: list[RackAwareConsumer] = []
        self._ledger = Ledger()

    async def run(self) -> Outcome:
        loop = asyncio.get_running_loop()
        settings = (permissions.SETTINGS if self._plan.permissions else {}) | (
            DURABLE if self._plan.durable else {}
        )
        settings |= {"min.insync.replicas": str(self._plan.min_isr)} | (
            share_workers.SETTINGS if self._plan.sharing else {}
        )
        settings |= TINY_BUDGET if self._plan.tiny_budget else {}
        settings |= damage_plans.settings_of(self._plan)
        settings |= self.settings
        shape = {
            "nodes": self._plan.nodes,
            "voters": self._plan.voters,
            "windows": self._plan.windows,
            "machines": self._plan.machines,
        }
        self._cluster = FragileCluster(
            **shape,
            seed=self._plan.seed,
            drifts=self._plan.drifts,
            settings=settings,
            has_second_disks=self._plan.disks,
        )
        self._recorder = Recorder(loop)
        self._nemesis = Nemesis(self._cluster, self._plan)
        self._wounds = self._nemesis.wounds
        self._damage = DamageWatch(self._cluster, self._wounds)
        self._oracle = _Oracle(self._cluster, self._wounds)
        self._starts = LogStarts(self._cluster, self._recorder, self._wounds)
        watch = Watch(self._cluster)
        self._permissions = Permissions(self._cluster)
        problems: list[str] = []
        try:
            with (
                _collecting_rarely(),
                logged.watching(self._damage.report_error),
                self._damage.watching(),
                standbys.watching(
                    self._cluster.failures.append, is_damaged=self._wounds.is_damaged
                ),
                turns.watching(self._cluster.failures.append),
                timeouts.watching(self._cluster.failures.append),
                around(RequestContext, "__init__", permissions.as_guest),
            ):
                async with asyncio.timeout(self._plan.until_s + 3 * RECOVERY_S_MAX) as limit:
                    with self._ending_early(limit, watch):
                        await self._run_cluster(watch)
        except TimeoutError:
            if not self._can_end(watch):
                problems.append(f"no recovery: not finished at {loop.time():.1f} s")
        except CorruptMessage as error:
            problems.append(f"corrupt record: at {loop.time():.3f} s {error}")
        verdict = check(self._recorder.operations)
        problems += self._problems(watch)
        problems += [f"{anomaly.kind}: {anomaly.message}" for anomaly in verdict.anomalies]
        from_followers = sum(consumer.read_from_followers for consumer in self._rack_aware)
        return Outcome(
            self._plan,
            tuple(problems),
            verdict,
            self._trace(),
            loop.time(),
            self._nemesis.kinds,
            from_followers,
        )

    def _problems(self, watch: Watch) -> list[str]:
        return (
            watch.problems
            + self._recorder.problems
            + self._cluster.failures
            + self._permissions.problems
        )

    def _can_end(self, watch: Watch) -> bool:
        return any(
            problem.startswith(self.ending_prefixes) and not problem.startswith(logged.CHECKER)
            for problem in self._problems(watch)
        )

    @contextlib.contextmanager
    def _ending_early(self, limit: asyncio.Timeout, watch: Watch) -> Iterator[None]:
        async def end() -> None:
            while not self._can_end(watch):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            limit.reschedule(0)

        ending = asyncio.create_task(end())
        try:
            yield
        finally:
            ending.cancel()

    def _trace(self) -> tuple[str, ...]:
        operations = [
            (operation.start_ns / 1e9, operation.describe())
            for operation in self._recorder.operations
        ]
        return tuple(
            f"{time_s:9.3f} {text}"
            for time_s, text in sorted(
                self._cluster.events + operations, key=lambda entry: entry[0]
            )
        )

    async def _run_cluster(self, watch: Watch) -> None:
        loop = asyncio.get_running_loop()
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        admin = Admin(*self._client("admin"))
        throttled = (
            {
                "leader.replication.throttled.replicas": "*",
                "follower.replication.throttled.replicas": "*",
            }
            if self._plan.moves
            else {}
        )
        await admin.create_topic(
            TOPIC,
            partitions=PARTITIONS,
            replicas=3,
            configs={"min.insync.replicas": "2", **throttled},
        )
        await FirstCommits(*self._client("eager")).run(TOPIC)
        await admin.create_topic(STAMPED, partitions=1, replicas=3, configs=STAMPED_CONFIGS)
        if self._plan.windows:
            await admin.create_topic(AWKWARD_TOPIC, partitions=1, replicas=3, configs={})
        until_s = loop.time() + self._plan.until_s
        self._tempo.begin(loop.time())
        await admin.create_topic(TABLE, partitions=1, replicas=3, configs=TABLE_CONFIGS)
        churn = TopicChurn(*self._client("churn"))
        await admin.create_topic(TRIMMED, partitions=1, replicas=3, configs=TRIMMED_CONFIGS)
        await admin.create_topic(RARE, partitions=RARE_PARTITIONS, replicas=3, configs=RARE_CONFIGS)
        deleter = Deleter(*self._client("deleter"), starts=self._starts)
        eraser = OffsetEraser(*self._client("eraser"), topic=TOPIC)
        watching = [loop.create_task(watch.run()), loop.create_task(self._starts.run())]
        watching.append(
            loop.create_task(ClockWatch(cluster, self._plan, watch.problems.append).run())
        )
        configurer = Configurer(
            *self._client("configurer"), topic=TOPIC, node_id=1, port=cluster.bootstrap_ports()[0]
        )
        movers = self._movers(watch)
        copying = (
            [Copying(self._client, random.Random(f"{self._plan.seed} copying"), self._ledger)]
            if self._plan.transactions
            else []
        )
        sharing = (
            [Sharing(self._client, self._cluster, has_backoff=self._plan.backoff)]
            if self._plan.sharing
            else []
        )
        for one in sharing:
            await one.prepare(admin)
        owners, guests = await self._permitted(admin)
        others = [
            one.run(until_s=until_s)
            for one in (
                churn,
                configurer,
                deleter,
                eraser,
                *movers,
                *copying,
                *sharing,
                *owners,
                *guests,
            )
        ]
        await asyncio.gather(self._run_faults(), *others, *self._workload(until_s))
        finals = [
            Consumer(*self._client("final"), topic=TOPIC, partition=partition)
            for partition in range(PARTITIONS)
        ]
        finals += [self._rack_aware_consumer(partition) for partition in range(PARTITIONS)]
        finals.append(StampedConsumer(*self._client("final"), topic=STAMPED, partition=0))
        finals.append(TrimmedReader(*self._client("final"), starts=self._starts))
        finals += [
            RareReader(*self._client("final"), partition=partition)
            for partition in range(RARE_PARTITIONS)
        ]
        table = TableReader(*self._client("final"), ledger=self._ledger)
        strict = [StayingReader(*self._client("final")), DoublingReader(*self._client("final"))]
        async with asyncio.timeout(RECOVERY_S_MAX):
            await cluster.wait_until_whole()
            for mover in movers:
                await mover.finish()
            ends = [
                (TRIMMED, 0),
                *((TOPIC, number) for number in range(PARTITIONS)),
                *((RARE, number) for number in range(RARE_PARTITIONS)),
            ]
            await asyncio.gather(*(self._write_once(topic, partition) for topic, partition in ends))
            for one in (*copying, *owners):
                await one.finish()
            for one in sharing:
                watch.problems += await one.finish()
            # From here on no deposed leader believes that it still leads.
            await watch.wait_for_metadata()
            await asyncio.gather(
                *(final.read_to_end() for final in (*finals, *strict)),
                churn.read_to_end(),
                table.read_to_end(),
                eraser.read_to_end(),
            )
            for guest in guests:
                await guest.try_all()
            deleted_offset = await deleter.finish()
        await self._starts.check_end(deleted_offset)
        for task in watching:
            if not task.cancel():
                task.result()  # A checker that has raised must fail the run.
        exists = CHURN in cluster.newest.topics
        if (churn.name and not exists) or (exists and not churn.name and churn.is_settled):
            watch.problems.append(f"topic lost: {CHURN} should {'' if churn.name else 'not '}exist")
        watch.problems += await standbys.wait_until_warm(cluster)
        await watch.check_end()
        watch.problems += configurer.check_end(cluster)

    async def _run_faults(self) -> None:
        """Run the plan's faults and wait for the cluster to recover.

        Then clients finish quickly: an idle cluster costs CPU time, too.
        """
        with contextlib.ExitStack() as stack:
            if self._plan.damage:
                operator = Admin(*self._client("operator"))
                stack.enter_context(consenting(self._cluster, self._wounds, operator))
            await self._nemesis.run()
            async with asyncio.timeout(RECOVERY_S_MAX):
                await self._cluster.wait_until_whole()
        await self._damage.scrub()
        self._tempo.is_over = True

    def _workload(self, until_s: float) -> list[Coroutine[Any, Any, None]]:
        work: list[Coroutine[Any, Any, None]] = []
        for partition in range(PARTITIONS):
            # Each partition has two producers with acks=all, one of them idempotent, and a third
            # one with acks=1, acks=0 or acks=all.
            for acks, idempotent in (
                (-1, True),
                (-1, False),
                *(((1, False), (0, False), (-1, True))[partition : partition + 1]),
            ):
                producer = Producer(
                    *self._client("producer"),
                    topic=TOPIC,
                    partition=partition,
                    acks=acks,
                    idempotent=idempotent,
                )
                if acks == 1 and self._plan.durable:
                    producer.promise = "all"
                work.append(producer.run(until_s=until_s))
            consumer = LoneConsumer(
                *self._client("consumer"),
                topic=TOPIC,
                partition=partition,
                group=f"group-{partition}",
            )
            work.append(consumer.run(until_s=until_s))
        members: list[Member | ConsumerMember] = [
            Member(*self._client("member"), group="members", topic=TOPIC, partitions=PARTITIONS)
            for _ in range(MEMBERS)
        ]
        members += (
            ConsumerMember(
                *self._client("consumer"), group="consumers", topic=TOPIC, by_regex=one == 0
            )
            for one in range(MEMBERS)
        )
        groups = [(f"group-{partition}", [(TOPIC, partition)]) for partition in range(PARTITIONS)]
        groups += (
            (group, [(TOPIC, partition) for partition in range(PARTITIONS)])
            for group in ("members", "consumers")
        )
        others = (
            Auditor(*self._client("auditor"), groups=groups),
            AlterPartitionProbe(
                self._cluster, self._recorder, random.Random(f"{self._plan.seed} probe")
            ),
        )
        work += self._data_path(until_s)
        work += self._trimmed(until_s)
        if self._plan.disks:
            work.append(
                DirectoryMover(self._cluster, random.Random(f"{self._plan.seed} directories")).run(
                    until_s=until_s
                )
            )
        for partition in range(RARE_PARTITIONS):
            work.append(
                PausingProducer(
                    *self._client("pausing"), partition=partition, cluster=self._cluster
                ).run(until_s=until_s)
            )
        work.append(TableWriter(*self._client("table"), ledger=self._ledger).run(until_s=until_s))
        work.append(TableReader(*self._client("table"), ledger=self._ledger).run(until_s=until_s))
        work.append(TableNoise(*self._client("noise")).run(until_s=until_s))
        work += [
            reader(*self._client("strict")).run(until_s=until_s)
            for reader in (StayingReader, DoublingReader)
        ]
        if self._plan.damage:
            work.append(PolicySwitcher(*self._client("policy")).run(until_s=until_s))
        return work + [member.run(until_s=until_s) for member in (*members, *others)]

    def _data_path(self, until_s: float) -> list[Coroutine[Any, Any, None]]:
        """Return the clients of `readers.py`.

        Some read from followers. The others use the topic with its own compression type and
        LogAppendTime.
        """
        work = [
            self._rack_aware_consumer(partition).run(until_s=until_s)
            for partition in range(PARTITIONS)
        ]
        for acks, idempotent in ((-1, True), (1, False)):
            producer = Producer(
                *self._client("producer"),
                topic=STAMPED,
                partition=0,
                acks=acks,
                idempotent=idempotent,
            )
            producer.padding_bytes = PADDING_BYTES
            work.append(producer.run(until_s=until_s))
        consumer = StampedConsumer(*self._client("consumer"), topic=STAMPED, partition=0)
        return [*work, consumer.run(until_s=until_s)]

    def _trimmed(self, until_s: float) -> list[Coroutine[Any, Any, None]]:
        """Return the clients of the topic whose first records are deleted."""
        work = [TrimmedReader(*self._client("trimmed"), starts=self._starts).run(until_s=until_s)]
        for acks, idempotent in ((-1, True), (1, False)):
            producer = Producer(
                *self._client("trimmed"),
                topic=TRIMMED,
                partition=0,
                acks=acks,
                idempotent=idempotent,
            )
            producer.pause_ms_max = TRIMMED_PAUSE_MS_MAX
            work.append(producer.run(until_s=until_s))
        return work

    def _rack_aware_consumer(self, partition: int) -> RackAwareConsumer:
        """Return a consumer in the rack of a node that may host a replica."""
        rack = rack_of(self._cluster.node_ids[partition % len(self._cluster.node_ids)])
        consumer = RackAwareConsumer(
            *self._client("near"), topic=TOPIC, partition=partition, rack=rack
        )
        self._rack_aware.append(consumer)
        return consumer

    async def _write_once(self, topic: str, partition: int) -> None:
        await Producer(
            *self._client("last"), topic=topic, partition=partition, acks=-1, idempotent=True
        ).send_until_acknowledged()

    def _movers(self, watch: Watch) -> list[Reassigner]:
        if not self._plan.moves:
            return []
        moved = [TopicPartition(TOPIC, partition) for partition in range(PARTITIONS)] + [
            TopicPartition("__consumer_offsets", 0)
        ]
        return [Reassigner(self._cluster, watch.moves, self._client("mover"), partitions=moved)]

    async def _permitted(self, admin: Admin) -> tuple[list[Owner], list[Guest]]:
        if not self._plan.permissions:
            return [], []
        await admin.create_topic(permissions.TOPIC, partitions=1, replicas=3, configs={})
        return [Owner(*self._client("owner"))], [
            Guest(*self._client(permissions.GUEST), permissions=self._permissions)
        ]

    def _client(self, kind: str) -> tuple[str, Any, Any, Recorder, random.Random, _Oracle, Tempo]:
        self._client_count += 1
        name = f"{kind}{self._client_count}"
        rng = random.Random(f"{self._plan.seed} {name}")
        return (
            name,
            self._cluster.network.view(name),
            self._cluster.bootstrap_ports,
            self._recorder,
            rng,
            self._oracle,
            self._tempo,
        )


class _Oracle:
    """Implements `clients.Oracle`."""

    def __init__(self, cluster: FragileCluster, wounds: Wounds) -> None:
        self._cluster = cluster
        self._wounds = wounds
        self._marks: dict[TopicPartition, int] = {}

    def judge_of_fetch(
        self, port: int, topic: str, partition: int, offset: int
    ) -> Callable[[bytes], bool]:
        name = TopicPartition(topic, partition)
        node_id = self._cluster.node_at(port)
        could_mislead = self._wounds.can_mislead(name, node_id)
        wound_count = len(self._wounds.of(name, node_id))

        def is_usable(content: bytes) -> bool:
            wounds = self._wounds.of(name, node_id)
            if not wounds:
                return True  # So anything wrong is a problem.
            batches = stored.batches_in(content)
            if any(batch.is_placeholder for batch in batches) and name not in self._wounds.given_up:
                self._cluster.failures.append(
                    f"missing records skipped: node {node_id} has sent a placeholder of {name} "
                    f"from offset {offset}"
                )
            if could_mislead or len(wounds) > wound_count:
                return False
            if stored.size_of(batches) != len(content):
                return False
            if (
                self._wounds.is_compacted(name)
                or name in self._wounds.given_up
                or stored.is_dense(batches, offset)
            ):
                return True
            # Consumers get no placeholders, so only the disk shows that a gap is one.
            on_disk = (
                batch for _, whole in self._wounds.whole_segments(node_id, name) for batch in whole
            )
            # Changed bytes can lead an unchecked read past a batch. Lost bytes must not.
            are_only_losses = all(wound.harm.kind not in harms.CHANGES for wound in wounds)
            if are_only_losses or any(
                batch.is_placeholder and offset < batch.end_offset < batches[-1].end_offset
                for batch in on_disk
            ):
                self._cluster.failures.append(
                    f"missing records skipped: node {node_id} has passed a gap in {name} "
                    f"from offset {offset}"
                )
            return False

        return is_usable

    def runs(self, port: int) -> bool:
        return self._cluster.is_ready(self._cluster.node_at(port))

    def mark(self, topic: str, partition: int) -> int:
        name = TopicPartition(topic, partition)
        highest = self._marks.get(name, 0)
        for node in self._cluster.nodes.values():
            if node.broker is not None:
                with contextlib.suppress(ApiError):
                    highest = max(highest, node.broker.replicas.high_watermark(name))
        self._marks[name] = highest
        return highest

    def topic_id(self, topic: str) -> uuid.UUID | None:
        known = self._cluster.newest.topics.get(topic)
        return None if known is None else known.topic_id

    def epoch_at(self, port: int, topic: str, partition: int) -> int:
        node = self._cluster.nodes.get(self._cluster.node_at(port))
        known = None if node is None else node.image.partition(TopicPartition(topic, partition))
        return -1 if known is None else known.leader_epoch

    def is_deposed(self, port: int, topic: str, partition: int) -> bool:
        newest = self._cluster.newest.partition(TopicPartition(topic, partition))
        return newest is not None and self.epoch_at(port, topic, partition) < newest.leader_epoch
