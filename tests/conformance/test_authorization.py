"""Every API, sent by clients with different permissions, gives the answers of Apache Kafka.

`raftlog docs compatibility` has the differences.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from authorization.asking import ANSWERS, answers, when_ready
from authorization.cases import CASES, fetch, produce

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.acls import Operation, PatternType, Permission, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.principals import Principal
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection
from raftlog.node.server.dispatch.router import Router
from raftlog.testing import Cluster

KAFKA = json.loads(ANSWERS.read_text(encoding="utf-8"))
SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    # Kafka's default. The status of a member says it.
    "group.streams.initial.rebalance.delay.ms": "3000",
}
PREFIX = "as "

# The users of a case that get another answer than from Kafka.
# `raftlog docs compatibility` says why.
DIFFERENCES = {
    "fetch-as-follower": {"needed"},
    "metadata-that-creates": {"needed"},
    "sync-group": {"none", "others"},
    "alter-share-group-offsets": {"all-but-one"},
    "streams-group-topology-description-update": {"needed"},
    "elect-leaders": {"none", "others"},
    "alter-partition-reassignments": {"none", "others"},
    "alter-partition": {"needed"},
    "describe-user-scram-credentials": {"none", "others"},
    # That Kafka had `kraft.version` 0, in which voters have no directory ids.
    "describe-quorum": {"needed"},
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Yield a node with an authorizer. A client's id names the user that it is."""
    dispatch = Router.dispatch

    def dispatch_as(router: Router, context: Any, body: memoryview, **options: Any) -> Any:
        if (context.client_id or "").startswith(PREFIX):
            context.principal = Principal("User", context.client_id.removeprefix(PREFIX))
            # It comes first. Produce requests may not reach the router.
            if context.api_key == ApiKey.API_VERSIONS:
                context.connection.principal = context.principal
        return dispatch(router, context, body, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Router, "dispatch", dispatch_as)
        with Cluster(1, SETTINGS) as started:
            yield started


async def connect(cluster: Cluster, name: str, to_controller: bool = False) -> PeerConnection:
    port = cluster.run(
        lambda: cluster.node(1).ports["CONTROLLER" if to_controller else "PLAINTEXT"]
    )
    return await PeerConnection.open(
        OsNetwork(),
        "127.0.0.1",
        port,
        client_id="admin" if name == "admin" else PREFIX + name,
        timeout_ms=60_000,
    )


@pytest.fixture(scope="module")
def found(cluster: Cluster) -> dict[str, Any]:
    """Return raftlog's answers to all cases."""
    keys = cluster.run(
        lambda: (
            set(cluster.node(1).broker.router.advertised)
            | set(cluster.node(1).controller.router.advertised)
        )
    )
    level = logging.root.level
    try:
        return asyncio.run(answers(partial(connect, cluster), keys=keys))
    finally:
        # One of the cases has changed it, for all nodes of this process.
        logging.root.setLevel(level)


@pytest.mark.parametrize("case", [case.name for case in CASES])
def test_the_answers_are_those_of_kafka(found: dict[str, Any], case: str) -> None:
    if case not in found:
        pytest.skip("raftlog does not have this API yet")
    differing = {
        rights: answer for rights, answer in found[case].items() if answer != KAFKA[case][rights]
    }
    assert differing.keys() == DIFFERENCES.get(case, set()), (
        f"raftlog: {differing}\nKafka: {KAFKA[case]}"
    )


