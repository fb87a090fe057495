"""Dispatching of requests: ApiVersions, unsupported versions, and each API's error format."""

from __future__ import annotations

import asyncio
import inspect
import logging
import types
import uuid
from collections.abc import Mapping
from typing import Any

import pytest

from raftlog.base.background import cancel_handler
from raftlog.base.errors import (
    MESSAGE_CHARS_MAX,
    ApiError,
    ErrorCode,
    InvalidRequest,
    NotController,
)
from raftlog.base.protocol import headers, messages
from raftlog.base.protocol.messages import API_VERSIONS, ApiKey, Fields, MalformedFrame
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.apis import APIS
from raftlog.node.server.authorization.needs import OPEN
from raftlog.node.server.dispatch.api import NO_VERSION, Api, Listeners
from raftlog.node.server.dispatch.burst_limiter import REQUESTS_PER_TURN_MAX
from raftlog.node.server.dispatch.router import Router, error_fields
from raftlog.node.server.dispatch.serving import make_router

FEATURES = {
    "supported_features": [
        {"name": "metadata.version", "min_version": 21, "max_version": 29},
        {"name": "group.version", "min_version": 0, "max_version": 1},
    ],
    "finalized_features_epoch": 12,
    "finalized_features": [
        {"name": "metadata.version", "max_version_level": 25, "min_version_level": 25}
    ],
}


def metadata(context: RequestContext, request: Fields) -> Mapping[str, Any]:
    return {"cluster_id": context.client_id}


def router(
    handlers: Mapping[int, Any] | None = None, raw: Mapping[int, Any] | None = None
) -> Router:
    return Router(
        handlers or {ApiKey.METADATA: metadata}, raw or {}, API_VERSIONS, features=lambda: FEATURES
    )


def ask(target: Router, api_key: int, version: int, fields: Mapping[str, Any] | None = None) -> Any:
    """Dispatch one request. Return the decoded response."""
    frame = messages.encode_request(api_key, version, 5, "me", fields or {})
    response = dispatch(target, frame)
    correlation_id, decoded = messages.decode_response(api_key, version, response)
    assert correlation_id == 5
    return decoded


def dispatch(target: Router, frame: bytes) -> bytes:
    header = headers.parse_request_header(frame)
    connection: Any = types.SimpleNamespace(peer="127.0.0.1:9")
    context = RequestContext(connection, *header[:4], "PLAINTEXT")

    async def answer() -> Any:
        response = target.dispatch(context, memoryview(frame)[header.body_offset :])
        return response if isinstance(response, list | tuple) else await response  # type: ignore[misc]

    response = asyncio.run(answer())
    assert response is not None
    return b"".join(response)


def test_a_request_that_is_cancelled_before_its_start_leaves_no_coroutine() -> None:
    frame = messages.encode_request(ApiKey.METADATA, 1, 5, "me", {})
    header = headers.parse_request_header(frame)
    connection: Any = types.SimpleNamespace()
    context = RequestContext(connection, *header[:4], "PLAINTEXT")
    reply = asyncio.sleep(0)
    target = router({ApiKey.METADATA: lambda *_: reply})
    response: Any = target.dispatch(context, memoryview(frame)[header.body_offset :])

    async def cancel() -> None:
        # A quota wraps the response in a further coroutine, as `wait_for` does.
        cancel_handler(asyncio.create_task(asyncio.wait_for(response, None)))

    asyncio.run(cancel())
    assert {inspect.getcoroutinestate(each) for each in (reply, response)} == {inspect.CORO_CLOSED}


