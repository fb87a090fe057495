"""Scripted runs with default timeouts: harder faults of links, and events that are none."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from functools import partial
from typing import Any, Final
from unittest import mock

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.core.metadata.features import PROBES_FEATURE
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.server.broker_role import BrokerRole
from raftlog.testing.simulation.simulated_network import LinkQuality, SimulatedNetwork
from tests.simulation.cluster import hung_disks
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.link_runs import (
    LINKS,
    NO_PAUSE_S_MAX,
    PAUSE_S_MAX,
    PORTS,
    SECOND_PAUSE_S_MAX,
    DefaultRun,
)
from tests.simulation.cluster.planting import around

ISOLATED_A: Final = ("ab", "ba", "ac", "ca")
OTHER: Final = "other"  # A topic that the clients and their checks do not use.


class Scene(DefaultRun):
    async def _create_other(self, *, replicas: int) -> None:
        configs = {"segment.bytes": "100000000"}
        await self._admin.create_topic(OTHER, partitions=3, replicas=replicas, configs=configs)
        await asyncio.sleep(1)

    def _led_by(self, role: str) -> int:
        partitions = self._cluster.newest.topics[OTHER].partitions
        return next(index for index, each in partitions.items() if each.leader == self._ids[role])

    async def _write_other(
        self, role: str, partition: int, *, size_bytes: int = 1, **producer: int
    ) -> ErrorCode:
        """Write one record with acks=1."""
        batch = encode_batch([Record(0, 1_700_000_000_000, None, bytes(size_bytes))], **producer)
        data = [{"name": OTHER, "partition_data": [{"index": partition, "records": batch}]}]
        port, _ = self._cluster.ports_of(self._ids[role])
        response = await self._admin.ask(
            port, ApiKey.PRODUCE, {"acks": 1, "timeout": 1000, "topic_data": data}
        )
        return response.responses[0].partition_responses[0].error_code

    def _set_quality(self, role: str, quality: LinkQuality) -> None:
        """Change the links between one node and the others."""
        for link in itertools.permutations(self._ids.values(), 2):
            if self._ids[role] in link:
                self._cluster.network.quality_of[link] = quality


class FlappingLink(Scene):
    """The first failures cost seconds, and the later ones nothing."""

    async def _strike(self) -> None:
        for number in range(4):
            self._block("brokers", ("ab", "ba"))
            limit_s = PAUSE_S_MAX if number < 2 else NO_PAUSE_S_MAX
            await self._observe("pause at each flap", for_s=6, pause_s_max=limit_s)
            self._cluster.network.heal()
            await self._observe("pause after the repair", for_s=7, pause_s_max=NO_PAUSE_S_MAX)

        # The brokers that wait are needed at once if another link breaks.
        self._block("brokers", ("ac", "ca", "bc", "cb"))
        await self._observe("slow failover", for_s=12, pause_s_max=SECOND_PAUSE_S_MAX)
        self._cluster.network.heal()


class FlappingNode(Scene):
    """A bad cable is not taken for an overloaded machine, which the others would wait for."""

    async def _strike(self) -> None:
        for number in range(4):
            self._block("both", ISOLATED_A)
            limit_s = PAUSE_S_MAX if number < 2 else NO_PAUSE_S_MAX
            await self._observe("pause at each flap", for_s=7, pause_s_max=limit_s)
            self._cluster.network.heal()
            await asyncio.sleep(4)


class SecondFault(Scene):
    """After a very short fault, the controller is more patient with that machine."""

    async def _strike(self) -> None:
        for hold_s, limit_s in ((2.8, PAUSE_S_MAX), (14, SECOND_PAUSE_S_MAX)):
            self._block("both", ISOLATED_A)
            await self._observe("slow failover", for_s=hold_s, pause_s_max=limit_s)
            await self._repair()


class JoinerLost(Scene):
    """A follower has caught up, and stops fetching just before it would join the ISR."""

    async def _strike(self) -> None:
        outward = ("ab", "ac")
        self._block("brokers", outward)
        await asyncio.sleep(5)
        with mock.patch.object(LeaderState, "propose_expansion", return_value=None):
            self._cluster.network.heal()
            await asyncio.sleep(6)
            self._block("brokers", outward)
            await self._observe("slow failover", for_s=8, pause_s_max=3)
        self._cluster.network.heal()


class FiveNodes(Scene):
    """Some links of one node break."""

    nodes = 5

    async def _strike(self) -> None:
        rng = self._admin.rng
        victim = rng.choice("ac")
        links = [
            link for link in map("".join, itertools.permutations("abcde", 2)) if victim in link
        ]
        self._block(rng.choice(list(PORTS)), rng.sample(links, rng.randint(1, len(links))))
        await self._observe("slow failover", for_s=14, pause_s_max=PAUSE_S_MAX)
        await self._repair()


class MinorityOfTwo(Scene):
    """Two of five nodes still reach each other, and one fetches from the other."""

    nodes = 5

    async def _strike(self) -> None:
        outward = [source + target for source in "ac" for target in "bde"]
        self._block("both", [*outward, *(link[::-1] for link in outward)])
        await asyncio.sleep(4)
        isolated = [
            role
            for role, node_id in sorted(self._ids.items())
            if self._cluster.nodes[node_id].broker.replicas.is_isolated
        ]
        if isolated != ["a", "c"]:
            self._report("wrong side isolated", str(isolated))
        self._cluster.network.heal()


class ResumedLeader(Scene):
    """A leader resumes in the same epoch, between a new producer's first two batches."""

    async def _strike(self) -> None:
        await self._create_other(replicas=3)
        partitions = {role: self._led_by(role) for role in "abc"}
        self._block("both", LINKS)
        await asyncio.sleep(8)
        await asyncio.gather(*itertools.starmap(self._write_around_repair, partitions.items()))

    async def _write_around_repair(self, role: str, partition: int) -> None:
        write = partial(self._write_other, role, partition, producer_id=777, producer_epoch=0)
        await write(base_sequence=0)
        await asyncio.sleep(0.5)
        self._cluster.network.heal()
        leading = self._cluster.nodes[self._ids[role]].broker.replicas.led(OTHER, partition).leading
        for _ in range(500):
            if not leading.is_suspended:
                if not await write(base_sequence=1):
                    self._report("batch skipped", f"{role} accepts sequence 1 without 0")
                return
            await asyncio.sleep(0.01)


