"""Sends the cases as clients with different permissions.

The responses are reduced to what they reveal.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any, Final

from authorization.cases import CASES, Case, Names, commit, join_streams, resource_of
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.acls import (
    CLUSTER_OPERATIONS,
    GROUP_OPERATIONS,
    TOPIC_OPERATIONS,
    Operation,
    PatternType,
    Permission,
    ResourceType,
)
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.network.peers import PeerConnection, PeerUnreachable

ANSWERS: Final = Path(__file__).with_name("kafka.json")  # Of Apache Kafka.
TIMEOUT_MS: Final = 30_000
PAUSE_S: Final = 0.05
TRIES_MAX: Final = 200
_NOT_READY: Final = (
    ErrorCode.coordinator_load_in_progress,
    ErrorCode.coordinator_not_available,
    ErrorCode.not_coordinator,
)

# Opens a connection as a user, to the broker or to the controller.
type Connect = Callable[[str, bool], Awaitable[PeerConnection]]

# The users of a case: without a permission; with all others for the same resources; with all needed
# ones but the last; with exactly the needed ones. The last may change something, so it comes last.
USERS: Final = ("none", "others", "all-but-one", "needed")

_OPERATIONS: Final = {
    ResourceType.TOPIC: TOPIC_OPERATIONS,
    ResourceType.GROUP: GROUP_OPERATIONS,
    ResourceType.CLUSTER: CLUSTER_OPERATIONS,
    ResourceType.TRANSACTIONAL_ID: 1 << Operation.DESCRIBE | 1 << Operation.WRITE,
}
_IMPLYING: Final = {
    Operation.DESCRIBE: {Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER},
    Operation.DESCRIBE_CONFIGS: {Operation.ALTER_CONFIGS},
}
# What a response reveals: errors, names and permissions.
_KEPT: Final = (
    "error_code",
    "name",
    "names",
    "topic",
    "topics",
    "key",
    "authorized_operations",
    "resource_type",
    "transactional_id",
    "group_id",
    "status_detail",
)


def user(case: Case, rights: str) -> str:
    return f"{rights}-{case.name}"


async def answers(
    connect: Connect, *, keys: Iterable[int] | None = None
) -> dict[str, dict[str, Any]]:
    """Send each request as three users, and return the answers.

    The topics and ACLs of all cases are created first.

    `keys` are the APIs to ask. None: all.
    """
    admin = await connect("admin", False)
    cases = [case for case in CASES if keys is None or case.api_key in keys]
    names = await _prepare(admin, cases)
    found = {}
    for case in cases:
        found[case.name] = {
            rights: await _answer(connect, case, names[case.name], rights)
            for rights in _users(case)
        }
    admin.close()
    return found


def _users(case: Case) -> tuple[str, ...]:
    return tuple(rights for rights in USERS if rights != "all-but-one" or len(case.needs) > 1)


async def _prepare(admin: PeerConnection, cases: list[Case]) -> dict[str, Names]:
    topics = [f"t-{case.name}" for case in cases]
    creations = [
        {
            "name": name,
            "num_partitions": 1,
            "replication_factor": 1,
            "assignments": [],
            "configs": [],
        }
        for name in topics
    ]
    created = await admin.request(
        ApiKey.CREATE_TOPICS,
        {"topics": creations, "timeout": TIMEOUT_MS, "validate_only": False},
        version=7,
        timeout_ms=TIMEOUT_MS,
    )
    ids = {topic.name: topic.topic_id for topic in created.topics}
    assert {topic.error_code for topic in created.topics} == {ErrorCode.none}
    names = {
        case.name: Names(
            f"t-{case.name}",
            ids[f"t-{case.name}"],
            f"g-{case.name}",
            f"x-{case.name}",
            f"m-{case.name}",
        )
        for case in cases
    }
    acls = [acl for case in cases for acl in _acls(case, names[case.name])]
    results = (
        await admin.request(
            ApiKey.CREATE_ACLS, {"creations": acls}, version=3, timeout_ms=TIMEOUT_MS
        )
    ).results
    assert {result.error_code for result in results} == {ErrorCode.none}
    # Creates __consumer_offsets.
    await when_ready(admin, ApiKey.FIND_COORDINATOR, 4, {"key_type": 0, "coordinator_keys": ["g"]})
    for case in cases:
        if (ResourceType.GROUP, Operation.DESCRIBE) in case.needs:
            await _create_group(admin, case, names[case.name])
    if ApiKey.LIST_TRANSACTIONS in admin.versions:
        await when_ready(
            admin, ApiKey.FIND_COORDINATOR, 4, {"key_type": 1, "coordinator_keys": ["x"]}
        )
        producer = {
            "transactional_id": "x-list-transactions",
            "transaction_timeout": 1000,
            "producer_id": -1,
            "producer_epoch": -1,
        }
        await when_ready(admin, ApiKey.INIT_PRODUCER_ID, 5, producer)
    return names


async def _create_group(admin: PeerConnection, case: Case, names: Names) -> None:
    """Let the case's group use its topic, with a consumer-protocol member or a committed offset."""
    if case.api_key == ApiKey.CONSUMER_GROUP_DESCRIBE:
        member = {
            "member_id": "kafka-member",
            "member_epoch": 0,
            "rebalance_timeout": 300_000,
            "topic_partitions": [],
        }
        joining = {"group_id": names.group, **member, "subscribed_topic_names": [names.topic]}
        answer = await when_ready(admin, ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, joining)
        assert not answer.error_code, answer
        return
    if case.api_key == ApiKey.STREAMS_GROUP_DESCRIBE:
        answer = await when_ready(
            admin, ApiKey.STREAMS_GROUP_HEARTBEAT, 1, join_streams(names.group, names.topic)
        )
        assert not answer.error_code, answer
        return
    topic = commit(name=names.topic)
    answer = await when_ready(
        admin,
        ApiKey.OFFSET_COMMIT,
        9,
        {"group_id": names.group, "generation_id_or_member_epoch": -1, "topics": [topic]},
    )
    assert not answer.topics[0].partitions[0].error_code, answer