def test_a_burst_of_members_is_handled_in_order_over_several_turns() -> None:
    handled: list[int] = []
    released: list[int] = []

    async def answer(number: int) -> Mapping[str, Any]:
        if number == 96:
            await asyncio.Future()
        return {"error_code": ErrorCode.rebalance_in_progress}

    def heartbeat(context: RequestContext, request: Fields) -> Any:
        handled.append(request.generation_id)
        return (
            answer(request.generation_id)
            if request.generation_id % 2 == 0
            else {"error_code": ErrorCode.rebalance_in_progress}
        )

    async def main() -> None:
        target = router({ApiKey.HEARTBEAT: heartbeat, ApiKey.METADATA: metadata})
        contexts = []
        responses = []
        for number in range(100):
            frame = messages.encode_request(
                ApiKey.HEARTBEAT,
                0,
                number,
                "me",
                {"group_id": "g", "generation_id": number, "member_id": "m"},
            )
            header = headers.parse_request_header(frame)
            connection: Any = types.SimpleNamespace(
                take_frames=lambda number=number: released.append(number)
            )
            contexts.append(RequestContext(connection, *header[:4], "PLAINTEXT"))
            responses.append(
                target.dispatch(
                    contexts[-1],
                    memoryview(frame)[header.body_offset : -1 if number == 98 else None],
                )
            )
        assert handled == list(range(REQUESTS_PER_TURN_MAX))
        assert [context.holds_connection for context in contexts] == [
            number >= REQUESTS_PER_TURN_MAX for number in range(100)
        ]
        other = RequestContext(connection, ApiKey.METADATA, 1, 0, "me", "PLAINTEXT")
        assert isinstance(target.dispatch(other, memoryview(bytes(4))), list), (
            "other requests do not wait"
        )
        responses[97].cancel()
        await asyncio.sleep(0)
        assert len(handled) == 2 * REQUESTS_PER_TURN_MAX
        for number in (*range(96), 99):
            response = (
                responses[number]
                if isinstance(responses[number], list)
                else await responses[number]
            )
            correlation_id, decoded = messages.decode_response(
                ApiKey.HEARTBEAT, 0, b"".join(response)
            )
            assert (correlation_id, decoded.error_code) == (number, ErrorCode.rebalance_in_progress)
        assert handled == [*range(97), 99]
        assert released == handled[REQUESTS_PER_TURN_MAX:]
        with pytest.raises(MalformedFrame):
            await responses[98]
        responses[96].cancel()
        # Its handler is cancelled, too.
        await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})

    asyncio.run(main())


def test_a_request_in_a_burst_holds_its_connection_also_before_the_router_opens() -> None:
    """Otherwise a later request of the same client could pass it while it waits for its turn."""

    async def main() -> None:
        target = Router(
            {ApiKey.HEARTBEAT: lambda context, request: {}}, {}, API_VERSIONS, is_open=False
        )
        body = messages.encode_request_body(
            ApiKey.HEARTBEAT, 0, {"group_id": "g", "generation_id": 1, "member_id": "m"}
        )
        connection: Any = types.SimpleNamespace(take_frames=lambda: None)
        contexts = [
            RequestContext(connection, ApiKey.HEARTBEAT, 0, 1, "me", "PLAINTEXT") for _ in range(40)
        ]
        responses = asyncio.gather(
            *(target.dispatch(context, memoryview(body)) for context in contexts)
        )
        assert all(context.holds_connection for context in contexts)
        target.open()
        await responses
        assert not any(context.holds_connection for context in contexts)

    asyncio.run(main())


def test_api_versions_lists_no_more_than_the_limits() -> None:
    handlers = {
        ApiKey.METADATA: metadata,
        ApiKey.LIST_GROUPS: metadata,
        ApiKey.LIST_OFFSETS: metadata,
    }
    target = Router(
        handlers,
        {},
        API_VERSIONS,
        limits=lambda: {ApiKey.METADATA: (3, 20), ApiKey.LIST_GROUPS: NO_VERSION},
    )
    table = {
        api.api_key: (api.min_version, api.max_version)
        for api in ask(target, ApiKey.API_VERSIONS, 0).api_keys
    }
    assert table.pop(ApiKey.METADATA) == (3, 13)
    assert table.keys() == {ApiKey.LIST_OFFSETS, ApiKey.API_VERSIONS}


