"""Measure real controllers under hundreds of simulated brokers.

The results are their memory, and the time for creating partitions, a failover and a start.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import itertools
import logging
import sys
import time
from collections.abc import AsyncIterator, Mapping
from typing import Final

from clusters.local_cluster import LocalCluster, Node, cpu_s, memory_bytes

from benchmarks.cluster import measure_and_print
from benchmarks.measures import MEBIBYTE, Measure
from benchmarks.simulated_brokers import Fleet, until
from raftlog.base.errors import RaftlogError
from raftlog.base.system.loops import new_fast_loop
from raftlog.clients.children.processes import kill_processes, start_process
from raftlog.clients.connection.errors import ClientError
from raftlog.node.server.run import GC_THRESHOLDS
from raftlog.ops.local.files.node_files import (
    DATA_DIRECTORY,
    found_cluster_id,
    node_settings,
    read_properties,
)
from raftlog.ops.local.ports import free_ports

PER_MACHINE: Final = 16
MACHINES_MIN: Final = 4
TOPIC_PARTITIONS: Final = 100
TOPICS_PER_REQUEST: Final = 90
IDLE_S: Final = 2.0
SESSION_S: Final = 4.5  # A new controller has fenced the brokers that have not found it by then.
BROKER_ID: Final = 100
HOLD: Final = "kafka_server_event_loop_hold_max_seconds"


class Controllers(LocalCluster):
    """Nodes that are only controllers."""

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        own = (
            {"process.roles": "controller", "listeners": settings["listeners"].partition(",")[2]}
            if node.node_id in self.nodes
            else {}
        )
        super().prepare(node, {**settings, **own}, cluster_id=cluster_id)


class Trial:
    """One run. Each step adds its rows to `measures` as soon as it has them."""

    def __init__(self, cluster: Controllers, measures: list[Measure], *, brokers: int) -> None:
        first = cluster.nodes[1]
        self._cluster = cluster
        self._measures = measures
        self._voters = read_properties(first.config)["controller.quorum.voters"]
        cluster_id = found_cluster_id(first.directory / DATA_DIRECTORY) or ""
        self._per_machine = min(PER_MACHINE, brokers // MACHINES_MIN)
        self._fleet = Fleet(
            voters=self._voters,
            cluster_id=cluster_id,
            brokers=brokers,
            per_machine=self._per_machine,
        )
        self._probes = (f"probe-{number}" for number in itertools.count())

    def _add(self, what: str, unit: str, *samples: float, target: str = "") -> None:
        self._measures.append(Measure(what, unit, target, list(samples)))

    def _pids(self) -> dict[int, int]:
        return {
            node.node_id: node.process.pid
            for node in self._cluster.nodes.values()
            if node.process is not None and node.running
        }

    @contextlib.asynccontextmanager
    async def _step(self, what: str) -> AsyncIterator[None]:
        """Measure the duration of the context, and the controller's CPU time in it.

        The controller is the one that is active at the end.
        """
        print(f"{what} …", file=sys.stderr, flush=True)
        before_s = {pid: cpu_s(pid) for pid in self._pids().values()}
        started_s = time.monotonic()
        yield
        self._add(what, "s", time.monotonic() - started_s)
        active = self._pids()[self._fleet.controller]
        self._add(
            "  CPU time of the active controller", "s", cpu_s(active) - before_s.get(active, 0.0)
        )
        if self._fleet.problems:
            raise ClientError(self._fleet.problems[0])

    async def _look(self) -> None:
        """Record the controllers' memory, longest hold and wrong fencings since the last call."""
        pids = self._pids()
        fleet = self._fleet
        holds_ms = [
            1000 * await asyncio.to_thread(self._cluster.figure, node_id, HOLD) for node_id in pids
        ]
        self._add(
            "  memory (RSS) per controller",
            "MiB",
            *(memory_bytes(pid) / MEBIBYTE for pid in pids.values()),
        )
        self._add(
            "  longest hold of the event loop since its start, per controller", "ms", *holds_ms
        )
        self._add("  running brokers that were fenced", "", fleet.wrongly_fenced, target="0")
        fleet.wrongly_fenced = 0

    async def _decide(self) -> None:
        await self._fleet.create_topics([next(self._probes)], partitions=1)

    async def run(self, partitions: int) -> None:
        try:
            await self._fill(partitions)
            await self._lose_brokers()
            await self._start_real_broker()
            await self._lose_controllers()
        finally:
            await self._fleet.close()

    async def _fill(self, partitions: int) -> None:
        fleet = self._fleet
        await until(lambda: bool(fleet.metadata.image.features), "an active controller")
        async with self._step(
            f"{len(fleet.node_ids)} brokers start at once: until all are unfenced"
        ):
            await fleet.start(fleet.node_ids)
        names = [f"topic-{number}" for number in range(partitions // TOPIC_PARTITIONS)]
        async with self._step(
            f"creating {len(names) * TOPIC_PARTITIONS:,} partitions of 3 replicas, "
            f"in {len(names):,} topics"
        ):
            for first in range(0, len(names), TOPICS_PER_REQUEST):
                await fleet.create_topics(
                    names[first : first + TOPICS_PER_REQUEST], partitions=TOPIC_PARTITIONS
                )
        await self._look()

    async def _lose_brokers(self) -> None:
        fleet = self._fleet
        victims = fleet.machine(1)
        async with self._step("a broker dies: until its partitions have other leaders"):
            await fleet.kill(victims[:1])
        await fleet.start(victims[:1])
        await fleet.fill_isrs()
        async with self._step(
            f"a machine of {len(victims)} brokers dies: until its partitions have other leaders"
        ):
            await fleet.kill(victims)
        async with self._step("it starts again: until all ISRs are full, with nothing to copy"):
            await fleet.start(victims)
            await fleet.fill_isrs()
        await self._look()

    async def _start_real_broker(self) -> None:
        """Start a broker that has no replicas, so that it only needs the metadata."""
        fleet = self._fleet
        node = Node(BROKER_ID, free_ports(1)[0], self._cluster.directory / "broker")
        settings = node_settings(
            node_id=BROKER_ID,
            voters=self._voters,
            listener=node.address,
            data=node.directory / DATA_DIRECTORY,
            more={},
        )
        self._cluster.prepare(node, settings, cluster_id=fleet.cluster_id)
        process = node.process = start_process(self._cluster.command(node), node.log)

        def is_unfenced() -> bool:
            if not node.running:
                raise ClientError(f"the real broker has stopped; its log is {node.log}")
            return (
                BROKER_ID in fleet.metadata.image.brokers
                and not fleet.metadata.image.brokers[BROKER_ID].fenced
            )

        try:
            async with self._step("a real broker without replicas starts: until it is unfenced"):
                await until(is_unfenced, "the real broker")
            self._add("  CPU time of that broker", "s", cpu_s(process.pid))
            self._add("  memory (RSS) of that broker", "MiB", memory_bytes(process.pid) / MEBIBYTE)
        finally:
            kill_processes([process])

    async def _lose_controllers(self) -> None:
        cluster = self._cluster
        fleet = self._fleet
        if len(cluster.nodes) > 1:
            async with self._step("kill -9 of the active controller: until a topic is created"):
                await asyncio.to_thread(cluster.kill, fleet.controller)
                await self._decide()
            await asyncio.sleep(SESSION_S)
            await self._look()
        await asyncio.to_thread(kill_processes, [node.process for node in cluster.nodes.values()])
        async with self._step("all controllers start after kill -9: until a topic is created"):
            cluster.start()
            await self._decide()
        await asyncio.sleep(SESSION_S - IDLE_S)
        active = self._pids()[fleet.controller]
        before_s = cpu_s(active)
        await asyncio.sleep(IDLE_S)
        await self._look()
        self._add(
            "idle, with heartbeats and fetches: CPU of the active controller",
            "% core",
            100 * (cpu_s(active) - before_s) / IDLE_S,
        )


async def measure(
    cluster: Controllers, measures: list[Measure], *, brokers: int, partitions: int
) -> None:
    cluster.start()
    await Trial(cluster, measures, brokers=brokers).run(partitions)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench controller", description=__doc__)
    parser.add_argument(
        "--brokers",
        type=int,
        default=300,
        help=f"simulated brokers, up to {PER_MACHINE} on a machine (default 300)",
    )
    parser.add_argument(
        "--partitions",
        type=int,
        default=200_000,
        help=f"in topics of {TOPIC_PARTITIONS} (default 200000)",
    )
    parser.add_argument(
        "--controllers",
        type=int,
        default=3,
        choices=(1, 3, 5),
        help="the size of the quorum (default 3)",
    )
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    if options.brokers < MACHINES_MIN or options.partitions < TOPIC_PARTITIONS:
        parser.error(
            f"--brokers must be at least {MACHINES_MIN}, "
            f"and --partitions at least {TOPIC_PARTITIONS}"
        )
    logging.disable(logging.WARNING)  # Each simulated broker would report each lost connection.
    # As in a node. A full collection would delay the heartbeats of all simulated brokers.
    gc.set_threshold(*GC_THRESHOLDS)

    def run(measures: list[Measure]) -> None:
        with (
            Controllers(options.controllers, metrics=True) as cluster,
            asyncio.Runner(loop_factory=new_fast_loop) as runner,
        ):
            runner.run(
                measure(cluster, measures, brokers=options.brokers, partitions=options.partitions)
            )

    return measure_and_print("controller", run, RaftlogError, OSError, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
