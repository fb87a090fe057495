"""Simulates one cluster with an operator.

Events and faults come first, then the repairs that a careful operator makes, then the checks.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections import Counter
from collections.abc import AsyncIterator, Generator
from typing import Any, Final
from unittest import mock

from raftlog.base.ids import DIRECTORY_LOST, DIRECTORY_UNASSIGNED, REMOTE_METADATA_TOPIC
from raftlog.node.broker.cluster import metadata_fetcher
from raftlog.node.controller import controller
from raftlog.node.core.metadata.image import MetadataImage, Partition
from raftlog.node.core.metadata.replay import apply_in_slices
from raftlog.ops.chaos.checking.histories import Verdict
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster import hangs, logged
from tests.simulation.cluster.archive import plans as archive_plans
from tests.simulation.cluster.checkers import same_images
from tests.simulation.cluster.operating.commands import ORDERS, PAIRS, UNCLEAN, Commands
from tests.simulation.cluster.operating.events import Operator, until
from tests.simulation.cluster.operating.losses import Place
from tests.simulation.cluster.operating.machines import Machines, node_of
from tests.simulation.cluster.operating.plans import OperatorPlan, plan
from tests.simulation.cluster.operating.segments import Stored
from tests.simulation.cluster.operating.traffic import Reader, Writer
from tests.simulation.cluster.plans import DURABLE, FAULTS_UNTIL_S
from tests.simulation.cluster.simulate import RECOVERY_S_MAX, Outcome

# The cluster gets this long for clean leader elections, and a replaced process to stop.
BY_ITSELF_S_MAX: Final = 30.0
CONSENT_EVERY_S: Final = 5.0
REMOTE_ONLY: Final = "replicas with records only in the archive"
# After these events the cluster may be unable to prove that a replica is complete.
DOUBTS: Final = frozenset(
    {
        "disk swapped for an empty one",
        "disk restored",
        "old disk comes back",
        "replaced process wakes up",
        "two processes with one id",
        "unregister",
        "one disk fails",
    }
)


def simulate(
    seed: int,
    *,
    faults_until_s: float = FAULTS_UNTIL_S,
    windows: bool = False,
    is_tiered: bool = False,
) -> Outcome:
    drawn = plan(seed, until_s=faults_until_s, windows=windows)
    return run_plan(archive_plans.tiered(drawn) if is_tiered else drawn)


def run_plan(plan: OperatorPlan) -> Outcome:
    run = Run(plan)
    with (
        hangs.watching(run.now_s, run.report),
        mock.patch.object(controller, "apply_in_slices", run.replay),
        mock.patch.object(metadata_fetcher, "apply_in_slices", run.replay),
    ):
        virtual_time.run(run.run())
    return run.outcome()


class Run:
    def __init__(self, plan: OperatorPlan) -> None:
        self._plan = plan
        self._images: dict[int, MetadataImage] = {}
        self._writers: dict[Place, asyncio.Task[None]] = {}
        self._read: dict[Place, list[Stored]] = {}
        self._are_elections_clean = True
        # Replicas that restarted as members of the ISR. Their disk may be a stale clone.
        self._unproven: set[tuple[Place, int]] = set()
        self._with_removed_replica: set[Place] = set()
        # The winners of the operator's unclean elections, until a follower has caught up.
        self._on_consent: dict[Place, int] = {}
        # The controller epoch in which a restarted replica last left the ISR. Only that controller
        # knows that the replica had all records, until the partition has no leader.
        self._proof_epochs: dict[Place, int] = {}
        self._with_lost_proof: set[Place] = set()

    async def run(self) -> None:
        settings = {"min.insync.replicas": str(self._plan.min_isr)} | (
            DURABLE if self._plan.durable else {}
        )
        settings |= {} if self._plan.local_bytes is None else archive_plans.SETTINGS
        cluster = self._cluster = Machines(self._plan, settings)
        cluster.on_image = self._image_seen
        self._operator = Operator(cluster, self._plan)
        self._commands = Commands(cluster, self._plan, "operator")
        try:
            with logged.watching(cluster.failures.append, only_tracebacks=True):
                async with self._in_time("no recovery", self._plan.until_s + 1.5 * RECOVERY_S_MAX):
                    await self._run_cluster()
                for task in self._writers.values():
                    task.cancel()
                await asyncio.gather(*map(self._write_and_read, cluster.places()))
                logs = [
                    log
                    for node in cluster.nodes.values()
                    if node.logs is not None
                    for log in node.logs.logs.values()
                ]
                self._operator.kinds += Counter(
                    REMOTE_ONLY for log in logs if log.log_start_offset < log.local_start_offset
                )
        finally:
            cluster.wake_all()
        cluster.failures += cluster.losses.check(
            self._read, are_elections_clean=self._are_elections_clean
        )

    def replay(
        self, before: MetadataImage, records: Any, **options: Any
    ) -> Generator[None, None, tuple[MetadataImage, Any]]:
        """Replay metadata for a node.

        Partitions that are added to an empty image come from a snapshot, which may lack their
        elections.
        """
        records = records if before.offset else list(records)
        image, delta = yield from apply_in_slices(before, records, **options)
        if not before.offset and any(
            getattr(record, "elections", ()) is None for record in records
        ):
            self._cluster.losses.snapshot_epochs |= Counter(
                {str(place): one.leader_epoch for place, one in self._cluster.places(image).items()}
            )
        return image, delta

    def now_s(self) -> float:
        return self._cluster.loop.time()

    def report(self, problem: str) -> None:
        self._cluster.failures.append(problem)

    def outcome(self) -> Outcome:
        cluster = self._cluster
        verdict = Verdict(
            (), 0, len(cluster.losses.acknowledged), sum(map(len, self._read.values()))
        )
        trace = tuple(f"{time_s:9.3f} {text}" for time_s, text in cluster.events)
        return Outcome(
            self._plan,
            tuple(cluster.failures),
            verdict,
            trace,
            cluster.loop.time(),
            self._operator.kinds,
        )

    async def _run_cluster(self) -> None:
        cluster = self._cluster
        for machine in cluster.node_ids:
            cluster.start(machine)
        await cluster.wait_until_ready()
        for topic in (ORDERS, PAIRS):
            await self._commands.create(topic)
        await self._operator.run()
        await self._check_what_needs_no_operator()
        await self._repair()

    async def _write_and_read(self, place: Place) -> None:
        """Write once more, so that all committed records can be read, and read them."""
        writer = Writer(self._cluster, place)
        async with self._in_time(f"partition unusable: {place}", BY_ITSELF_S_MAX):
            while not await writer.write():
                await writer.pause()
            self._read[place] = await Reader(f"reader of {place}", self._cluster).read(place)

    @contextlib.asynccontextmanager
    async def _in_time(self, problem: str, seconds: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(seconds):
                yield
        except TimeoutError:
            self._cluster.failures.append(
                f"{problem}: at {self._cluster.loop.time():.1f} s; {self._what_is_missing()}"
            )

    async def _check_what_needs_no_operator(self) -> None:
        """A replaced process stops.

        A durable cluster gets its leaders back, also without one of its machines.
        """
        cluster = self._cluster
        operator = self._operator
        has_stopped = await until(
            lambda: not set(operator.woken) & set(cluster.running), seconds_max=BY_ITSELF_S_MAX
        )
        # Otherwise it may reach nobody who could tell it.
        if not has_stopped and "all addresses change" not in operator.kinds:
            cluster.failures.append(
                f"replaced process goes on: one of machines {operator.woken}, "
                f"{BY_ITSELF_S_MAX:g} s after all faults"
            )
        for machine in operator.woken:
            await cluster.kill(machine)
        is_proven = (
            self._plan.durable
            and not DOUBTS & operator.kinds.keys()
            and (operator.dead is None or self._plan.min_isr > 1)
        )
        if is_proven and not await until(
            lambda: all(map(self._needs_operator, self._leaderless())),
            seconds_max=BY_ITSELF_S_MAX,
        ):
            cluster.failures.append(f"no leader in a durable cluster: {self._what_is_missing()}")

    def _needs_operator(self, place: Place) -> bool:
        return place in self._with_lost_proof or self._has_lost_only_copy(place)

    def _has_lost_only_copy(self, place: Place) -> bool:
        return (
            place in self._on_consent
            and self._cluster.machine_of(self._on_consent[place]) == self._operator.dead
        )

    async def _repair(self) -> None:
        """Replace the dead machine.

        Once all replicas are back, agree to unclean elections: they can lose nothing that still
        exists.
        """
        cluster = self._cluster
        await self._operator.replace_dead()
        while not await until(cluster.is_whole, seconds_max=CONSENT_EVERY_S):
            await self._operator.attend()
            if all(map(cluster.is_current, cluster.node_ids)):
                await self._commands.elect(self._leaderless(), UNCLEAN)
                await self._elect_for_the_catalog()

    async def _elect_for_the_catalog(self) -> None:
        topic = self._cluster.newest.topics.get(REMOTE_METADATA_TOPIC)
        if topic is not None and topic.partitions[0].leader < 0:
            await self._commands.elect([Place(topic.name, 0, topic.topic_id)], UNCLEAN)

    def _leaderless(self) -> list[Place]:
        cluster = self._cluster
        return [
            place
            for place, state in cluster.places().items()
            if state.leader < 0 or not cluster.is_current(cluster.machine_of(state.leader))
        ]

    def _what_is_missing(self) -> str:
        cluster = self._cluster
        down = [
            f"machine {machine} is not up"
            for machine in cluster.node_ids
            if not (cluster.has_its_vote(machine) and cluster.is_current(machine))
        ]
        lacking = [
            f"{place} has {_state(state)}"
            for place, state in cluster.places().items()
            if len(state.isr) < len(state.replicas)
        ]
        return "; ".join(down + lacking)

    def _image_seen(self, machine: int, image: MetadataImage) -> None:
        """Compare the nodes' images, follow elections, and start a writer per new partition."""
        cluster = self._cluster
        if not same_images(self._images.setdefault(image.offset, image), image):
            cluster.failures.append(
                f"images differ: on machine {machine} at metadata offset {image.offset}"
            )
        if image.offset <= cluster.newest.offset:
            return
        before = cluster.places()
        known = cluster.newest.brokers
        restarted = {
            node_id
            for node_id, broker in image.brokers.items()
            if node_id in known and known[node_id].epoch != broker.epoch
        }
        ports = {end.port for broker in image.brokers.values() for end in broker.endpoints.values()}
        cluster.losses.displaced |= {
            node_of(twin) for twin in cluster.twins if cluster.port_of(twin) in ports
        }
        for place, state in cluster.places(image).items():
            if place not in self._writers:
                self._writers[place] = cluster.loop.create_task(
                    Writer(cluster, place).run(), context=contextvars.Context()
                )
            if (former := before.get(place)) != state:
                cluster.note(f"{place}: {_state(state)}")
            if former is not None:
                self._follow_elections(place, former, state, restarted)
                self._follow_proof(place, former, state, restarted, controller_epoch=image.epoch)
            for node_id in state.replicas:
                is_new = (
                    former is None
                    or node_id not in former.replicas
                    or former.directory_of(node_id) == DIRECTORY_UNASSIGNED
                )
                if (
                    is_new
                    and state.directory_of(node_id) == DIRECTORY_LOST
                    and cluster.machine_of(node_id) in cluster.disk_faults
                ):
                    cluster.failed_to_create.add(cluster.machine_of(node_id))

    def _follow_proof(
        self,
        place: Place,
        former: Partition,
        state: Partition,
        restarted: set[int],
        *,
        controller_epoch: int,
    ) -> None:
        """Note the manual's "second failure": the controller changed before it fenced a leader."""
        if state.leader < 0:
            if self._proof_epochs.pop(place, controller_epoch) != controller_epoch:
                self._with_lost_proof.add(place)
            return
        self._with_lost_proof.discard(place)
        if len(state.isr) >= self._plan.min_isr:
            self._proof_epochs.pop(place, None)
        elif restarted.intersection(former.isr):
            self._proof_epochs[place] = controller_epoch

    def _follow_elections(
        self, place: Place, former: Partition, state: Partition, restarted: set[int]
    ) -> None:
        self._unproven |= {
            (place, node_id)
            for node_id in former.isr
            if node_id in restarted and node_id in (*state.isr, *state.elr)
        }
        if state.leader_epoch != former.leader_epoch and state.leader > 0:
            is_eligible = state.leader in (*former.isr, *former.elr, *former.adding)
            self._are_elections_clean &= (
                is_eligible
                and not state.recovery_state
                and (place, state.leader) not in self._unproven
            )
            if not is_eligible and place in self._cluster.losses.consents:
                self._on_consent[place] = state.leader
        if len(state.isr) > 1:
            self._on_consent.pop(place, None)
        # It has caught up with a leader.
        self._unproven -= {(place, node_id) for node_id in state.isr if node_id not in former.isr}
        has_one_copy = len(state.isr) < min(2, len(state.replicas))
        if set(former.replicas) - set(state.replicas):
            self._with_removed_replica.add(place)
            # The operator has asked for it, so it is enough that the records are set aside.
            if has_one_copy:
                self._cluster.losses.consents.add(place)
        if place in self._with_removed_replica and has_one_copy:
            self._are_elections_clean = False  # The removed replica may have the last copy.


def _state(state: Partition) -> str:
    replicas = " ".join(
        f"{node_id}/{directory.hex[-4:]}"
        for node_id, directory in zip(state.replicas, state.directories, strict=True)
    )
    return (
        f"leader {state.leader} in epoch {state.leader_epoch}, replicas {replicas}, "
        f"ISR {state.isr}, ELR {state.elr}, last {state.last_known_elr}"
    )
