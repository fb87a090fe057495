"""Simulates a cluster with tiered topics.

The usual faults go on, the store has its own, and replicas move between brokers and disks.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import Coroutine
from typing import Any, Final

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerUnreachable
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster import logged, plans
from tests.simulation.cluster.archive.plans import SETTINGS, configs_of, tiered
from tests.simulation.cluster.archive.watch import METADATA, TierWatch
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import EARLIEST, Admin, Client, Gone, OutOfRange, Producer
from tests.simulation.cluster.copies import ORDERS, PARTITIONS, CommittedConsumer, Inspector, Writer
from tests.simulation.cluster.damage.plans import with_scrubs
from tests.simulation.cluster.directory_mover import DirectoryMover
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.reassigner import Reassigner
from tests.simulation.cluster.simulate import RECOVERY_S_MAX, Outcome, Run

CAPPED: Final = "capped"
CAPPED_BYTES: Final = 1500
TRIMMED: Final = "trimmed"
# It is not tiered, and its first records are deleted like those of TRIMMED.
COPIED: Final = "copied"
SWITCHED: Final = "switched"  # It is tiered at times, and keeps all its records on the disks.
RETENTION_BYTES: Final = {ORDERS: -1, CAPPED: CAPPED_BYTES, TRIMMED: -1, COPIED: -1, SWITCHED: -1}
PLACES: Final = (
    *(TopicPartition(ORDERS, number) for number in range(PARTITIONS)),
    TopicPartition(CAPPED, 0),
    TopicPartition(TRIMMED, 0),
)
BACKED_UP: Final = (TopicPartition(COPIED, 0), TopicPartition(SWITCHED, 0))
MODES: Final = (("true", "false"), ("true", "true"), ("false", "false"))
PLAIN: Final = {"segment.bytes": "1024", "remote.log.delete.on.disable": "true"}
OUTAGE: Final = "failed, and is tried again"
NO_OUTAGE: Final = ("names no segment", "the log on this broker is damaged")


def run_plan(drawn: plans.Plan) -> Outcome:
    outcome = virtual_time.run(TieredRun(drawn).run())
    return dataclasses.replace(
        outcome, problems=tuple(problem for problem in outcome.problems if not is_outage(problem))
    )


def simulate(
    seed: int,
    *,
    faults_until_s: float = plans.FAULTS_UNTIL_S,
    windows: bool = False,
    damage: bool | None = None,
) -> Outcome:
    drawn = with_scrubs(
        tiered(plans.plan(seed, until_s=faults_until_s, windows=windows)), damage=damage
    )
    return run_plan(dataclasses.replace(drawn, permissions=False, sharing=False))


def is_outage(problem: str) -> bool:
    """Nodes log an error while the store or `__remote_log_metadata` can't be used."""
    return (
        problem.startswith(logged.CHECKER)
        and OUTAGE in problem
        and not any(words in problem for words in NO_OUTAGE)
    )


class Rereader(CommittedConsumer):
    """Reads committed records from the start, again and again, with small and large fetches."""

    def __init__(self, *args: Any, place: TopicPartition, tiers: TierWatch) -> None:
        super().__init__(*args, topic=place.topic, partition=place.partition)
        self._place = place
        self._tiers = tiers
        # The checker of histories would take deleted records for lost ones.
        if place.topic != ORDERS:
            self.recorder = Recorder(asyncio.get_running_loop())

    async def fetch_from(self, port: int, *, rack: str = "") -> Fields:
        self.partition_bytes_max = self.rng.choice((1, 300, 1 << 20))
        try:
            found = await super().fetch_from(port, rack=rack)
        except OutOfRange:
            if not self.oracle.is_deposed(port, *self._place):
                self._tiers.check_out_of_range(self._place, self.position)
            self._seek(await self.offset_at(EARLIEST, port))
            raise
        self._tiers.check_fetched(self._place, self.position, bytes(found.records or b""))
        return found

    async def after_poll(self) -> None:
        if self.rng.random() < 0.15:
            self._seek(self.rng.choice((0, self.rng.randint(0, self.position))))

    def _seek(self, offset: int) -> None:
        self.position = offset
        self.recorder.end(self.recorder.invoke("reposition", self.process), "ok")

    async def read_rest(self) -> None:
        """Read all that is left of a log whose start moves."""
        self._seek(0)
        while self.position < self._tiers.end_of(self._place):
            if not await self.poll():
                await self.pause()