async def when_ready(
    peer: PeerConnection, api_key: int, version: int, fields: dict[str, Any]
) -> Fields:
    """Repeat the request while the coordinator is not ready, at most TRIES_MAX times."""
    for _ in range(TRIES_MAX):
        answer = await peer.request(api_key, fields, version=version, timeout_ms=TIMEOUT_MS)
        if not any(code.name in str(answer) for code in _NOT_READY):
            break
        await asyncio.sleep(PAUSE_S)
    return answer


def _acls(case: Case, names: Names) -> list[dict[str, Any]]:
    """Return the ACLs of a case's users."""
    acls = []
    for kind in dict.fromkeys(kind for kind, _ in case.needs):
        needed = {operation for each, operation in case.needs if each is kind}
        implying = {each for operation in needed for each in _IMPLYING.get(operation, ())}
        others = (
            {operation for operation in Operation if _OPERATIONS[kind] >> operation & 1}
            - needed
            - implying
        )
        resource = resource_of(kind, names, case)
        acls += [
            _acl(user(case, "needed"), kind, resource, operation) for operation in sorted(needed)
        ]
        acls += [
            _acl(user(case, "all-but-one"), kind, resource, operation)
            for operation in sorted(needed)
            if (kind, operation) != case.needs[-1]
        ]
        acls += [
            _acl(user(case, "others"), kind, resource, operation) for operation in sorted(others)
        ]
    return acls


def _acl(name: str, kind: ResourceType, resource: str, operation: Operation) -> dict[str, Any]:
    return {
        "resource_type": kind,
        "resource_name": resource,
        "resource_pattern_type": PatternType.LITERAL,
        "principal": f"User:{name}",
        "host": "127.0.0.1",
        "operation": operation,
        "permission_type": Permission.ALLOW,
    }


async def _answer(connect: Connect, case: Case, names: Names, rights: str) -> Any:
    peer = await connect(user(case, rights), case.is_for_controller)
    try:
        reply = await when_ready(peer, case.api_key, case.version, case.fields(names))
    except PeerUnreachable as error:
        return f"no response: {'closed' if 'closed' in str(error) else error}"
    finally:
        peer.close()
    return _revealed(reply, names.topic_id)


def _revealed(value: Any, topic_id: uuid.UUID) -> Any:
    """Return the errors, names and permissions in a response.

    Lists are sorted, and empty values are omitted.
    """
    if isinstance(value, Fields):
        found = {
            name: _revealed(each, topic_id)
            for name, each in vars(value).items()
            if _is_kept(name, each)
        }
        if "error_code" in found:
            # Some schemas have plain numbers.
            found["error_code"] = ErrorCode(value.error_code).name
        return {name: each for name, each in found.items() if each not in ([], {}, "", None)}
    if isinstance(value, tuple):
        return sorted(
            (each for item in value if (each := _revealed(item, topic_id)) not in ({}, "")),
            key=repr,
        )
    if isinstance(value, uuid.UUID):
        return {topic_id: "the topic's id", uuid.UUID(int=0): None}.get(value, "an id")
    return value.name if isinstance(value, ErrorCode) else value


def _is_kept(name: str, value: Any) -> bool:
    if isinstance(value, tuple) and (not value or isinstance(value[0], Fields)):
        return name not in ("brokers", "node_endpoints", "synonyms")
    return isinstance(value, uuid.UUID | ErrorCode) or (
        name.endswith(_KEPT) and not isinstance(value, bool)
    )
