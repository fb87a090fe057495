"""A new active controller has not heard from any broker yet.

It must tell a second process with a broker's id from a restart.
"""

from __future__ import annotations

import asyncio

import pytest

from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerChannel
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.operating.events import until
from tests.simulation.cluster.operating.machines import Machines
from tests.simulation.cluster.operating.plans import OperatorPlan

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

CONTROLLER = 1
BROKER = 2


async def without_controller() -> Machines:
    cluster = Machines(OperatorPlan(1, 0.0, (), 3, 1, (), disks=True), {})
    for machine in cluster.node_ids:
        cluster.start(machine)
    await cluster.wait_until_ready()
    await cluster.kill(CONTROLLER)
    return cluster


def test_a_second_process_does_not_displace_a_broker_before_its_first_heartbeat() -> None:
    async def main() -> None:
        cluster = await without_controller()
        epoch = cluster.newest.brokers[BROKER].epoch
        resume = cluster.pause(BROKER)
        cluster.start(cluster.add_machine(BROKER))
        cluster.start(CONTROLLER)
        await asyncio.sleep(2)
        resume()
        await asyncio.sleep(10)
        assert cluster.newest.brokers[BROKER].epoch == epoch
        assert cluster.is_current(BROKER)

    virtual_time.run(main())


@pytest.mark.parametrize(
    ("has_moved", "limit_s"),
    [
        pytest.param(False, 1.5, id="same address"),
        pytest.param(True, 6.0, id="another address"),
    ],
)
def test_a_killed_broker_waits_only_if_it_has_another_address(
    has_moved: bool, limit_s: float
) -> None:
    async def main() -> None:
        cluster = await without_controller()
        await cluster.kill(BROKER)
        if has_moved:
            cluster.change_address(BROKER, of_controller=False)
        cluster.start(BROKER)
        cluster.start(CONTROLLER)
        assert await until(
            lambda: cluster.is_ready(BROKER) and cluster.is_current(BROKER), seconds_max=limit_s
        )

    virtual_time.run(main())


def test_a_broker_that_is_unregistered_during_its_start_becomes_ready(monkeypatch) -> None:
    """The metadata shows its second registration before the response arrives."""
    request = ControllerChannel.request
    epochs = []

    async def answer_late(channel, api_key, fields, **options):
        answer = await request(channel, api_key, fields, **options)
        if api_key is ApiKey.BROKER_REGISTRATION and not answer.error_code:
            if not epochs:
                await request(channel, ApiKey.UNREGISTER_BROKER, {"broker_id": BROKER}, **options)
            epochs.append(answer.broker_epoch)
            await asyncio.sleep(1)
        return answer

    async def main() -> None:
        cluster = await without_controller()
        await cluster.kill(BROKER)
        cluster.start(CONTROLLER)
        await asyncio.sleep(10)
        monkeypatch.setattr(ControllerChannel, "request", answer_late)
        cluster.start(BROKER)
        assert await until(
            lambda: cluster.is_ready(BROKER) and cluster.is_current(BROKER), seconds_max=10
        )
        assert len(epochs) == 2

    virtual_time.run(main())