@pytest.mark.parametrize("version", range(6))
def test_api_versions_lists_the_apis_with_a_handler(version: int) -> None:
    raw = {
        ApiKey.PRODUCE: lambda context, body: None,
        ApiKey.FETCH: lambda context, body: None,
        ApiKey.RAFTLOG_RAFT: lambda context, body: None,
    }
    fields = {"client_software_name": "librdkafka", "client_software_version": "2.6.0"}
    answer = ask(router(raw=raw), ApiKey.API_VERSIONS, version, fields)
    assert answer.error_code == 0
    table = {api.api_key: (api.min_version, api.max_version) for api in answer.api_keys}
    # Produce is supported from v3 on. Old librdkafka uses compression only if v0 is listed.
    assert table == {
        ApiKey.PRODUCE: (0, 13),
        ApiKey.FETCH: (4, 18),
        ApiKey.METADATA: (0, 13),
        ApiKey.API_VERSIONS: (0, 5),
    }
    if version >= 3:
        names = [feature.name for feature in answer.supported_features]
        assert names == (
            ["metadata.version", "group.version"] if version >= 4 else ["metadata.version"]
        )
        assert answer.finalized_features_epoch == 12
        assert answer.finalized_features[0].max_version_level == 25


@pytest.mark.parametrize("version", [6, 99, -1], ids="version={}".format)
def test_api_versions_in_an_unknown_version_gets_a_version_0_response(version: int) -> None:
    frame = (
        headers.encode_request_header(ApiKey.API_VERSIONS, version, 5, "future")
        + b"whatever comes then"
    )
    correlation_id, answer = messages.decode_response(
        ApiKey.API_VERSIONS, 0, dispatch(router(), frame)
    )
    assert (correlation_id, answer.error_code) == (5, ErrorCode.unsupported_version)
    assert {api.api_key for api in answer.api_keys} == {ApiKey.METADATA, ApiKey.API_VERSIONS}


def test_a_client_learns_that_its_address_belongs_to_another_node() -> None:
    served = Router({}, {}, {ApiKey.API_VERSIONS: (0, 5)}, identity=("c", 3))
    software = {"client_software_name": "java", "client_software_version": "4"}
    for cluster_id, node_id, code in (("c", 3, 0), (None, -1, 0), ("c", 4, 129), ("other", 3, 129)):
        answer = ask(
            served,
            ApiKey.API_VERSIONS,
            5,
            {**software, "cluster_id": cluster_id, "node_id": node_id},
        )
        assert (answer.error_code, bool(answer.api_keys)) == (code, code == 0)


def test_api_versions_with_an_invalid_client_name() -> None:
    for name, version in (("", "1"), ("-x", "1"), ("ok", "a b")):
        fields = {"client_software_name": name, "client_software_version": version}
        assert ask(router(), ApiKey.API_VERSIONS, 4, fields).error_code == ErrorCode.invalid_request


@pytest.mark.parametrize(
    ("api_key", "version"),
    [
        pytest.param(ApiKey.METADATA, 14, id="too-new"),
        pytest.param(ApiKey.METADATA, -1, id="negative-version"),
        pytest.param(ApiKey.HEARTBEAT, 4, id="unsupported-heartbeat"),
        pytest.param(777, 0, id="unknown-key"),
        pytest.param(-1, 0, id="negative-key"),
    ],
)
def test_an_unsupported_version_closes_the_connection(api_key: int, version: int) -> None:
    frame = headers.encode_request_header(api_key, version, 5, "me") + b"\0"
    with pytest.raises(MalformedFrame, match=f"v{version} is not supported"):
        dispatch(router(), frame)


def test_an_undecodable_body_closes_the_connection() -> None:
    with pytest.raises(MalformedFrame, match="Metadata v12 can't be decoded"):
        dispatch(router(), headers.encode_request_header(ApiKey.METADATA, 12, 5, "me") + b"\x05abc")


