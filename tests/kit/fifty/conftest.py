"""Where the tests of this folder find Kafka. By default, that is raftlog's test kit.

KAFKA_SERVERS   the `bootstrap.servers` of a running cluster, or `mock` for a mock cluster of
                librdkafka
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import pytest
from confluent_kafka import Producer
from kafka_clients import SETTINGS, WAIT_S, Kafka

if TYPE_CHECKING:
    from raftlog.testing import Cluster

SERVERS = os.environ.get("KAFKA_SERVERS", "")


def cluster_scope(fixture_name: str, config: pytest.Config) -> Literal["session", "module"]:
    """One cluster serves a run of this folder alone.

    In a larger run, the patches of other tests would reach its nodes.
    """
    return "session" if config.rootpath == Path(__file__).parent else "module"


@pytest.fixture(scope=cluster_scope)
def cluster() -> Iterator[Cluster]:
    from raftlog.testing import Cluster

    with Cluster(1, SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def servers(request: pytest.FixtureRequest) -> Iterator[str]:
    """A cluster that creates topics with four partitions when they are first used."""
    if SERVERS == "mock":
        owner = Producer({"test.mock.num.brokers": 1})  # The cluster lives as long as this client.
        yield ",".join(
            f"{broker.host}:{broker.port}"
            for broker in owner.list_topics(timeout=WAIT_S).brokers.values()
        )
    elif SERVERS:
        yield SERVERS
    else:
        cluster: Any = request.getfixturevalue("cluster")
        cluster.reset()
        yield cluster.bootstrap_servers


@pytest.fixture
def kafka(servers: str) -> Iterator[Kafka]:
    with Kafka(servers) as kafka:
        yield kafka


@pytest.fixture
def topic() -> str:
    """A name that no other test uses."""
    return f"orders-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def group() -> str:
    return f"billing-{uuid.uuid4().hex[:8]}"
