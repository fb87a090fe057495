"""The APIs of the controller listener with encoded requests, directly and in envelopes."""

from __future__ import annotations

import asyncio
import inspect
from typing import Any

from controller_world import CLUSTER_ID, DECIDED, World

from raftlog.base.errors import ErrorCode, error_for
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.messages import ApiKey, Fields, decode_response, encode_request
from raftlog.base.protocol.principals import ANONYMOUS, Principal, encode_principal
from raftlog.node.network.connection import RequestContext
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.server.apis import APIS
from raftlog.node.server.apis.brokers import BrokerHandlers
from raftlog.node.server.apis.controllers import ControllerHandlers
from raftlog.node.server.apis.partitions import ElectionHandlers
from raftlog.node.server.dispatch.api import Listeners, handlers_of
from raftlog.node.server.dispatch.quotas import QuotaMeter
from raftlog.node.server.dispatch.router import API_VERSIONS
from raftlog.node.server.dispatch.serving import decide_by, make_router
from raftlog.testing.simulation.virtual_time import run

ALICE = encode_principal(Principal("User", "alice"))


class Client:
    """Sends encoded requests to the router of one controller."""

    def __init__(self, world: World, node_id: int) -> None:
        controller = world.controllers[node_id]
        forwarded = {api.key for api in APIS if api.is_forwarded}
        controllers = Controllers(world.settings)
        envelopes = ControllerHandlers(
            controller, controllers=controllers, cluster_id=CLUSTER_ID, forwarded=forwarded
        )
        families = (BrokerHandlers(controller), ElectionHandlers(controller), envelopes)
        answered = [api for family in families for api in handlers_of(family)]
        self.router = make_router(
            Listeners.CONTROLLER,
            [API_VERSIONS, *answered, *DECIDED.values()],
            families,
            otherwise=decide_by(controller, world.settings, world.environment),
            access=None,
            quotas=QuotaMeter(world.settings, world.clock),
            metadata=controller,
            controllers=controllers,
        )
        envelopes.route(self.router)
        self.connection: Any = _Connection()

    async def ask(self, api_key: int, version: int, **fields: Any) -> Fields:
        frame = encode_request(api_key, version, 7, "c", fields)
        header = parse_request_header(frame)
        context = RequestContext(
            self.connection, api_key, version, header.correlation_id, header.client_id, "CONTROLLER"
        )
        response = self.router.dispatch(context, memoryview(frame)[header.body_offset :])
        if inspect.isawaitable(response):
            response = await response
        assert response is not None
        correlation_id, answer = decode_response(api_key, version, b"".join(response))
        assert correlation_id == 7
        return answer

    async def ask_enveloped(
        self,
        api_key: int,
        version: int,
        *,
        address: bytes = b"\x7f\0\0\1",
        principal: bytes = ALICE,
        **fields: Any,
    ) -> tuple[int, Fields | None]:
        inner = encode_request(api_key, version, 9, "inner", fields)
        answer = await self.ask(
            ApiKey.ENVELOPE,
            0,
            request_data=inner,
            request_principal=principal,
            client_host_address=address,
        )
        if answer.response_data is None:
            return answer.error_code, None
        correlation_id, reply = decode_response(api_key, version, answer.response_data)
        assert correlation_id == 9
        return answer.error_code, reply


class _Connection:
    peer = "127.0.0.1:1"

    def __init__(self) -> None:
        self.callbacks: list[Any] = []

    def on_close(self, callback: Any) -> None:
        self.callbacks.append(callback)


def topic(name: str) -> dict[str, Any]:
    return {
        "name": name,
        "num_partitions": 2,
        "replication_factor": 1,
        "assignments": [],
        "configs": [],
    }


async def three_brokers() -> World:
    world = World()
    world.log.elect(world.controllers[1])
    await world.up(1, 2, 3)
    return world


def test_forwarded_client_requests() -> None:
    async def main() -> None:
        world = await three_brokers()
        client = Client(world, 1)
        for version in (2, 7):
            code, reply = await client.ask_enveloped(
                ApiKey.CREATE_TOPICS, version, topics=[topic(f"t{version}")], timeout=1000
            )
            assert code == ErrorCode.none
            assert reply is not None
            assert reply.topics[0].error_code == ErrorCode.none
        assert len(world.image.topics["t7"].partitions) == 2
        code, reply = await client.ask_enveloped(
            ApiKey.DELETE_TOPICS, 6, topics=[{"name": "t7", "topic_id": None}], timeout=1000
        )
        assert reply is not None
        assert reply.responses[0].error_code == ErrorCode.none
        code, reply = await client.ask_enveloped(
            ApiKey.CREATE_PARTITIONS,
            3,
            topics=[{"name": "t2", "count": 4, "assignments": None}],
            timeout=1000,
            validate_only=False,
        )
        assert reply is not None
        assert reply.results[0].error_code == ErrorCode.none
        assert len(world.image.topics["t2"].partitions) == 4
        # Invalid envelopes: an API that brokers do not forward, no address, unreadable content.
        assert (await client.ask_enveloped(ApiKey.BROKER_HEARTBEAT, 1, broker_id=1))[
            0
        ] == ErrorCode.invalid_request
        code, _ = await client.ask_enveloped(
            ApiKey.CREATE_TOPICS, 7, address=b"", topics=[topic("u")]
        )
        assert code == ErrorCode.invalid_request
        code, _ = await client.ask_enveloped(
            ApiKey.CREATE_TOPICS, 7, principal=b"\0\0junk", topics=[topic("u")]
        )
        assert code == ErrorCode.principal_deserialization_failure
        for junk in (b"", b"\0\x13\0\7\0\0\0\1\xff\xff\0junk"):
            answer = await client.ask(
                ApiKey.ENVELOPE,
                0,
                request_data=junk,
                request_principal=ALICE,
                client_host_address=b"\x7f\0\0\1",
            )
            assert answer.error_code == ErrorCode.unsupported_version

    run(main())