@pytest.mark.parametrize("is_async", [False, True], ids="is_async={}".format)
def test_handlers_may_be_synchronous_or_asynchronous(is_async: bool) -> None:
    async def later(context: RequestContext, request: Fields) -> Mapping[str, Any]:
        return metadata(context, request)

    target = router({ApiKey.METADATA: later if is_async else metadata})
    assert ask(target, ApiKey.METADATA, 12).cluster_id == "me"


@pytest.mark.parametrize("is_async", [False, True], ids="is_async={}".format)
def test_errors_of_handlers_become_responses(is_async: bool, caplog: Any) -> None:
    def failing(error: Exception) -> Any:
        async def later(context: RequestContext, request: Fields) -> Mapping[str, Any]:
            raise error

        def now(context: RequestContext, request: Fields) -> Mapping[str, Any]:
            raise error

        return router(
            {
                ApiKey.CREATE_TOPICS: later if is_async else now,
                ApiKey.HEARTBEAT: later if is_async else now,
            }
        )

    refused = ask(
        failing(NotController("go elsewhere")),
        ApiKey.CREATE_TOPICS,
        7,
        {"topics": [{"name": "a"}, {"name": "b"}]},
    )
    assert [(t.name, t.error_code, t.error_message) for t in refused.topics] == [
        ("a", ErrorCode.not_controller, "go elsewhere"),
        ("b", ErrorCode.not_controller, "go elsewhere"),
    ]
    assert not caplog.records
    with caplog.at_level(logging.INFO):
        failed = ask(
            failing(KeyError("bug")), ApiKey.HEARTBEAT, 4, {"group_id": "g", "member_id": "m"}
        )
    assert failed.error_code == ErrorCode.unknown_server_error
    assert [record.getMessage() for record in caplog.records] == [
        "Heartbeat v4 from 127.0.0.1:9 failed: KeyError: 'bug'"
    ]


def test_a_response_that_cannot_be_encoded_is_a_server_error() -> None:
    assert (
        ask(
            router({ApiKey.HEARTBEAT: lambda c, r: {"no_such_field": 1}}), ApiKey.HEARTBEAT, 4
        ).error_code
        == ErrorCode.unknown_server_error
    )


TOPIC_ID = uuid.UUID(int=99)
TOPICS = {
    ApiKey.LIST_OFFSETS: {
        "topics": [{"name": "t", "partitions": [{"partition_index": 1}, {"partition_index": 2}]}]
    },
    ApiKey.OFFSET_COMMIT: {
        "topics": [
            {
                "name": "t",
                "topic_id": TOPIC_ID,
                "partitions": [{"partition_index": 1}, {"partition_index": 2}],
            }
        ]
    },
    ApiKey.OFFSET_FOR_LEADER_EPOCH: {
        "topics": [{"topic": "t", "partitions": [{"partition": 1}, {"partition": 2}]}]
    },
    ApiKey.DELETE_RECORDS: {
        "topics": [{"name": "t", "partitions": [{"partition_index": 1}, {"partition_index": 2}]}]
    },
    ApiKey.TXN_OFFSET_COMMIT: {
        "topics": [
            {
                "name": "t",
                "topic_id": TOPIC_ID,
                "partitions": [{"partition_index": 1}, {"partition_index": 2}],
            }
        ]
    },
    ApiKey.METADATA: {"topics": [{"name": "x"}, {"name": "y"}]},
    ApiKey.CREATE_PARTITIONS: {"topics": [{"name": "x"}, {"name": "y"}]},
    ApiKey.DESCRIBE_GROUPS: {"groups": ["x", "y"]},
    ApiKey.DELETE_GROUPS: {"groups_names": ["x", "y"]},
    ApiKey.DESCRIBE_CONFIGS: {
        "resources": [
            {"resource_type": 2, "resource_name": "x"},
            {"resource_type": 2, "resource_name": "y"},
        ]
    },
    ApiKey.INCREMENTAL_ALTER_CONFIGS: {
        "resources": [
            {"resource_type": 2, "resource_name": "x"},
            {"resource_type": 2, "resource_name": "y"},
        ]
    },
}
ITEMS = {
    ApiKey.METADATA: "topics",
    ApiKey.CREATE_PARTITIONS: "results",
    ApiKey.DESCRIBE_GROUPS: "groups",
    ApiKey.DELETE_GROUPS: "results",
    ApiKey.DESCRIBE_CONFIGS: "results",
    ApiKey.INCREMENTAL_ALTER_CONFIGS: "responses",
}


