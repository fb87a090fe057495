"""A broker that can't replicate for lack of a listener stays fenced, and the doctor names it."""

from __future__ import annotations

import asyncio
import logging

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.testing.simulation import virtual_time
from tests.simulation.quorum.operated import OperatedCluster

ORDERS = TopicPartition("orders", 0)
PROTOCOLS = "PLAINTEXT:PLAINTEXT,NEW:PLAINTEXT,CONTROLLER:PLAINTEXT"

pytestmark = pytest.mark.failover


class Renaming(OperatedCluster):
    def __init__(self, nodes):
        super().__init__(nodes=nodes, voters=1, seed=1)
        self._second_ports = {node_id: self.network.reserve_port() for node_id in self.node_ids}

    def give(self, node_id, *names):
        """Give a node these listeners. It replicates through the first."""
        broker_port, controller_port = self.ports_of(node_id)
        ports = {"PLAINTEXT": broker_port, "NEW": self._second_ports[node_id]}
        listeners = [f"{name}://127.0.0.1:{ports[name]}" for name in names]
        if node_id in self.voters:
            listeners.append(f"CONTROLLER://127.0.0.1:{controller_port}")
        self.own_settings[node_id] = {
            "listeners": ",".join(listeners),
            "inter.broker.listener.name": names[0],
            "listener.security.protocol.map": PROTOCOLS,
        }

    async def restart_with(self, node_id, *names):
        await self.stop(node_id)
        self.give(node_id, *names)
        self.start(node_id)
        await asyncio.sleep(10)

    def fenced(self):
        return [node_id for node_id, each in sorted(self.newest.brokers.items()) if each.fenced]


def warnings_in(caplog):
    messages = (each.getMessage() for each in caplog.records if each.levelno == logging.WARNING)
    return [message for message in messages if "can't replicate" in message]


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize(
    ("usual", "odd"),
    [
        (["PLAINTEXT"], ["NEW"]),
        (["PLAINTEXT"], ["NEW", "PLAINTEXT"]),
        (["NEW", "PLAINTEXT"], ["PLAINTEXT"]),
    ],
    ids=["renamed", "switched too early", "lacks that of its peers"],
)
def test_the_odd_broker_leads_nothing_until_it_is_corrected(nodes, usual, odd, caplog):
    async def main():
        cluster = Renaming(nodes)
        for node_id in cluster.node_ids:
            cluster.give(node_id, *usual)
        await cluster.run(*cluster.node_ids)
        await cluster.create("orders", replicas=nodes)
        await cluster.restart_with(nodes, *odd)
        assert cluster.fenced() == [nodes]
        assert any("stays fenced" in message for message in warnings_in(caplog))
        [report] = cluster.nodes[1].broker.health().other_listeners
        assert (report.node, report.is_fenced, report.is_mismatched) == (nodes, True, True)
        await cluster.write("orders", b"meanwhile")

        await cluster.restart_with(nodes, *usual)
        assert len(cluster.newest.partition(ORDERS).isr) == nodes

    virtual_time.run(main())


def test_an_odd_broker_that_starts_first_gives_way():
    async def main():
        cluster = Renaming(3)
        cluster.give(1, "NEW")
        await cluster.run(1)
        cluster.start(2)
        cluster.start(3)
        await asyncio.sleep(10)
        assert cluster.fenced() == [1]

    virtual_time.run(main())


def test_a_listener_is_renamed_in_three_rounds_without_a_warning(caplog):
    async def main():
        cluster = Renaming(3)
        await cluster.run(1, 2, 3)
        await cluster.create("orders")
        for names in ("PLAINTEXT", "NEW"), ("NEW", "PLAINTEXT"), ("NEW",):
            for node_id in (1, 2, 3):
                await cluster.restart_with(node_id, *names)
                assert not cluster.fenced()
                assert len(cluster.newest.partition(ORDERS).isr) == 3
        assert not warnings_in(caplog)

    virtual_time.run(main())


def test_a_node_that_has_given_up_its_broker_warns(caplog):
    async def main():
        cluster = OperatedCluster(nodes=3, voters=3, seed=1)
        await cluster.run(1, 2, 3)
        await cluster.stop(3)
        listener = f"CONTROLLER://127.0.0.1:{cluster.ports_of(3)[1]}"
        cluster.own_settings[3] = {"process.roles": "controller", "listeners": listener}
        await cluster.run(3)
        await asyncio.sleep(10)
        assert caplog.text.count("its replicas are offline") == 1

    virtual_time.run(main())
