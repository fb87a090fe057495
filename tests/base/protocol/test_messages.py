"""Every message in every version, compared with kio's own reader and writer.

Field names, defaults and headers are also tested here.
"""

from __future__ import annotations

import random
import uuid
from typing import Any
from unittest import mock

import pytest
from kio.index import load_request_schema, load_response_schema
from kio.schema.index import schema_name_map
from kio_messages import imported, kio_bytes, message, plain

from raftlog.base.protocol import apis, headers, messages
from raftlog.base.protocol.messages import ApiKey, MalformedFrame
from raftlog.base.protocol.primitives import STRING_BYTES_MAX, TAGGED_FIELDS_MAX
from raftlog.base.protocol.schema_index import API_NAMES, versions_of
from raftlog.base.protocol.schemas import MessageSchema, api_message
from raftlog.base.slices import at_once

ALL = sorted(messages.API_VERSIONS.items())
INSTANCES_PER_VERSION = 6


def lazy(schema: MessageSchema, values: Any) -> Any:
    """Return the same structure with an iterator for each array of structures."""
    fields = dict(values)
    for name, spec in schema.specs.items():
        if spec.struct is not None and spec.is_array and fields.get(name):
            fields[name] = iter([lazy(spec.struct, item) for item in fields[name]])
    return fields


@pytest.mark.parametrize(
    ("api_key", "versions"), ALL, ids=[messages.api_name(key) for key, _ in ALL]
)
def test_every_version_round_trips_and_agrees_with_kio(
    api_key: int, versions: tuple[int, int]
) -> None:
    for version in range(versions[0], versions[1] + 1):
        for is_request in (True, False):
            schema = api_message(api_key, is_request).version(version)
            for seed in range(INSTANCES_PER_VERSION):
                context = (api_key, version, is_request, seed)
                values = message(schema, random.Random(str(context)))
                out = bytearray()
                schema.write(out, values)
                body = bytes(out)
                # kio reads and writes the same bytes.
                if version in schema_name_map.get(API_NAMES[api_key], ()):
                    assert kio_bytes(api_key, version, body, is_request=is_request) == body, context
                if is_request:
                    decoded = messages.decode_request(api_key, version, memoryview(body))
                    steps = messages.decode_request_in_steps(api_key, version, body)
                    assert at_once(steps) == decoded, context
                else:
                    frame = messages.encode_response(api_key, version, 77, values)
                    correlation_id, decoded = messages.decode_response(api_key, version, frame)
                    assert correlation_id == 77
                    short = messages.encode_short_response(api_key, version, 77, values)
                    assert short in (None, frame), context
                    assert (
                        at_once(messages.decode_response_in_steps(api_key, version, frame))
                        == decoded
                    ), context
                assert plain(decoded) == plain(values), context
                # Decoded fields can be encoded again.
                again = bytearray()
                schema.write(again, decoded)
                assert again == body, context
                if seed < 2:
                    again.clear()
                    list(schema.write_in_steps(again, values if seed else lazy(schema, values)))
                    assert again == body, context


def described(schema: MessageSchema) -> dict[str, Any]:
    return {
        name: (
            spec.kafka_type,
            spec.tag,
            spec.is_array,
            spec.is_nullable,
            plain(spec.default),
            spec.struct and described(spec.struct),
        )
        for name, spec in schema.specs.items()
    }


def test_the_quick_schemas_have_the_fields_and_defaults_of_the_imported_ones() -> None:
    for api_key, (low, high) in ALL:
        for message_of_api in (api_message(api_key, True), api_message(api_key, False)):
            for schema in map(message_of_api.version, range(low, high + 1)):
                assert described(schema) == described(
                    MessageSchema(imported(schema.entity), message_of_api, ())
                ), schema.entity


def test_loading_a_schema_generates_no_methods_and_leaves_kio_as_it_is() -> None:
    entity = api_message(ApiKey.FETCH, True).version(17).entity
    assert "__init__" not in vars(entity)
    assert "__init__" in vars(load_request_schema(ApiKey.FETCH, 17))


def test_versions_are_those_kio_has() -> None:
    for api_key, (low, high) in ALL:
        known = versions_of(API_NAMES[api_key])
        assert low >= min(known), api_key
        assert high <= max(known), api_key