def refusal(api_key: int, version: int, fields: Mapping[str, Any]) -> Fields:
    request = messages.decode_request(
        api_key, version, messages.encode_request_body(api_key, version, fields)
    )
    answer = error_fields(api_key, version, request, code=ErrorCode.invalid_request, message="no")
    return messages.decode_response(
        api_key, version, messages.encode_response(api_key, version, 5, answer)
    )[1]


@pytest.mark.parametrize("api_key", [key for key in TOPICS if key not in ITEMS])
def test_errors_are_returned_for_each_partition(api_key: int) -> None:
    low, high = API_VERSIONS[api_key]
    for version in range(low, high + 1):
        answer = refusal(api_key, version, TOPICS[api_key])
        (topic,) = answer.topics
        names = [
            value for name, value in vars(topic).items() if name in ("name", "topic", "topic_id")
        ]
        assert names in (["t"], [TOPIC_ID]), version
        assert [
            vars(p).get("partition_index", vars(p).get("partition")) for p in topic.partitions
        ] == [1, 2]
        assert {p.error_code for p in topic.partitions} == {ErrorCode.invalid_request}


@pytest.mark.parametrize("api_key", list(ITEMS))
def test_errors_are_returned_for_each_item(api_key: int) -> None:
    low, high = API_VERSIONS[api_key]
    for version in range(low, high + 1):
        answer = refusal(api_key, version, TOPICS[api_key])
        if "error_code" in vars(answer):
            assert answer.error_code == ErrorCode.invalid_request
            continue
        items = getattr(answer, ITEMS[api_key])
        assert [
            next(value for value in vars(item).values() if value in ("x", "y")) for item in items
        ] == ["x", "y"], version
        assert {item.error_code for item in items} == {ErrorCode.invalid_request}


def test_errors_for_topics_without_a_name() -> None:
    """In Metadata v10 and v11 the request may omit the topic name, but the response may not."""

    def refuse(context: RequestContext, request: Fields) -> Mapping[str, Any]:
        raise InvalidRequest("by name")

    refused = ask(
        router({ApiKey.METADATA: refuse}),
        ApiKey.METADATA,
        11,
        {"topics": [{"name": None, "topic_id": TOPIC_ID}]},
    )
    assert [(t.name, t.topic_id, t.error_code) for t in refused.topics] == [
        ("", TOPIC_ID, ErrorCode.invalid_request)
    ]


def test_error_messages_that_quote_the_client_are_short() -> None:
    def refuse(context: RequestContext, request: Fields) -> Mapping[str, Any]:
        raise InvalidRequest(f"bad name {request.topics[0].name}")

    refused = ask(
        router({ApiKey.CREATE_TOPICS: refuse}),
        ApiKey.CREATE_TOPICS,
        3,
        {"topics": [{"name": "x" * 32767}]},
    )
    assert len(refused.topics[0].error_message) == MESSAGE_CHARS_MAX
    said = ask(
        router({ApiKey.DESCRIBE_CLUSTER: lambda c, r: {"error_message": "x" * 40_000}}),
        ApiKey.DESCRIBE_CLUSTER,
        0,
    )
    assert len(said.error_message) == MESSAGE_CHARS_MAX