class LargePacketsLost(Scene):
    """Heartbeats and handshakes pass, but records do not."""

    async def _strike(self) -> None:
        await self._create_other(replicas=3)
        for link in itertools.permutations((self._ids["a"], self._ids["b"])):
            self._cluster.network.quality_of[link] = LinkQuality(write_bytes_max=1400)
        for role in "ab":
            await self._write_other(role, self._led_by(role), size_bytes=5000)
        await self._observe("slow failover", for_s=8, pause_s_max=PAUSE_S_MAX)
        await self._observe("pause after the failover", for_s=12, pause_s_max=NO_PAUSE_S_MAX)
        self._cluster.network.quality_of.clear()


class SlowCatchUp(Scene):
    """A follower returns over 1 Mbit/s, and one topic has a backlog of 24 s."""

    async def _strike(self) -> None:
        await self._create_other(replicas=3)
        self._block("both", ISOLATED_A)
        await asyncio.sleep(10)
        for _ in range(30):
            await self._write_other("c", self._led_by("c"), size_bytes=100_000)
        self._set_quality("a", LinkQuality(bytes_per_s=125_000))
        await self._repair()


class ForgottenConnections(Scene):
    """A firewall forgets all connections between the brokers. New ones work."""

    async def _strike(self) -> None:
        cluster = self._cluster
        for connection in cluster.network._connections.values():
            source, _ = connection.nodes
            if source in cluster.node_ids and connection._port in cluster.bootstrap_ports():
                connection.is_stalled = True
        await self._observe("slow failover", for_s=12, pause_s_max=PAUSE_S_MAX)


class WrongBroker(Scene):
    """For one node, the address of a broker leads to another one."""

    async def _strike(self) -> None:
        cluster = self._cluster
        source = self._ids["a"]
        wanted, _ = cluster.ports_of(self._ids["b"])
        other, _ = cluster.ports_of(self._ids["c"])

        async def misroute(right: Any, network: Any, node: Any, factory: Any, port: int) -> Any:
            return await right(
                network, node, factory, other if (node, port) == (source, wanted) else port
            )

        with around(SimulatedNetwork, "connect", misroute):
            cluster.network.break_connections(source, self._ids["b"])
            await self._observe("slow failover", for_s=10, pause_s_max=PAUSE_S_MAX)


class NoNewConnections(Scene):
    """A follower returns over the connections that it has, because brokers refuse new ones."""

    async def _strike(self) -> None:
        cluster = self._cluster
        victim = self._ids["a"]

        async def refuse(right: Any, network: Any, node: Any, factory: Any, port: int) -> Any:
            if node == victim and port in cluster.bootstrap_ports():
                raise ConnectionRefusedError
            return await right(network, node, factory, port)

        with around(SimulatedNetwork, "connect", refuse):
            resume = cluster.pause(victim)
            await asyncio.sleep(4)
            resume()
            await self._repair()


class UnreplicatedPartitions(Scene):
    async def _strike(self) -> None:
        await self._create_other(replicas=1)
        partition = self._led_by("a")
        for ports in ("brokers", "controllers"):
            self._block(ports, ISOLATED_A)
            await asyncio.sleep(PAUSE_S_MAX)
            if code := await self._write_other("a", partition):
                self._report("unreplicated partition refused", f"{code.name} without the {ports}")
        self._cluster.network.heal()


