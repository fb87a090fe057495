"""Registration, fencing and controlled shutdown with a scripted controller and virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import random
import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from raftlog.base.config.loading import load
from raftlog.base.config.node import Endpoint
from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode, RequestTimedOut
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.lifecycle import (
    BrokerLifecycle,
    LifecycleState,
    RegistrationRefused,
)
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.metadata.image import Broker, BrokerEndpoint, MetadataDelta, MetadataImage
from raftlog.node.core.metadata.records import RESOURCE_TOPIC
from raftlog.testing.simulation.virtual_time import VirtualClock, run

SETTINGS = load(
    overrides={
        "node.id": "4",
        "process.roles": "broker",
        "controller.quorum.voters": "1@c:7001",
        "initial.broker.registration.timeout.ms": "5000",
        "broker.heartbeat.interval.ms": "2000",
    }
)

EMPTY: Mapping[str, int] = {}


class Controller:
    """Records the requests and their times (in seconds), and returns the prepared responses."""

    def __init__(self) -> None:
        self.requests: list[tuple[float, int, Mapping[str, Any]]] = []
        # The errors of the next responses. Afterwards requests succeed.
        self.codes: list[ErrorCode] = []
        self.epoch = 10
        self.fenced = True
        self.may_leave = False
        self.closed = False
        self.fatal: list[str] = []
        self.lose: Callable[[], None] = lambda: None

    def on_lost(self, callback: Callable[[], None]) -> None:
        self.lose = callback

    async def request(
        self,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        timeout_ms: int,
        version: int | None = None,
    ) -> Fields:
        self.requests.append((asyncio.get_running_loop().time(), api_key, fields))
        code = self.codes.pop(0) if self.codes else ErrorCode.none
        if api_key == ApiKey.BROKER_REGISTRATION:
            self.epoch += 1
            return Fields(error_code=code, broker_epoch=self.epoch)
        self.fenced = self.fenced and fields["want_fence"]
        return Fields(
            error_code=code,
            is_fenced=self.fenced,
            should_shut_down=fields["want_shut_down"] and self.may_leave,
        )

    def controller_is(self, node_id: int) -> None:
        return

    async def close(self) -> None:
        self.closed = True

    def keys(self) -> list[int]:
        return [key for _, key, _ in self.requests]


def lifecycle(controller: Controller, **image: Any) -> BrokerLifecycle:
    clock = VirtualClock(asyncio.get_running_loop())
    return BrokerLifecycle(
        SETTINGS,
        Environment(clock=clock, random=random.Random(7), files=None, network=None),  # type: ignore[arg-type]
        channel=controller,  # type: ignore[arg-type]
        metadata=MetadataFollower(msgspec.structs.replace(MetadataImage(), offset=21, **image)),
        cluster_id="abc",
        directories=[SimpleNamespace(id=uuid.UUID(int=777), failure=None, is_cordoned=False)],
        incarnation_id=uuid.UUID(int=555),
        closed_in=5,
        endpoints=[Endpoint("PLAINTEXT", "here", 9092)],
        features={"metadata.version": (19, 25)},
        on_fatal=controller.fatal.append,
    )


@contextlib.asynccontextmanager
async def serving_broker() -> AsyncIterator[tuple[Controller, BrokerLifecycle]]:
    controller = Controller()
    broker = lifecycle(controller)
    broker.start()
    await broker.wait_until_registered()
    broker.ready_to_serve()
    await broker.wait_until_unfenced()
    yield controller, broker
    await broker.close()


def test_a_broker_registers_and_is_unfenced_once_it_is_ready() -> None:
    async def main() -> None:
        controller = Controller()
        broker = lifecycle(controller)
        broker.start()
        assert await broker.wait_until_registered() == 11
        fields = controller.requests[0][2]
        assert fields["listeners"] == [
            {"name": "PLAINTEXT", "host": "here", "port": 9092, "security_protocol": 0}
        ]
        assert fields["log_dirs"] == [uuid.UUID(int=777)]
        assert fields["incarnation_id"] == broker.incarnation_id
        assert fields["previous_broker_epoch"] == 5
        await asyncio.sleep(1)
        _, key, heartbeat = controller.requests[1]
        assert key == ApiKey.BROKER_HEARTBEAT
        assert heartbeat["want_fence"] is True
        # The last offset in the image, not the one after it.
        assert heartbeat["current_metadata_offset"] == 20
        assert broker.state is LifecycleState.FENCED
        broker.ready_to_serve()
        await broker.wait_until_unfenced()
        # It did not wait for the next regular heartbeat.
        assert asyncio.get_running_loop().time() < 1.1
        assert broker.state is LifecycleState.RUNNING
        before = len(controller.requests)
        await asyncio.sleep(10.5)
        assert len(controller.requests) - before == 5  # broker.heartbeat.interval.ms is 2000.
        await broker.close()
        assert controller.closed

    run(main())


def test_registration_waits_until_the_metadata_log_is_read() -> None:
    async def main() -> None:
        controller = Controller()
        broker = lifecycle(controller)
        request = controller.request
        timeout_s = SETTINGS.initial_broker_registration_timeout_ms / 1000

        async def request_later(*arguments: Any, **options: Any) -> Fields:
            while asyncio.get_running_loop().time() < 2.5 * timeout_s:
                await asyncio.sleep(1)
                image = broker._metadata.image
                broker._metadata.publish(
                    msgspec.structs.replace(image, offset=image.offset + 1000), MetadataDelta()
                )
            return await request(*arguments, **options)

        controller.request = request_later  # type: ignore[method-assign]
        broker.start()
        assert await broker.wait_until_registered() == 11
        await broker.close()

    run(main())


def test_a_broker_is_isolated_after_two_heartbeats_without_a_response() -> None:
    async def main() -> None:
        async with serving_broker() as (controller, broker):
            await asyncio.sleep(9)
            assert not broker.is_cut_off()
            controller.codes = [ErrorCode.not_controller] * 1000
            await asyncio.sleep(2.5)
            assert not broker.is_cut_off()
            await asyncio.sleep(2.5)
            assert broker.is_cut_off()
            assert broker.state is LifecycleState.RUNNING
            controller.codes.clear()
            await asyncio.sleep(2)
            assert not broker.is_cut_off()

    run(main())


def test_a_lost_connection_triggers_a_heartbeat() -> None:
    async def main() -> None:
        controller = Controller()
        broker = lifecycle(controller)
        broker.start()
        broker.ready_to_serve()
        await broker.wait_until_unfenced()
        await asyncio.sleep(0.5)  # Well before the next regular heartbeat.
        before = len(controller.requests)
        controller.lose()
        await asyncio.sleep(0.01)
        assert controller.keys()[before:] == [ApiKey.BROKER_HEARTBEAT]
        await broker.close()

    run(main())


def test_registration_is_repeated_while_the_old_process_is_registered() -> None:
    async def main() -> None:
        controller = Controller()
        controller.codes = [ErrorCode.duplicate_broker_registration] * 3
        broker = lifecycle(controller)
        broker.start()
        await broker.wait_until_registered()
        assert controller.keys()[:4] == [ApiKey.BROKER_REGISTRATION] * 4
        await broker.close()

    run(main())


def test_a_controller_of_another_cluster_stops_the_broker() -> None:
    async def main() -> None:
        controller = Controller()
        controller.codes = [ErrorCode.inconsistent_cluster_id]
        broker = lifecycle(controller)
        broker.start()
        with pytest.raises(
            RegistrationRefused, match="broker 4 of cluster abc: inconsistent_cluster_id"
        ):
            await broker.wait_until_registered()
        await broker.close()

    run(main())


def test_a_broker_without_an_archive_is_told_which_topic_needs_it() -> None:
    async def main() -> None:
        controller = Controller()
        controller.codes = [ErrorCode.invalid_registration]
        broker = lifecycle(
            controller, configs={(RESOURCE_TOPIC, "orders"): {"remote.storage.enable": "true"}}
        )
        broker.start()
        with pytest.raises(
            RegistrationRefused,
            match=r"the topic orders is tiered, but broker 4 has no archive.url",
        ):
            await broker.wait_until_registered()
        await broker.close()

    run(main())


def test_a_broker_of_a_former_release_is_told_what_the_cluster_needs() -> None:
    async def main() -> None:
        controller = Controller()
        controller.codes = [ErrorCode.unsupported_version]
        broker = lifecycle(controller, features={"metadata.version": 25, "transaction.version": 2})
        broker.start()
        with pytest.raises(
            RegistrationRefused,
            match=(
                r"the cluster has raised transaction.version to 2, "
                r"which needs a later release of raftlog"
            ),
        ):
            await broker.wait_until_registered()
        await broker.close()

    run(main())


def test_a_broker_that_may_not_register_again_stops_its_node() -> None:
    async def main() -> None:
        async with serving_broker() as (controller, _):
            controller.codes = [ErrorCode.stale_broker_epoch, ErrorCode.inconsistent_cluster_id]
            await asyncio.sleep(5)
            assert controller.fatal == [
                (
                    "the controller refused to register broker 4 of cluster abc: "
                    "inconsistent_cluster_id"
                )
            ]

    run(main())


def test_registration_times_out() -> None:
    async def main() -> None:
        controller = Controller()
        controller.codes = [ErrorCode.invalid_registration] * 1000
        broker = lifecycle(controller)
        broker.start()
        with pytest.raises(RequestTimedOut, match="within 5000 ms"):
            await broker.wait_until_registered()
        await broker.close()

    run(main())


def test_an_unregistered_broker_that_was_not_heard_for_long_lets_a_successor_register_first() -> (
    None
):
    async def main() -> None:
        async with serving_broker() as (controller, broker):
            controller.codes = [ErrorCode.not_controller] * 20 + [
                ErrorCode.stale_broker_epoch
            ] * 1000
            while controller.codes[0] is ErrorCode.not_controller:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await asyncio.sleep(3)
            assert broker.state is LifecycleState.RUNNING
            assert controller.keys().count(ApiKey.BROKER_REGISTRATION) == 1
            await asyncio.sleep(1)
            assert broker.state is LifecycleState.REGISTERING
            assert not controller.fatal

    run(main())


def test_an_outage_between_two_refusals_does_not_stop_a_broker() -> None:
    async def main() -> None:
        async with serving_broker() as (controller, broker):
            # The metadata has not reached the registration, so it explains nothing.
            broker.broker_epoch = 100
            controller.codes = [
                ErrorCode.stale_broker_epoch,
                *[ErrorCode.request_timed_out] * 20,
                ErrorCode.stale_broker_epoch,
            ]
            await asyncio.sleep(30)
            assert not controller.codes
            assert not controller.fatal

    run(main())


def test_a_broker_registers_again_if_the_controller_does_not_know_it() -> None:
    async def main() -> None:
        async with serving_broker() as (controller, broker):
            controller.codes = [ErrorCode.stale_broker_epoch]
            controller.fenced = True
            await asyncio.sleep(2.5)
            keys = controller.keys()
            assert (
                keys[-3:-1] == [ApiKey.BROKER_HEARTBEAT, ApiKey.BROKER_REGISTRATION]
                or keys.count(ApiKey.BROKER_REGISTRATION) == 2
            )
            assert broker.broker_epoch == 12
            assert broker.state is LifecycleState.RUNNING

    run(main())


def test_a_new_controller_gets_a_heartbeat_at_once() -> None:
    async def main() -> None:
        async with serving_broker() as (controller, broker):
            await asyncio.sleep(0.5)
            before = len(controller.requests)
            broker.controller_is(2)
            await asyncio.sleep(0.01)
            assert len(controller.requests) == before + 1

    run(main())


def test_controlled_shutdown_waits_for_the_controller() -> None:
    async def main() -> None:
        async with serving_broker() as (controller, broker):
            leaving = asyncio.ensure_future(broker.leave(timeout_ms=5000))
            await asyncio.sleep(0.2)
            assert not leaving.done()
            assert controller.requests[-1][2]["want_shut_down"] is True
            controller.may_leave = True
            assert await leaving is True

    run(main())


def test_controlled_shutdown_times_out() -> None:
    async def main() -> None:
        controller = Controller()
        broker = lifecycle(controller)
        broker.start()
        await broker.wait_until_registered()
        assert await broker.leave(timeout_ms=300) is False
        await broker.close()
        assert broker.state is LifecycleState.STOPPED

    run(main())


def test_the_controller_is_told_which_directories_are_cordoned() -> None:
    async def main() -> None:
        async with serving_broker() as (controller, broker):
            (directory,) = broker._directories
            directory.is_cordoned = True  # type: ignore[misc]
            broker.reconfigure(SETTINGS)
            await asyncio.sleep(0.1)
            told = [
                fields["cordoned_log_dirs"]
                for _, key, fields in controller.requests
                if key == ApiKey.BROKER_HEARTBEAT
            ]
            assert told == [[], [directory.id]]

    run(main())


def with_registration(broker: BrokerLifecycle, *, epoch: int, incarnation: int) -> None:
    endpoints = {"PLAINTEXT": BrokerEndpoint("there", 9092, 0)}
    found = Broker(
        node_id=4,
        epoch=epoch,
        incarnation_id=uuid.UUID(int=incarnation),
        endpoints=endpoints,
        rack=None,
        fenced=False,
        in_controlled_shutdown=False,
        directories=(),
        features={},
    )
    broker._metadata.publish(
        msgspec.structs.replace(broker._metadata.image, brokers={4: found}), MetadataDelta()
    )


def test_a_process_stops_when_it_sees_its_successor() -> None:
    async def main() -> None:
        async with serving_broker() as (controller, broker):
            with_registration(broker, epoch=3, incarnation=1)  # The metadata here is behind.
            assert not controller.fatal
            with_registration(broker, epoch=40, incarnation=2)
            assert (
                "another process has registered as broker 4, at there:9092" in controller.fatal[0]
            )
            count = len(controller.requests)
            await asyncio.sleep(60)
            assert len(controller.requests) == count
            assert broker.broker_epoch == 11

    run(main())


def test_a_process_whose_epoch_is_refused_does_not_take_its_id_back() -> None:
    async def main() -> None:
        async with serving_broker() as (controller, broker):
            with_registration(broker, epoch=11, incarnation=555)  # It gets no newer metadata.
            controller.codes = [ErrorCode.stale_broker_epoch] * 1000
            await asyncio.sleep(10)
            assert "no longer accepts epoch 11" in controller.fatal[0]
            assert controller.keys().count(ApiKey.BROKER_REGISTRATION) == 1

    run(main())


def test_a_second_process_with_one_id_says_why_it_gives_up() -> None:
    async def main() -> None:
        controller = Controller()
        controller.codes = [ErrorCode.duplicate_broker_registration] * 1000
        broker = lifecycle(controller)
        broker.start()
        with pytest.raises(RegistrationRefused, match="another process is running as broker 4"):
            await broker.wait_until_registered()
        await broker.close()

    run(main())