def test_flexible_versions_and_header_versions_are_kios() -> None:
    for api_key, (low, high) in ALL:
        for version in sorted(
            set(range(low, high + 1)) & set(schema_name_map.get(API_NAMES[api_key], ()))
        ):
            request = load_request_schema(api_key, version)
            response = load_response_schema(api_key, version)
            assert headers.has_flexible_header(api_key, version) == request.__flexible__, (
                api_key,
                version,
            )
            assert headers.has_flexible_header(api_key, version) == (
                request.__header_schema__.__version__ == 2
            ), (api_key, version)
            header = headers.encode_response_header(api_key, version, 1)
            assert len(header) == 4 + response.__header_schema__.__version__, (api_key, version)


def test_every_key_has_a_name() -> None:
    assert {int(key) for key in ApiKey} == {*(key for key, _ in ALL), ApiKey.RAFTLOG_RAFT}
    for api_key, _ in ALL:
        assert ApiKey(api_key).name.lower() == API_NAMES[api_key]
    assert apis.api_name(9999) == "api key 9999"


TOPIC_ID = "00000000000000000000000000000007"


@pytest.mark.parametrize(
    ("api_key", "version", "is_request", "fields", "text"),
    [
        (
            18,
            5,
            True,
            {
                "client_software_name": "a",
                "client_software_version": "1",
                "cluster_id": "c",
                "node_id": 7,
            },
            "0261 0231 0263 00000007 00",
        ),
        (
            42,
            3,
            False,
            {"results": [{"group_id": "g", "error_code": 0, "error_message": "m"}]},
            "00000000 02 0267 0000 026d 00 00",
        ),
        (
            28,
            6,
            False,
            {
                "topics": [
                    {
                        "topic_id": uuid.UUID(int=7),
                        "partitions": [{"partition_index": 1, "error_code": 0}],
                    }
                ]
            },
            f"00000000 02 {TOPIC_ID} 02 00000001 0000 00 00 00",
        ),
        (94, 0, True, {"controller_id": 7}, "00000007 00"),
        (94, 0, False, {"error_code": 136, "error_message": None}, "00000000 0088 00 00"),
    ],
    ids=[
        "api-versions",
        "delete-groups",
        "txn-offset-commit",
        "unregister-controller-request",
        "unregister-controller-response",
    ],
)
def test_the_newest_messages_have_kafkas_layout(
    api_key: int, version: int, is_request: bool, fields: dict[str, Any], text: str
) -> None:
    """Written by hand from Kafka's schemas."""
    out = bytearray()
    api_message(api_key, is_request).version(version).write(out, fields)
    assert out.hex() == bytes.fromhex(text).hex()


@pytest.mark.parametrize(
    ("version", "client_id"),
    [
        pytest.param(0, "client", id="v0"),
        pytest.param(0, None, id="v0-null"),
        pytest.param(12, "käfka", id="v12-non-ascii"),
        pytest.param(12, "", id="v12-empty"),
        pytest.param(12, None, id="v12-null"),
    ],
)
def test_request_header(version: int, client_id: str | None) -> None:
    frame = messages.encode_request(ApiKey.METADATA, version, 12, client_id, {"topics": ()})
    header = headers.parse_request_header(frame)
    assert header[:4] == (ApiKey.METADATA, version, 12, client_id)
    assert (
        messages.decode_request(
            ApiKey.METADATA, version, memoryview(frame)[header.body_offset :]
        ).topics
        == ()
    )


def test_request_header_skips_tagged_fields_it_does_not_know() -> None:
    frame = bytearray(headers.encode_request_header(ApiKey.METADATA, 12, 1, "c"))
    assert frame.pop() == 0
    frame += bytes((2, 0, 3)) + b"abc" + bytes((200, 1, 0)) + b"body"
    assert headers.parse_request_header(frame).body_offset == len(frame) - 4


