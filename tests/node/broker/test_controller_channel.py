"""How a broker finds the active controller, with a simulated network and virtual time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping
from typing import Any

import pytest

from raftlog.base.config.loading import load
from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode, RequestTimedOut, UnsupportedVersion
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.messages import API_VERSIONS, ApiKey, decode_response, encode_response
from raftlog.base.protocol.principals import Principal
from raftlog.node.broker.cluster.controller_channel import ControllerChannel, host_address
from raftlog.node.network.listener import Listener
from raftlog.node.server.dispatch.router import Router
from raftlog.testing.simulation.simulated_network import SimulatedNetwork
from raftlog.testing.simulation.virtual_time import VirtualClock, run

SETTINGS = load(
    overrides={
        "node.id": "4",
        "process.roles": "broker",
        "controller.quorum.voters": "1@c1:7001,2@c2:7002,3@c3:7003",
    }
)


class Controllers:
    """Three controllers. The `active` one accepts heartbeats, the others refuse them."""

    def __init__(self) -> None:
        self.network = SimulatedNetwork(asyncio.get_running_loop(), random.Random(1))
        self.active = 3
        self.asked: list[int] = []
        self.listeners: dict[int, Listener] = {}
        self.hanging: set[int] = set()
        self.envelopes: list[Any] = []
        self.versions = API_VERSIONS
        self.refused: Mapping[str, Any] | None = None  # The answer to all envelopes.

    async def start(self) -> None:
        for node_id in (1, 2, 3):
            await self.listen(node_id)

    async def listen(self, node_id: int) -> None:
        router = Router(
            {
                ApiKey.BROKER_HEARTBEAT: lambda context, request: self.answer(
                    node_id, {"is_fenced": False}
                ),
                ApiKey.ENVELOPE: lambda context, request: self.envelope(node_id, request),
                ApiKey.CREATE_TOPICS: lambda context, request: self.create(node_id),
            },
            {},
            self.versions,
        )
        listener = Listener(
            self.network.view(node_id),
            "",
            7000 + node_id,
            router.dispatch,
            listener_name="CONTROLLER",
            settings=SETTINGS,
        )
        self.listeners[node_id] = listener
        await listener.start()

    async def answer(self, node_id: int, reply: Mapping[str, Any]) -> Mapping[str, Any]:
        self.asked.append(node_id)
        if node_id in self.hanging:
            await asyncio.sleep(3600)
        return reply if node_id == self.active else {"error_code": ErrorCode.not_controller}

    async def create(self, node_id: int) -> Mapping[str, Any]:
        answer = await self.answer(node_id, {"error_code": ErrorCode.none})
        return {"topics": [{"name": "t", **answer}]}

    async def envelope(self, node_id: int, request: Any) -> Mapping[str, Any]:
        self.envelopes.append(request)
        header = parse_request_header(request.request_data)
        response = encode_response(
            header.api_key, header.api_version, header.correlation_id, {"topics": []}
        )
        return await self.answer(node_id, self.refused or {"response_data": response})

    def channel(self) -> ControllerChannel:
        loop = asyncio.get_running_loop()
        environment = Environment(
            clock=VirtualClock(loop),
            random=random.Random(2),
            files=None,
            network=self.network.view(4),
        )  # type: ignore[arg-type]
        return ControllerChannel(SETTINGS, environment, client_id="broker-4")


HEARTBEAT = {
    "broker_id": 4,
    "broker_epoch": 1,
    "current_metadata_offset": 1,
    "want_fence": False,
    "want_shut_down": False,
}


async def heartbeat(channel: ControllerChannel, timeout_ms: int = 5000) -> Any:
    return await channel.request(ApiKey.BROKER_HEARTBEAT, HEARTBEAT, timeout_ms=timeout_ms)


class Connection:
    peer = "10.1.2.3:5555"


class Context:
    """The context of a client's request."""

    api_key = ApiKey.CREATE_TOPICS
    api_version = 7
    correlation_id = 77
    client_id = "me"
    connection = Connection()
    principal = Principal("User", "alice")


def test_voters_are_tried_in_turn_until_the_active_controller_is_known() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        channel = controllers.channel()
        assert (await heartbeat(channel)).is_fenced is False
        assert controllers.asked == [1, 2, 3]
        await heartbeat(channel)
        assert controllers.asked == [1, 2, 3, 3]  # The next request goes to the one that responded.
        await channel.close()

    run(main())


def test_requests_go_to_the_known_controller() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        channel = controllers.channel()
        channel.controller_is(3)
        await heartbeat(channel)
        assert controllers.asked == [3]
        await channel.close()

    run(main())


def test_a_refusal_of_each_topic_counts_as_well() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        channel = controllers.channel()
        topic = {
            "name": "t",
            "num_partitions": 1,
            "replication_factor": 1,
            "assignments": [],
            "configs": [],
        }
        answer = await channel.request(
            ApiKey.CREATE_TOPICS,
            {"topics": [topic], "timeout": 1000, "validate_only": False},
            timeout_ms=5000,
        )
        assert (answer.topics[0].error_code, controllers.asked) == (ErrorCode.none, [1, 2, 3])
        await channel.close()

    run(main())