class LookupsWhileIsolated(Scene):
    """An old connection gets a retriable error, and is closed. A new one gets an answer."""

    async def _strike(self) -> None:
        port, _ = self._cluster.ports_of(self._ids["a"])
        await self._admin.connection(port)
        self._block("both", ISOLATED_A)
        await asyncio.sleep(4)
        codes = []
        for _ in range(3):
            fields = {"key_type": 1, "coordinator_keys": ["t0"]}
            [found] = (await self._admin.ask(port, ApiKey.FIND_COORDINATOR, fields)).coordinators
            codes.append((found.key, found.error_code))
            await asyncio.sleep(0.1)
        refused = ("t0", ErrorCode.coordinator_not_available)
        if codes != [refused, ("t0", ErrorCode.none), refused]:
            self._report("wrong response while isolated", str(codes))
        self._cluster.network.heal()


class LostQuorum(Scene):
    async def _strike(self) -> None:
        self._block("controllers", LINKS)
        await self._observe("pause without a quorum", for_s=12, pause_s_max=NO_PAUSE_S_MAX)
        self._cluster.network.heal()


class LastSurvivor(Scene):
    async def _strike(self) -> None:
        await self._create_other(replicas=3)
        await asyncio.gather(*(self._cluster.kill(self._ids[role]) for role in "bc"))
        await asyncio.sleep(8)
        if code := await self._write_other("a", self._led_by("a")):
            self._report("last survivor refuses", code.name)
        for role in "bc":
            self._cluster.start(self._ids[role])


class SlowButWorking(Scene):
    """Packet loss with delay, a saturated link, and a laptop that sleeps."""

    async def _strike(self) -> None:
        cluster = self._cluster
        await self._create_other(replicas=3)
        with self._without_failover():
            # If only one node had such links, it would be demoted for setting the pace.
            for role in "abc":
                self._set_quality(role, LinkQuality(40, 45, loss=0.1))
            await asyncio.sleep(15)

            cluster.network.quality_of.clear()
            self._set_quality("a", LinkQuality(bytes_per_s=100_000))
            await self._write_other("a", self._led_by("a"), size_bytes=800_000)
            await asyncio.sleep(10)

            cluster.network.quality_of.clear()
            resumes = [cluster.pause(node_id) for node_id in cluster.node_ids]
            await asyncio.sleep(20)
            for resume in resumes:
                resume()
            await asyncio.sleep(5)


class SlowFlushes(Scene):
    """All disks are equally slow. A follower that waits for its disk is not a broken link."""

    settings = (*Scene.settings, ("log.flush.interval.messages", "1"))

    async def _strike(self) -> None:
        def delay(path: str) -> Any:
            return asyncio.sleep(0 if "probe" in path or "__cluster_metadata" in path else 5)

        with self._without_failover(), contextlib.ExitStack() as disks:
            for node_id in self._cluster.node_ids:
                disks.enter_context(hung_disks.delayed(self._cluster, node_id, delay))
            await asyncio.sleep(15)


class RaisedSessionTimeout(Scene):
    settings = (*Scene.settings, ("broker.session.timeout.ms", "15000"))

    async def _strike(self) -> None:
        await self._create_other(replicas=3)
        for ports in ("brokers", "both"):
            with self._without_failover():
                self._block(ports, ISOLATED_A)
                await asyncio.sleep(10)
                if code := await self._write_other("a", self._led_by("a")):
                    self._report("needless failover", code.name)
                await self._repair(pause_s_max=PAUSE_S_MAX)


class OlderBrokers(Scene):
    """Brokers that answer no probes keep the time that a lagging follower has."""

    async def _run_cluster(self, watch: Watch) -> None:
        def without_probes(right: Any, role: BrokerRole) -> dict[str, Any]:
            return {name: each for name, each in right(role).items() if name != PROBES_FEATURE}

        with around(BrokerRole, "_features", without_probes):
            await super()._run_cluster(watch)

    async def _strike(self) -> None:
        with self._without_failover():
            self._block("brokers", ("ab", "ba"))
            await asyncio.sleep(15)
        self._cluster.network.heal()


SCENES: Final = tuple(Scene.__subclasses__())


class LostEarlyAcks(Scene):
    """A leader acknowledges records with acks=1 before and just after it is cut off."""

    lost_count = 5

    async def _strike(self) -> None:
        await self._create_other(replicas=3)
        partition = self._led_by("a")
        await self._write_other("a", partition)
        await asyncio.sleep(1)
        self._block("both", ISOLATED_A)
        for _ in range(self.lost_count):
            await self._write_other("a", partition)
        await asyncio.sleep(4)
        if not await self._write_other("a", partition):
            self._report("isolated leader acknowledges", "after 4 s")
        self._cluster.network.heal()