@pytest.mark.parametrize(
    "frame",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"\0\3\0\x0c\0\0", id="cut-correlation-id"),
        pytest.param(b"\0\3\0\x0c\0\0\0\1\0\5ab", id="cut-client-id"),
        pytest.param(b"\0\3\0\x0c\0\0\0\1\0\2\xff\xfe\0", id="client-id-not-utf8"),
        pytest.param(b"\0\3\0\x0c\0\0\0\1\xff\xff", id="no-tagged-fields"),
        pytest.param(b"\0\3\0\x0c\0\0\0\1\xff\xff\1\0\5a", id="cut-tagged-field"),
    ],
)
def test_malformed_request_headers(frame: bytes) -> None:
    with pytest.raises(MalformedFrame):
        headers.parse_request_header(frame)


def test_an_incomplete_body_is_malformed_and_bytes_after_a_body_are_ignored() -> None:
    body = messages.encode_request_body(
        ApiKey.HEARTBEAT, 4, {"group_id": "g", "generation_id": 1, "member_id": "m"}
    )
    for cut in range(len(body)):
        with pytest.raises(MalformedFrame):
            messages.decode_request(ApiKey.HEARTBEAT, 4, body[:cut])
    assert messages.decode_request(ApiKey.HEARTBEAT, 4, body + b"\0").group_id == "g"


def test_librdkafkas_request_for_all_topics_is_understood() -> None:
    request = messages.decode_request(ApiKey.METADATA, 13, b"\0\0\0\0\1\0\0")
    assert request.topics is None


def test_random_bytes_are_malformed_or_decoded() -> None:
    refused = 0
    for seed in range(300):
        rng = random.Random(seed)
        api_key, (low, high) = rng.choice(ALL)
        body = rng.randbytes(rng.randrange(80))
        try:
            messages.decode_request(api_key, rng.randint(low, high), body)
        except MalformedFrame:
            refused += 1
        except Exception as error:
            raise AssertionError(f"seed {seed}") from error
    assert refused > 250, "few random bytes are a request"


def test_fields_have_the_names_of_all_versions() -> None:
    old = messages.decode_request(
        ApiKey.FIND_COORDINATOR,
        0,
        messages.encode_request_body(ApiKey.FIND_COORDINATOR, 0, {"key": "g"}),
    )
    assert (old.key, old.key_type, old.coordinator_keys) == ("g", 0, ())
    new = messages.decode_request(
        ApiKey.FIND_COORDINATOR,
        4,
        messages.encode_request_body(ApiKey.FIND_COORDINATOR, 4, {"coordinator_keys": ["g"]}),
    )
    assert (new.key, new.coordinator_keys) == ("", ("g",))
    metadata = messages.decode_request(
        ApiKey.METADATA,
        9,
        messages.encode_request_body(ApiKey.METADATA, 9, {"topics": [{"name": "t"}]}),
    )
    assert metadata.topics[0].topic_id == uuid.UUID(int=0)
    assert metadata.topics is not None
    with pytest.raises(AttributeError, match=r"no version of metadata\.topics has a field 'nmae'"):
        _ = metadata.topics[0].nmae


@pytest.mark.parametrize(
    ("api_key", "version", "field", "default"),
    [
        (ApiKey.ELECT_LEADERS, 0, "election_type", 0),
        (ApiKey.METADATA, 0, "include_topic_authorized_operations", False),
        (ApiKey.SYNC_GROUP, 4, "protocol_type", None),  # The schema says null.
        (ApiKey.JOIN_GROUP, 0, "rebalance_timeout", -1),  # The schema says -1.
    ],
)
def test_a_field_that_the_version_lacks_has_kafkas_default(
    api_key: int, version: int, field: str, default: Any
) -> None:
    request = messages.decode_request(
        api_key, version, messages.encode_request_body(api_key, version, {})
    )
    assert (getattr(request, field), type(getattr(request, field))) == (default, type(default))