class Trimmer(Client):
    """Deletes the first records of a topic, up to any offset."""

    async def run(self, tiers: TierWatch, topic: str, *, until_s: float) -> None:
        place = TopicPartition(topic, 0)
        while asyncio.get_running_loop().time() < until_s:
            await asyncio.sleep(self.rng.uniform(0, 6))
            tiers.deleted[place] = self.rng.randint(
                tiers.deleted[place], max(tiers.deleted[place], tiers.end_of(place))
            )
            await self._delete(place, tiers.deleted[place])

    async def _delete(self, place: TopicPartition, offset: int) -> bool:
        """Return True if the request is acknowledged."""
        topics = [{"name": place.topic, "partitions": [{"partition_index": 0, "offset": offset}]}]
        self.forget_leader(*place)
        with contextlib.suppress(Gone, PeerUnreachable):
            answer = await self.ask(
                await self.leader_port(*place),
                ApiKey.DELETE_RECORDS,
                {"topics": topics, "timeout": 1000},
            )
            return not answer.topics[0].partitions[0].error_code
        return False

    async def finish(self, tiers: TierWatch, topic: str) -> None:
        """Delete one more record.

        Then all replicas have the same start, even if the last request has failed.
        """
        place = TopicPartition(topic, 0)
        tiers.deleted[place] += 1
        while not await self._delete(place, tiers.deleted[place]):
            await self.pause()


class Switcher(Client):
    """Switches tiered storage on and off for the topic SWITCHED.

    Its backup and its remote segments then take over from each other.
    """

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            await asyncio.sleep(self.rng.uniform(0, 6))
            values = zip(
                ("remote.storage.enable", "remote.log.copy.disable"),
                self.rng.choice(MODES),
                strict=True,
            )
            configs = [
                {"name": name, "value": value, "config_operation": 0} for name, value in values
            ]
            with contextlib.suppress(Gone, PeerUnreachable):
                await self.ask_anyone(
                    ApiKey.INCREMENTAL_ALTER_CONFIGS,
                    {
                        "resources": [
                            {"resource_type": 2, "resource_name": SWITCHED, "configs": configs}
                        ]
                    },
                )


class TieredRun(Run):
    settings = tuple(SETTINGS.items())

    async def _run_cluster(self, watch: Watch) -> None:
        loop = asyncio.get_running_loop()
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        admin = Admin(*self._client("admin"))
        tiers = TierWatch(cluster, RETENTION_BYTES, untiered=BACKED_UP)
        for topic, size_bytes in RETENTION_BYTES.items():
            configs = (PLAIN if topic in (COPIED, SWITCHED) else configs_of(self._plan)) | {
                "min.insync.replicas": "2",
                "retention.bytes": str(size_bytes),
            }
            await admin.create_topic(
                topic, partitions=PARTITIONS if topic == ORDERS else 1, replicas=3, configs=configs
            )
        mover = Reassigner(
            cluster, watch.moves, self._client("mover"), partitions=[*PLACES, *BACKED_UP, METADATA]
        )
        mover.replicas_min = 3  # Otherwise the brokers add replicas to their own topic.
        tiers.intact_end_of = self._wounds.intact_end_of
        self._wounds.before_harm.append(tiers.look)
        watching = loop.create_task(watch.run())
        with tiers.watching():
            self._tempo.begin(loop.time())
            until_s = loop.time() + self._plan.until_s
            await asyncio.gather(
                self._run_faults(),
                mover.run(until_s=until_s),
                *self._tiered_workload(tiers, until_s),
            )
            async with asyncio.timeout(RECOVERY_S_MAX):
                await mover.finish()
                await cluster.wait_until_whole()
                await asyncio.gather(*(self._write_once(*place) for place in (*PLACES, *BACKED_UP)))
                await watch.wait_for_metadata()
                await Inspector(*self._client("inspector"), groups={}).wait_until_stable(ORDERS)
                await tiers.check_end()
                # No later segment tells a restore of this.
                await Trimmer(*self._client("trimmer")).finish(tiers, TRIMMED)
                await tiers.check_backup()
                await Trimmer(*self._client("trimmer")).finish(tiers, COPIED)
                finals = [
                    Rereader(*self._client("final"), place=place, tiers=tiers) for place in PLACES
                ]
                await asyncio.gather(
                    *(
                        final.read_to_end() if final.topic == ORDERS else final.read_rest()
                        for final in finals
                    )
                )
        watching.cancel()
        tiers.check_acknowledged(self._recorder.operations)
        self._nemesis.kinds["segments that left a disk"] = tiers.dropped_count
        await watch.check_end()

    def _tiered_workload(self, tiers: TierWatch, until_s: float) -> list[Coroutine[Any, Any, None]]:
        clients: list[Any] = [
            Writer(*self._client("writer"), transactional_id=f"writer {is_old}", is_old=is_old)
            for is_old in (True, False)
        ]
        for topic, partition in (*PLACES[PARTITIONS - 1 :], *BACKED_UP):
            clients.append(
                Producer(
                    *self._client("producer"),
                    topic=topic,
                    partition=partition,
                    acks=-1,
                    idempotent=True,
                )
            )
        clients += (Rereader(*self._client("reader"), place=place, tiers=tiers) for place in PLACES)
        if self._plan.disks:
            clients.append(
                DirectoryMover(self._cluster, random.Random(f"{self._plan.seed} directories"))
            )
        clients.append(Switcher(*self._client("switcher")))
        trimming = (
            Trimmer(*self._client("trimmer")).run(tiers, topic, until_s=until_s)
            for topic in (TRIMMED, COPIED)
        )
        return [
            tiers.check_early_backups(until_s=until_s),
            *trimming,
            *(client.run(until_s=until_s) for client in clients),
        ]
