"""CreateAcls and DeleteAcls: records, errors of single ACLs and filters, and searching."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftlog.base.errors import ErrorCode, RecordListTooLarge
from raftlog.base.protocol.acls import Operation, PatternType, Permission, ResourceType
from raftlog.base.protocol.messages import (
    ApiKey,
    Fields,
    decode_request,
    decode_response,
    encode_request_body,
    encode_response,
)
from raftlog.base.slices import at_once
from raftlog.node.core.controller.acls import decide_create_acls, decide_delete_acls
from raftlog.node.core.metadata.acls import matches_host
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch

ANY = 1


def creation(name: str = "orders", **changes: Any) -> dict[str, Any]:
    values = {
        "resource_type": ResourceType.TOPIC,
        "resource_name": name,
        "resource_pattern_type": PatternType.LITERAL,
        "principal": "User:alice",
        "host": "*",
        "operation": Operation.READ,
        "permission_type": Permission.ALLOW,
    }
    return values | changes


def wanted(**changes: Any) -> dict[str, Any]:
    """A filter for everything, with changes."""
    values = {
        "resource_type_filter": ANY,
        "resource_name_filter": None,
        "pattern_type_filter": PatternType.ANY,
        "principal_filter": None,
        "host_filter": None,
        "operation": ANY,
        "permission_type": ANY,
    }
    return values | changes


def ask(image: MetadataImage, key: int, **fields: Any) -> tuple[Fields, MetadataImage]:
    """Return the response and the next image."""
    request = decode_request(key, 3, memoryview(encode_request_body(key, 3, fields)))
    decision = (
        at_once(decide_create_acls(image, request, rng=random.Random(1)))
        if key == ApiKey.CREATE_ACLS
        else at_once(decide_delete_acls(image, request))
    )
    _, answer = decode_response(key, 3, encode_response(key, 3, 1, decision.reply))
    records = list(decision.records)
    after, delta = apply_batch(image, records, offset=image.offset + len(records), epoch=1)
    assert len(delta.changed_acls) == len(records)
    return answer, after


def test_the_host_may_be_a_network() -> None:
    answer, image = ask(
        MetadataImage(),
        ApiKey.CREATE_ACLS,
        creations=[creation(host=host) for host in ("10.1.2.3/8", "fd00::/8", "10.0.0.0/33", "")],
    )
    assert [result.error_code for result in answer.results] == [
        0,
        0,
        ErrorCode.invalid_request,
        ErrorCode.invalid_request,
    ]
    first, second = sorted(image.acls.values(), key=lambda acl: acl.host)
    assert [matches_host(first, host) for host in ("10.9.9.9", "11.0.0.0", "fd00::1", "")] == [
        True,
        False,
        False,
        False,
    ]
    assert [matches_host(second, host) for host in ("fd12::1", "fe00::1", "10.0.0.1")] == [
        True,
        False,
        False,
    ]
    older = MetadataImage(features={"metadata.version": 31})
    assert (
        ask(older, ApiKey.CREATE_ACLS, creations=[creation(host="10.0.0.0/8")])[0]
        .results[0]
        .error_code
        == ErrorCode.unsupported_version
    )


def with_acls(*creations: dict[str, Any]) -> MetadataImage:
    answer, image = ask(MetadataImage(), ApiKey.CREATE_ACLS, creations=creations)
    assert {result.error_code for result in answer.results} <= {ErrorCode.none}
    return image


def test_an_acl_that_exists_is_not_created_again() -> None:
    image = with_acls(creation(), creation(), creation(operation=Operation.WRITE))
    answer, after = ask(image, ApiKey.CREATE_ACLS, creations=[creation(), creation("new")])
    assert [result.error_code for result in answer.results] == [ErrorCode.none] * 2
    assert len(image.acls) == 2
    assert sorted(acl.resource_name for acl in after.acls.values()) == [
        "new",
        "orders",
        "orders",
    ]


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"resource_type": ANY}, "Invalid resourceType 1"),
        ({"resource_type": 77}, "Invalid resourceType 77"),
        ({"resource_pattern_type": PatternType.MATCH}, "Invalid patternType 2"),
        ({"operation": ANY}, "Invalid operation 1"),
        ({"permission_type": ANY}, "Invalid permissionType 1"),
        ({"resource_name": ""}, "Invalid empty resource name"),
        (
            {"resource_type": ResourceType.CLUSTER},
            "The only valid name for the CLUSTER resource is kafka-cluster",
        ),
        ({"principal": "alice"}, "The principal 'alice' must have the form User:name"),
    ],
)
def test_an_invalid_acl_is_refused_and_the_others_are_created(
    changes: dict[str, Any], problem: str
) -> None:
    answer, image = ask(
        MetadataImage(), ApiKey.CREATE_ACLS, creations=[creation(**changes), creation()]
    )
    refused, created = answer.results
    assert (refused.error_code, refused.error_message) == (ErrorCode.invalid_request, problem)
    assert created.error_code is ErrorCode.none
    assert len(image.acls) == 1


PRESENT = (
    creation("orders"),
    creation("orders", principal="User:bob", operation=Operation.WRITE),
    creation("ord", resource_pattern_type=PatternType.PREFIXED),
    creation("*", permission_type=Permission.DENY, host="10.0.0.1"),
    creation("orders", resource_type=ResourceType.GROUP),
)


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        pytest.param({}, {0, 1, 2, 3, 4}, id="any"),
        pytest.param({"resource_name_filter": "orders"}, {0, 1, 4}, id="name"),
        pytest.param(
            {
                "resource_name_filter": "orders",
                "pattern_type_filter": PatternType.MATCH,
                "resource_type_filter": ResourceType.TOPIC,
            },
            {0, 1, 2, 3},
            id="match-topic",
        ),
        pytest.param(
            {"resource_name_filter": "or", "pattern_type_filter": PatternType.MATCH},
            {3},
            id="match-wildcard",
        ),
        pytest.param({"pattern_type_filter": PatternType.PREFIXED}, {2}, id="prefixed"),
        pytest.param({"principal_filter": "User:bob"}, {1}, id="principal"),
        pytest.param({"host_filter": "*"}, {0, 1, 2, 4}, id="host"),
        pytest.param({"operation": Operation.WRITE}, {1}, id="operation"),
        pytest.param({"permission_type": Permission.DENY}, {3}, id="permission"),
        pytest.param(
            {
                "resource_type_filter": ResourceType.TOPIC,
                "resource_name_filter": "orders",
                "pattern_type_filter": PatternType.LITERAL,
                "principal_filter": "User:alice",
                "host_filter": "*",
                "operation": Operation.READ,
                "permission_type": Permission.ALLOW,
            },
            {0},
            id="all-fields",
        ),
    ],
)
def test_a_filter_deletes_what_it_matches(changes: dict[str, Any], found: set[int]) -> None:
    image = with_acls(*PRESENT)
    answer, after = ask(image, ApiKey.DELETE_ACLS, filters=[wanted(**changes)])
    (result,) = answer.filter_results
    deleted = [
        (acl.resource_type, acl.resource_name, acl.pattern_type, acl.principal)
        for acl in result.matching_acls
    ]
    assert sorted(deleted) == sorted(
        (
            PRESENT[index]["resource_type"],
            PRESENT[index]["resource_name"],
            PRESENT[index]["resource_pattern_type"],
            PRESENT[index]["principal"],
        )
        for index in found
    )
    assert len(after.acls) == len(after.acl_ids) == len(PRESENT) - len(found)


def test_a_filter_with_an_unknown_type_is_refused_and_the_others_are_applied() -> None:
    answer, after = ask(
        with_acls(*PRESENT),
        ApiKey.DELETE_ACLS,
        filters=[wanted(operation=99), wanted(principal_filter="User:bob")],
    )
    assert [result.error_code for result in answer.filter_results] == [
        ErrorCode.invalid_request,
        ErrorCode.none,
    ]
    assert len(after.acls) == 4


def test_a_request_for_too_many_acls_is_refused() -> None:
    with pytest.raises(RecordListTooLarge, match="more than 10000 ACLs"):
        ask(
            MetadataImage(),
            ApiKey.CREATE_ACLS,
            creations=[creation(str(number)) for number in range(10_001)],
        )


def test_a_snapshot_keeps_the_acls() -> None:
    image = with_acls(*PRESENT)
    copy, delta = apply_batch(
        MetadataImage(), image.snapshot_records(), offset=image.offset, epoch=1
    )
    assert copy.acls == image.acls
    assert copy.acl_ids == image.acl_ids
    assert delta.changed_acls == set(image.acls)