def test_a_regular_expression_finds_only_topics_that_the_member_may_see(cluster: Cluster) -> None:
    for name in ("seen-a", "seen-b", "hidden"):
        cluster.create_topic(name)

    async def main() -> None:
        admin = await connect(cluster, "admin")
        member = await connect(cluster, "reader")
        pairs = (
            (ResourceType.GROUP, "readers", PatternType.LITERAL),
            (ResourceType.TOPIC, "seen-", PatternType.PREFIXED),
        )
        acls = [
            {
                "resource_type": kind,
                "resource_name": name,
                "resource_pattern_type": pattern,
                "principal": "User:reader",
                "host": "*",
            }
            | {"operation": Operation.READ, "permission_type": Permission.ALLOW}
            for kind, name, pattern in pairs
        ]
        await admin.request(ApiKey.CREATE_ACLS, {"creations": acls}, timeout_ms=60_000)
        await when_ready(
            admin, ApiKey.FIND_COORDINATOR, 4, {"key_type": 0, "coordinator_keys": ["readers"]}
        )
        joining = {
            "group_id": "readers",
            "member_id": "m",
            "member_epoch": 0,
            "rebalance_timeout": 300_000,
            "topic_partitions": [],
        }
        epoch = 0
        owned = 0
        while owned < 2:  # The topics are found after the first response.
            fields = joining | {"member_epoch": epoch, "subscribed_topic_regex": "seen-.*|hidden"}
            answer = await when_ready(member, ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, fields)
            assert answer.error_code is ErrorCode.none, answer
            epoch = answer.member_epoch
            owned = (
                len(answer.assignment.topic_partitions) if answer.assignment is not None else owned
            )
            await asyncio.sleep(0.05)
        names = cluster.run(lambda: dict(cluster.node(1).image.topic_names))
        assert {names[topic.topic_id] for topic in answer.assignment.topic_partitions} == {
            "seen-a",
            "seen-b",
        }

    asyncio.run(main())


def test_a_consumer_that_loses_its_permission_reads_nothing_more(cluster: Cluster) -> None:
    """Also within a fetch session, and in a fetch that already waits for records."""
    cluster.create_topic("private")
    acl = {
        "resource_type": ResourceType.TOPIC,
        "resource_name": "private",
        "principal": "User:guest",
        "host": "*",
    }
    rights = {"operation": Operation.READ, "permission_type": Permission.ALLOW}

    async def main() -> None:
        admin = await connect(cluster, "admin")
        guest = await connect(cluster, "guest")
        await admin.request(
            ApiKey.CREATE_ACLS,
            {"creations": [acl | rights | {"resource_pattern_type": PatternType.LITERAL}]},
            timeout_ms=60_000,
        )
        asking = fetch(topic="private") | {
            "replica_id": -1,
            "max_wait": 60_000,
            "min_bytes": 1,
            "session_epoch": 0,
        }
        opened = await guest.request(
            ApiKey.FETCH, asking | {"max_wait": 0}, version=12, timeout_ms=60_000
        )
        in_session = asking | {"session_id": opened.session_id, "session_epoch": 1, "topics": []}
        waiting = asyncio.ensure_future(
            guest.request(ApiKey.FETCH, in_session, version=12, timeout_ms=90_000)
        )
        parked = partial(
            cluster.run, lambda: len(cluster.node(1).broker.replicas._fetch_service.purgatory) > 0
        )
        await asyncio.to_thread(cluster.wait_until, parked)
        everything = {
            "resource_type_filter": 2,
            "resource_name_filter": "private",
            "pattern_type_filter": 3,
            "operation": 1,
            "permission_type": 1,
        }
        await admin.request(ApiKey.DELETE_ACLS, {"filters": [everything]}, timeout_ms=60_000)
        await admin.request(ApiKey.PRODUCE, produce(name="private"), version=12, timeout_ms=60_000)
        (partition,) = (await waiting).responses[0].partitions
        assert partition.error_code is ErrorCode.topic_authorization_failed
        assert not partition.records

    asyncio.run(main())


def test_old_requests_for_topics_by_id_are_refused(cluster: Cluster) -> None:
    """Responses of these versions can't leave out the name of a topic."""
    cluster.create_topic("by-id")
    topic_id = cluster.run(lambda: cluster.node(1).image.topics["by-id"].topic_id)

    async def main() -> None:
        guest = await connect(cluster, "guest")
        (topic,) = (
            await guest.request(
                ApiKey.METADATA,
                {"topics": [{"topic_id": topic_id, "name": ""}]},
                version=11,
                timeout_ms=60_000,
            )
        ).topics
        assert (topic.error_code, topic.name) == (ErrorCode.invalid_request, "")

    asyncio.run(main())