def test_a_forwarded_request_has_the_clients_principal() -> None:
    async def main() -> None:
        client = Client(await three_brokers(), 1)

        def only_brokers(context: RequestContext) -> None:
            if context.principal != ANONYMOUS:
                raise error_for(ErrorCode.topic_authorization_failed, str(context.principal))

        client.router.check = only_brokers
        code, reply = await client.ask_enveloped(ApiKey.CREATE_TOPICS, 7, topics=[topic("t")])
        assert code == ErrorCode.none
        assert reply is not None
        assert (reply.topics[0].error_code, reply.topics[0].error_message) == (
            ErrorCode.topic_authorization_failed,
            "User:alice",
        )

    run(main())


def test_only_the_active_controller_serves_requests() -> None:
    async def main() -> None:
        world = await three_brokers()
        client = Client(world, 2)
        assert (await client.ask_enveloped(ApiKey.CREATE_TOPICS, 7, topics=[topic("t")]))[
            0
        ] == ErrorCode.not_controller
        assert (
            await client.ask(ApiKey.ALLOCATE_PRODUCER_IDS, 0, broker_id=1, broker_epoch=4)
        ).error_code == ErrorCode.not_controller
        assert (
            await client.ask(ApiKey.BROKER_HEARTBEAT, 1, broker_id=1, broker_epoch=4)
        ).error_code == ErrorCode.not_controller
        # A request in progress fails too when leadership is lost.
        world.log.hold = True
        active = Client(world, 1)
        asked = asyncio.get_running_loop().create_task(
            active.ask_enveloped(ApiKey.CREATE_TOPICS, 7, topics=[topic("t")])
        )
        await asyncio.sleep(0.01)
        world.log.elect(world.controllers[2])
        assert (await asked)[0] == ErrorCode.not_controller

    run(main())


def test_requests_of_brokers() -> None:
    async def main() -> None:
        world = await three_brokers()
        client = Client(world, 1)
        broker = world.process(4)
        answer = await client.ask(
            ApiKey.BROKER_REGISTRATION,
            4,
            broker_id=4,
            cluster_id=CLUSTER_ID,
            incarnation_id=broker.incarnation,
            listeners=[{"name": "PLAINTEXT", "host": "h", "port": 1, "security_protocol": 0}],
            features=[
                {
                    "name": "metadata.version",
                    "min_supported_version": 1,
                    "max_supported_version": 33,
                },
                {"name": "group.version", "min_supported_version": 0, "max_supported_version": 1},
                {"name": "streams.version", "min_supported_version": 0, "max_supported_version": 1},
                {"name": "share.version", "min_supported_version": 0, "max_supported_version": 2},
                {
                    "name": "transaction.version",
                    "min_supported_version": 0,
                    "max_supported_version": 2,
                },
                {
                    "name": "eligible.leader.replicas.version",
                    "min_supported_version": 0,
                    "max_supported_version": 1,
                },
                {"name": "share.version", "min_supported_version": 0, "max_supported_version": 2},
            ],
            rack=None,
            log_dirs=[broker.directory],
        )
        assert answer.error_code == ErrorCode.none
        epoch = answer.broker_epoch
        heartbeat = {
            "broker_id": 4,
            "broker_epoch": epoch,
            "want_fence": False,
            "want_shut_down": False,
        }
        answer = await client.ask(
            ApiKey.BROKER_HEARTBEAT, 1, current_metadata_offset=epoch - 1, **heartbeat
        )
        assert answer.is_fenced
        assert not answer.is_caught_up
        answer = await client.ask(
            ApiKey.BROKER_HEARTBEAT, 1, current_metadata_offset=epoch, **heartbeat
        )
        assert not answer.is_fenced
        assert answer.is_caught_up
        assert (
            await client.ask(
                ApiKey.BROKER_HEARTBEAT,
                1,
                current_metadata_offset=0,
                **{**heartbeat, "broker_epoch": 1},
            )
        ).error_code == (ErrorCode.stale_broker_epoch)
        answer = await client.ask(ApiKey.ALLOCATE_PRODUCER_IDS, 0, broker_id=4, broker_epoch=epoch)
        assert (answer.producer_id_start, answer.producer_id_len) == (0, 1000)
        # A closed connection means that the broker died.
        for callback in client.connection.callbacks:
            callback()
        await asyncio.sleep(0.25)
        assert world.image.brokers[4].fenced

    run(main())


def test_describe_cluster_lists_the_controllers() -> None:
    async def main() -> None:
        world = await three_brokers()
        for node_id in (1, 2):
            answer = await Client(world, node_id).ask(ApiKey.DESCRIBE_CLUSTER, 1, endpoint_type=2)
            assert [broker.broker_id for broker in answer.brokers] == [
                1,
                2,
                3,
            ]
            assert answer.controller_id == 1
            assert answer.cluster_id == CLUSTER_ID
        assert (
            await Client(world, 1).ask(ApiKey.DESCRIBE_CLUSTER, 0)
        ).error_code == ErrorCode.mismatched_endpoint_type

    run(main())