def test_an_open_request_is_repeated_at_the_new_controller() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        controllers.active = 1
        controllers.hanging = {1}
        channel = controllers.channel()
        channel.controller_is(1)
        request = asyncio.ensure_future(heartbeat(channel, timeout_ms=60_000))
        await asyncio.sleep(1)
        began = asyncio.get_running_loop().time()
        controllers.active = 2
        channel.controller_is(2)
        assert (await request).error_code == ErrorCode.none
        assert controllers.asked == [1, 2]
        assert asyncio.get_running_loop().time() - began < 0.1
        await channel.close()

    run(main())


def test_requests_are_repeated_until_the_controller_is_back() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.listen(3)
        channel = controllers.channel()
        channel.controller_is(3)
        await heartbeat(channel)
        await controllers.listeners[3].close()
        request = asyncio.ensure_future(heartbeat(channel))
        await asyncio.sleep(0.5)
        assert not request.done()
        await controllers.listen(3)
        assert (await request).error_code == ErrorCode.none
        await channel.close()

    run(main())


def test_a_controller_that_is_replaced_while_the_channel_connects_gets_no_request() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        channel = controllers.channel()
        channel.controller_is(1)
        request = asyncio.ensure_future(heartbeat(channel))
        await asyncio.sleep(0.0001)  # It is connecting now.
        channel.controller_is(3)
        await request
        assert controllers.asked == [3]
        await channel.close()

    run(main())


def test_close_ends_requests_that_wait_for_a_connection() -> None:
    async def main() -> None:
        channel = Controllers().channel()
        request = asyncio.ensure_future(heartbeat(channel))
        await asyncio.sleep(0)
        await channel.close()
        with pytest.raises(RequestTimedOut, match="this node is stopping"):
            await request

    run(main())


def test_only_broken_connections_are_reported() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        channel = controllers.channel()
        lost: list[float] = []
        channel.on_lost(lambda: lost.append(asyncio.get_running_loop().time()))
        await heartbeat(channel)
        controllers.network.break_connections(3, 4)
        await asyncio.sleep(0.1)
        assert len(lost) == 1
        await heartbeat(channel)
        channel.controller_is(1)
        await channel.close()
        await asyncio.sleep(0.1)
        assert len(lost) == 1

    run(main())


def test_a_timeout_names_the_reason() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        controllers.active = 0
        channel = controllers.channel()
        began = asyncio.get_running_loop().time()
        with pytest.raises(
            RequestTimedOut, match=r"within 2000 ms: node \d is not the active controller"
        ):
            await heartbeat(channel, timeout_ms=2000)
        assert 1.9 < asyncio.get_running_loop().time() - began < 2.2
        await channel.close()

    run(main())


def test_a_forwarded_request_returns_the_controllers_response() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        channel = controllers.channel()
        channel.controller_is(3)
        frame, is_repeat = await channel.forward(Context(), b"body", timeout_ms=5000)
        assert not is_repeat
        correlation_id, answer = decode_response(ApiKey.CREATE_TOPICS, 7, frame)
        assert (correlation_id, answer.topics) == (77, ())
        envelope = controllers.envelopes[-1]
        header = parse_request_header(envelope.request_data)
        assert header[:4] == (ApiKey.CREATE_TOPICS, 7, 77, "me")
        assert envelope.request_data[header.body_offset :] == b"body"
        assert envelope.request_principal == b"\0\0\x05User\x06alice\0\0"
        assert envelope.client_host_address == bytes([10, 1, 2, 3])
        await channel.close()

    run(main())


def test_a_repeated_request_is_marked_as_such() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        controllers.hanging = {3}
        channel = controllers.channel()
        channel.controller_is(3)
        forwarding = asyncio.ensure_future(channel.forward(Context(), b"body", timeout_ms=5000))
        await asyncio.sleep(1)  # Virtual time. The request was sent, and nobody responds.
        controllers.active = 2
        channel.controller_is(2)
        assert (await forwarding).is_repeat
        assert controllers.asked == [3, 2]
        await channel.close()

    run(main())


def test_host_addresses() -> None:
    assert host_address("[::1]:9092") == bytes(15) + b"\x01"
    assert host_address("simulated") == bytes(4)


def test_a_request_that_the_controllers_release_does_not_have() -> None:
    async def main() -> None:
        controllers = Controllers()
        controllers.versions = {**API_VERSIONS, ApiKey.CREATE_TOPICS: (2, 6)}
        controllers.refused = {"error_code": ErrorCode.unsupported_version}
        await controllers.start()
        channel = controllers.channel()
        channel.controller_is(3)
        with pytest.raises(
            UnsupportedVersion,
            match="the active controller has another release, without CreateTopics v7",
        ):
            await channel.forward(Context(), b"", timeout_ms=5000)
        assert channel.versions[ApiKey.CREATE_TOPICS] == (2, 6)
        await channel.close()

    run(main())


def test_a_new_controller_ends_the_wait_for_a_connection_to_the_old_one() -> None:
    async def main() -> None:
        controllers = Controllers()
        await controllers.start()
        controllers.network.cut(4, 1)
        channel = controllers.channel()
        channel.controller_is(1)
        beating = asyncio.create_task(heartbeat(channel))
        await asyncio.sleep(0.1)
        channel.controller_is(3)
        assert (await asyncio.wait_for(beating, 0.1)).is_fenced is False
        await channel.close()

    run(main())
