"""Injects the planned faults and undoes each one when its time is over.

At the end everything is healed and running.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence

from raftlog.testing.simulation.cluster import SimulatedCluster
from raftlog.testing.simulation.schedule import Fault, Plan
from raftlog.testing.simulation.simulated_network import CLIENTS, LinkQuality, NodeName

Link = tuple[NodeName, NodeName]


def reversed_links(links: Iterable[Sequence[NodeName]]) -> list[Link]:
    return [(target, source) for source, target in links]


def both_ways(links: Sequence[Sequence[NodeName]]) -> list[Link]:
    return [(source, target) for source, target in links] + reversed_links(links)


class Nemesis:
    """Runs each fault in its own task, so that faults overlap.

    `kinds` counts the injected faults.
    """

    def __init__(self, cluster: SimulatedCluster, plan: Plan) -> None:
        self._cluster = cluster
        self._plan = plan
        self._cut: Counter[Link] = Counter()  # How many faults block each direction.
        self._is_alone = False  # True during a fault that must not overlap with new ones.
        self.kinds: Counter[str] = Counter()
        self._acts: dict[str, Callable[[Fault], Awaitable[None]]] = {
            "kill": self._kill,
            "kill leader": self._kill,
            "isolate leader": self._isolate,
            "clients cut off": self._block_clients,
            "split": self._split,
            "slow link": self._slow_link,
            "lossy": self._lose_messages,
            "connections stall": self._stall_connections,
            "pause leader": self._pause,
            "restart": self._restart,
        }

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        begin_s = loop.time()
        acts = []
        for fault in self._plan.faults:
            await asyncio.sleep(max(0.0, begin_s + fault.at_s - loop.time()))
            if not self._is_alone:
                acts.append(loop.create_task(self._act(fault)))
        await asyncio.sleep(max(0.0, begin_s + self._plan.until_s - loop.time()))
        await asyncio.gather(*acts)
        self._cluster.note("all faults are over")
        self._start(self._cluster.node_ids)

    async def _act(self, fault: Fault) -> None:
        if fault.kind.endswith("leader"):
            fault = self._at_leader(fault)
        await self._acts[fault.kind](fault)

    def _begin(self, fault: Fault) -> None:
        self.kinds[fault.kind] += 1
        self._cluster.note(f"fault: {fault.kind} {' '.join(map(str, fault.nodes))}")

    def _at_leader(self, fault: Fault) -> Fault:
        """Direct a fault at a leader of a partition or at the active controller."""
        leaders = self._cluster.leaders()
        target = leaders[int(fault.measure * len(leaders))] if leaders else fault.nodes[0]
        return Fault(fault.at_s, fault.kind, fault.for_s, (target,), fault.measure)

    def _running(self, fault: Fault) -> list[int]:
        return [node_id for node_id in fault.nodes if node_id in self._cluster.running]

    def _start(self, node_ids: Iterable[int]) -> None:
        for node_id in node_ids:
            if node_id not in self._cluster.running:
                self._cluster.start(node_id)

    # --- processes --------------------------------------------------------------------------------

    async def _kill(self, fault: Fault) -> None:
        if not self._running(fault):
            return
        self._begin(fault)
        for node_id in self._running(fault):
            await self._cluster.kill(node_id)
        await asyncio.sleep(fault.for_s)
        self._start(fault.nodes)

    async def _pause(self, fault: Fault) -> None:
        if not self._running(fault):
            return
        self._begin(fault)
        resume = self._cluster.pause(fault.nodes[0])
        await asyncio.sleep(fault.for_s)
        resume()

    async def _restart(self, fault: Fault) -> None:
        node_id = fault.nodes[0]
        if not self._cluster.is_ready(node_id):
            return
        self._begin(fault)
        await self._cluster.stop(node_id)
        self._start([node_id])

    # --- the network ------------------------------------------------------------------------------

    def _cut_links(self, links: list[Link]) -> None:
        self._cut.update(links)
        for link in links:
            self._cluster.network.cut(*link)

    def _restore_links(self, links: list[Link]) -> None:
        self._cut.subtract(links)
        self._cluster.network.join(link for link, count in self._cut.items() if count > 0)

    async def _block_links(self, fault: Fault, links: list[Link]) -> None:
        self._begin(fault)
        self._cut_links(links)
        await asyncio.sleep(fault.for_s)
        self._restore_links(links)

    async def _isolate(self, fault: Fault) -> None:
        others = [node_id for node_id in self._cluster.node_ids if node_id != fault.nodes[0]]
        await self._block_links(fault, both_ways([(fault.nodes[0], other) for other in others]))

    async def _block_clients(self, fault: Fault) -> None:
        """Block the requests of clients to a broker, its responses, or both.

        Blocked requests arrive later, after their clients have retried them.
        """
        links: list[Link] = [(CLIENTS, fault.nodes[0])]
        if fault.measure < 0.3:
            blocked = reversed_links(links)
        elif fault.measure < 0.7:
            blocked = links
        else:
            blocked = both_ways(links)
        await self._block_links(fault, blocked)

    async def _split(self, fault: Fault) -> None:
        await self._block_links(fault, both_ways([fault.nodes]))

    async def _slow_link(self, fault: Fault) -> None:
        self._begin(fault)
        left, right = fault.nodes
        quality = LinkQuality(10, 20 + 500 * fault.measure)
        self._cluster.network.quality_of[left, right] = quality
        self._cluster.network.quality_of[right, left] = quality
        await asyncio.sleep(fault.for_s)
        for link in ((left, right), (right, left)):
            # A later fault may have replaced the quality. Then that fault restores it.
            if self._cluster.network.quality_of.get(link) is quality:
                del self._cluster.network.quality_of[link]

    async def _lose_messages(self, fault: Fault) -> None:
        self._begin(fault)
        quality = LinkQuality(0.1, 5 + 195 * fault.measure, loss=0.01 + 0.19 * fault.measure)
        self._cluster.network.quality = quality
        await asyncio.sleep(fault.for_s)
        if self._cluster.network.quality is quality:
            self._cluster.network.quality = LinkQuality()

    async def _stall_connections(self, fault: Fault) -> None:
        """Delay the data of old connections.

        Peers that reconnect then send new requests that arrive before the old ones.
        """
        self._begin(fault)
        resume = self._cluster.network.stall_connections(fault.nodes[0])
        await asyncio.sleep(fault.for_s)
        resume()