def test_encoding_drops_names_of_other_versions_and_refuses_unknown_ones() -> None:
    response = {
        "throttle_time": 5,
        "topics": [
            {
                "name": "t",
                "topic_id": uuid.uuid4(),
                "partitions": [{"leader_epoch": 3, "leader_id": 1}],
            }
        ],
    }
    _, old = messages.decode_response(
        ApiKey.METADATA, 0, messages.encode_response(ApiKey.METADATA, 0, 1, response)
    )
    assert old.topics[0].partitions[0].leader_id == 1
    _, new = messages.decode_response(
        ApiKey.METADATA, 13, messages.encode_response(ApiKey.METADATA, 13, 1, response)
    )
    assert (new.throttle_time, new.topics[0].partitions[0].leader_epoch, new.cluster_id) == (
        5,
        3,
        None,
    )
    with pytest.raises(AttributeError, match="no version of metadata has a field 'topicz'"):
        messages.encode_response(ApiKey.METADATA, 13, 1, {"topicz": ()})
    with pytest.raises(AttributeError, match="has a field 'x'"):
        messages.encode_response(ApiKey.METADATA, 13, 1, {"topics": [{"x": 1}]})


def test_errors_about_wrong_types_name_the_field() -> None:
    with pytest.raises(ValueError, match="group_id=None"):
        messages.encode_request_body(ApiKey.HEARTBEAT, 4, {"group_id": None})


@pytest.mark.parametrize("version", [1, 12], ids="version={}".format)
def test_the_number_of_items_in_a_request_is_limited(version: int) -> None:
    def body(count: int) -> bytes:
        named = {"name": ""} if version < 10 else {"name": None, "topic_id": uuid.UUID(int=5)}
        return messages.encode_request_body(ApiKey.METADATA, version, {"topics": [named] * count})

    assert len(messages.decode_request(ApiKey.METADATA, version, body(1000)).topics) == 1000
    with mock.patch.object(messages, "ITEMS_PER_REQUEST_MAX", 1000):
        assert len(messages.decode_request(ApiKey.METADATA, version, body(1000)).topics) == 1000
        with pytest.raises(MalformedFrame, match="more than"):
            messages.decode_request(ApiKey.METADATA, version, body(1001))


def test_strings_are_not_longer_than_older_versions_allow() -> None:
    def body(size: int) -> bytes:
        return messages.encode_request_body(ApiKey.HEARTBEAT, 4, {"group_id": "g" * size})

    assert (
        len(messages.decode_request(ApiKey.HEARTBEAT, 4, body(STRING_BYTES_MAX)).group_id)
        == STRING_BYTES_MAX
    )
    with pytest.raises(MalformedFrame, match="a string of 32768 bytes"):
        messages.decode_request(ApiKey.HEARTBEAT, 4, body(STRING_BYTES_MAX + 1))


def test_items_of_nested_lists_count_together() -> None:
    topics = [
        {
            "topic": "t",
            "partitions": [{"partition": number, "leader_epoch": 0} for number in range(10)],
        }
    ] * 10
    body = messages.encode_request_body(
        ApiKey.OFFSET_FOR_LEADER_EPOCH, 4, {"replica_id": -1, "topics": topics}
    )
    with mock.patch.object(messages, "ITEMS_PER_REQUEST_MAX", 110):
        assert len(messages.decode_request(ApiKey.OFFSET_FOR_LEADER_EPOCH, 4, body).topics) == 10
    with mock.patch.object(messages, "ITEMS_PER_REQUEST_MAX", 109), pytest.raises(MalformedFrame):
        messages.decode_request(ApiKey.OFFSET_FOR_LEADER_EPOCH, 4, body)


def test_responses_have_no_limit() -> None:
    """A response answers this node's own request, and may have a million partitions."""
    with mock.patch.object(messages, "ITEMS_PER_REQUEST_MAX", 0):
        nodes = [{"node_id": number, "host": "h", "port": 1, "rack": None} for number in range(50)]
        body = messages.encode_response(
            ApiKey.METADATA, 1, 7, {"brokers": nodes, "controller_id": 1, "topics": []}
        )
        assert len(messages.decode_response(ApiKey.METADATA, 1, body)[1].brokers) == 50


def test_the_number_of_tagged_fields_is_limited() -> None:
    def frame(count: int) -> bytes:
        return b"\0\3\0\x0c\0\0\0\5\xff\xff" + bytes((count,)) + b"\x63\0" * count + b"\0\0\0\0"

    assert headers.parse_request_header(frame(TAGGED_FIELDS_MAX)).correlation_id == 5
    with pytest.raises(MalformedFrame, match="tagged fields"):
        headers.parse_request_header(frame(TAGGED_FIELDS_MAX + 1))