def test_errors_of_apis_whose_format_changed() -> None:
    for version in (1, 5):
        answer = refusal(ApiKey.DELETE_TOPICS, version, {"topic_names": ["x", "y"]})
        assert [(item.name, item.error_code) for item in answer.responses] == [("x", 42), ("y", 42)]
    answer = refusal(ApiKey.DELETE_TOPICS, 6, {"topics": [{"name": None, "topic_id": TOPIC_ID}]})
    assert [(item.name, item.topic_id, item.error_code) for item in answer.responses] == [
        (None, TOPIC_ID, 42)
    ]
    assert refusal(ApiKey.FIND_COORDINATOR, 3, {"key": "g"}).error_code == 42
    answer = refusal(ApiKey.FIND_COORDINATOR, 4, {"coordinator_keys": ["g", "h"]})
    assert [(item.key, item.error_code, item.error_message) for item in answer.coordinators] == [
        ("g", 42, "no"),
        ("h", 42, "no"),
    ]
    answer = refusal(ApiKey.OFFSET_FETCH, 8, {"groups": [{"group_id": "g"}]})
    assert [(item.group_id, item.error_code) for item in answer.groups] == [("g", 42)]


@pytest.mark.parametrize("api_key", sorted(API_VERSIONS))
def test_every_api_can_return_an_error_for_an_empty_request(api_key: int) -> None:
    low, high = API_VERSIONS[api_key]
    for version in range(low, high + 1):
        refusal(api_key, version, {})


def test_an_error_without_a_message() -> None:
    class Odd(ApiError):
        code = ErrorCode.invalid_request

    def refuse(context: RequestContext, request: Fields) -> Mapping[str, Any]:
        raise Odd

    answer = ask(
        router({ApiKey.FIND_COORDINATOR: refuse}), ApiKey.FIND_COORDINATOR, 3, {"key": "g"}
    )
    assert (answer.error_code, answer.error_message) == (InvalidRequest.code, None)


def test_no_version_is_served_that_can_not_be_read() -> None:
    unreadable = {
        api.key
        for api in APIS
        if api.is_advertised
        and not API_VERSIONS[api.key][0]
        <= api.versions[0]
        <= api.versions[1]
        <= API_VERSIONS[api.key][1]
    }
    assert len(APIS) > 60
    assert not unreadable


def test_an_api_that_nothing_answers_stops_the_start() -> None:
    api = Api(ApiKey.LIST_GROUPS, (0, 5), needs=OPEN)
    quotas: Any = types.SimpleNamespace(limited=lambda api, handler: handler)
    metadata: Any = types.SimpleNamespace()
    with pytest.raises(AssertionError, match="nothing answers ListGroups"):
        make_router(
            Listeners.BROKER,
            [api],
            [],
            otherwise=lambda api: pytest.fail(),
            access=None,
            quotas=quotas,
            metadata=metadata,
            controllers=metadata,
        )


def test_a_burst_of_alter_partition_takes_many_turns() -> None:
    async def main() -> None:
        handled: list[int] = []
        target = router(
            {
                ApiKey.ALTER_PARTITION: lambda context, request: (
                    handled.append(request.broker_id) or {}
                )
            }
        )
        topics = [
            {
                "topic_id": uuid.UUID(int=7),
                "partitions": [{"partition_index": 0, "leader_epoch": 0, "partition_epoch": 0}]
                * 100,
            }
        ]
        waiting = []
        connection: Any = types.SimpleNamespace(peer="", take_frames=lambda: None)
        for broker_id in range(50):
            body = messages.encode_request_body(
                ApiKey.ALTER_PARTITION, 3, {"broker_id": broker_id, "topics": topics}
            )
            context = RequestContext(connection, ApiKey.ALTER_PARTITION, 3, 1, "me", "PLAINTEXT")
            if not isinstance(response := target.dispatch(context, memoryview(body)), list):
                waiting.append(asyncio.ensure_future(response))
        for turn in range(1, 6):
            assert len(handled) == 6 * turn
            await asyncio.sleep(0)
        await asyncio.gather(*waiting)
        assert handled == list(range(50))

    asyncio.run(main())
