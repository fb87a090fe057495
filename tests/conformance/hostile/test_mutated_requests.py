"""Mutated requests of normal programs: every API and version must respond or close the connection.

The valid requests are recorded from librdkafka, aiokafka, kafka-python and the node itself, and
converted to all versions. Each is then sent with another value, null or count in a field, or with
damaged bytes. Meanwhile a normal producer and consumer must run without an error. HOSTILE_SEED
repeats a run, HOSTILE_ROUNDS makes it longer.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest
from hostile_node import (
    ROUNDS,
    SEED,
    LogCheck,
    advertised,
    create_coordinators,
    fault_of,
    port_of,
    send,
    watching,
)
from hostile_requests import NODE_ID
from mutated_requests import MutatedRequests
from ordinary_clients import TOPIC, Recorded, everyday, recording

from raftlog.base.config.node import STANDARD_AUTHORIZER
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.authorization.access import Access
from raftlog.testing import Cluster

MUTATED = "ordinary"  # The client id of the mutated requests.
ALLOWED_SHARE = 0.6
# The APIs that the programs use at least.
RECORDED_APIS_MIN = frozenset(
    {
        *(
            ApiKey.PRODUCE,
            ApiKey.FETCH,
            ApiKey.LIST_OFFSETS,
            ApiKey.METADATA,
            ApiKey.OFFSET_COMMIT,
            ApiKey.OFFSET_FETCH,
        ),
        *(
            ApiKey.FIND_COORDINATOR,
            ApiKey.JOIN_GROUP,
            ApiKey.HEARTBEAT,
            ApiKey.LEAVE_GROUP,
            ApiKey.SYNC_GROUP,
            ApiKey.DESCRIBE_GROUPS,
        ),
        *(
            ApiKey.LIST_GROUPS,
            ApiKey.API_VERSIONS,
            ApiKey.CREATE_TOPICS,
            ApiKey.DELETE_TOPICS,
            ApiKey.DELETE_RECORDS,
            ApiKey.INIT_PRODUCER_ID,
        ),
        *(
            ApiKey.DESCRIBE_CONFIGS,
            ApiKey.ALTER_CONFIGS,
            ApiKey.DESCRIBE_LOG_DIRS,
            ApiKey.CREATE_PARTITIONS,
            ApiKey.DELETE_GROUPS,
        ),
        *(
            ApiKey.ELECT_LEADERS,
            ApiKey.INCREMENTAL_ALTER_CONFIGS,
            ApiKey.ALTER_PARTITION_REASSIGNMENTS,
            ApiKey.LIST_PARTITION_REASSIGNMENTS,
        ),
        *(
            ApiKey.OFFSET_DELETE,
            ApiKey.DESCRIBE_PRODUCERS,
            ApiKey.BROKER_REGISTRATION,
            ApiKey.BROKER_HEARTBEAT,
            ApiKey.ALLOCATE_PRODUCER_IDS,
        ),
        *(ApiKey.ENVELOPE, ApiKey.DESCRIBE_QUORUM),
    }
)

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def monkeypatch_module() -> Iterator[pytest.MonkeyPatch]:
    with pytest.MonkeyPatch.context() as patch:
        yield patch


@pytest.fixture(scope="module", params=["without an authorizer", "with an authorizer"])
def cluster_and_requests(
    request: pytest.FixtureRequest, monkeypatch_module: pytest.MonkeyPatch
) -> Iterator[tuple[Cluster, Recorded]]:
    """Yield a cluster, and the requests of normal programs.

    An authorizer allows only a part of what the mutated requests ask for.
    """
    settings: dict[str, object] = {"auto.create.topics.enable": False}
    if request.param == "with an authorizer":
        settings |= {"authorizer.class.name": STANDARD_AUTHORIZER, "super.users": "User:ANONYMOUS"}
        allows = Access.allows
        rng = random.Random(SEED)

        def allows_some(
            access: Access, context: RequestContext, *arguments: Any, **options: Any
        ) -> bool:
            return (
                rng.random() < ALLOWED_SHARE
                if context.client_id == MUTATED
                else allows(access, context, *arguments, **options)
            )

        monkeypatch_module.setattr(Access, "allows", allows_some)
    running = Cluster(1, settings)
    try:
        with recording() as recorded:
            running.start()
            create_coordinators(running)
            failed = everyday(running)
        assert not failed, failed
        yield running, recorded
    finally:
        running.close()


@pytest.fixture
def cluster(cluster_and_requests: tuple[Cluster, Recorded]) -> Cluster:
    return cluster_and_requests[0]


@pytest.fixture
def recorded(cluster_and_requests: tuple[Cluster, Recorded]) -> Recorded:
    return cluster_and_requests[1]


@pytest.fixture
def watched(cluster: Cluster) -> Iterator[LogCheck]:
    with watching(cluster) as watch:
        yield watch


def requests_of(cluster: Cluster, recorded: Recorded) -> MutatedRequests:
    # A request may have deleted it.
    if not cluster.run(lambda: TOPIC in cluster.node(NODE_ID).image.topics):
        cluster.create_topic(TOPIC, partitions=2, replicas=1)
    topic_id = cluster.run(lambda: cluster.node(NODE_ID).image.topics[TOPIC].topic_id)
    return MutatedRequests(random.Random(SEED), recorded, topic_id=topic_id)


def test_most_apis_were_recorded(cluster: Cluster, recorded: Recorded) -> None:
    assert requests_of(cluster, recorded).api_keys >= RECORDED_APIS_MIN


@pytest.mark.parametrize("listener", ["broker", "controller"])
@pytest.mark.random
def test_each_request_gets_a_response_or_a_closed_connection(
    cluster: Cluster, recorded: Recorded, watched: LogCheck, listener: str
) -> None:
    port = port_of(cluster, listener)
    requests = requests_of(cluster, recorded)
    versions = [
        (api_key, version)
        for api_key, (low, high) in advertised(port).items()
        for version in range(low, high + 1)
    ]
    assert len(versions) > 20
    faults: list[str] = []

    def hold(api_key: int, version: int, content: bytes) -> None:
        """A valid request must get a valid response."""
        if fault := fault_of(api_key, version, send(port, content, api_key=api_key)):
            faults.append(f"{api_name(api_key)} v{version} {fault}: {content[:300]!r}")

    for _ in range(ROUNDS):
        for api_key, version in versions:
            if api_key not in requests.api_keys:
                hold(api_key, version, requests.nonsense(api_key, version))
                continue
            valid = requests.valid(api_key, version)
            content = requests.encoded(api_key, version, valid)
            hold(api_key, version, content)
            hold(api_key, version, requests.with_another_value(api_key, version, valid))
            send(port, requests.with_invalid_encoding(api_key, version, valid), api_key=None)
            send(port, requests.damaged(content), api_key=None)
    assert not faults, f"seed {SEED}: {len(faults)} faults:\n" + "\n".join(faults[:30])
    assert advertised(port)
