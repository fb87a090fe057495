"""The registry's topic on brokers that share a machine, and so lose power together."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from raftlog import Admin
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.clients.connection.async_brokers import AsyncBrokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.embedded import EmbeddedRegistry
from raftlog.clients.registry.topic import Topic
from raftlog.testing import Cluster
from tests.waiting import eventually


def test_the_topic_gets_no_more_replicas_than_there_are_machines(
    raftlog_cluster_factory: Callable[..., Cluster],
) -> None:
    cluster = raftlog_cluster_factory(nodes=2, settings={"broker.machine": "north"})
    with (
        closing(EmbeddedRegistry(Session(cluster.bootstrap_servers), port=0)),
        Admin(cluster.bootstrap_servers) as admin,
    ):
        (partition,) = eventually(
            lambda: admin.describe_topic("_schemas").partitions, ignoring=ClientError
        )
    assert len(partition.replicas) == 1


@pytest.mark.parametrize("refusal", [None, ErrorCode.policy_violation])
def test_the_topic_is_durable_unless_the_cluster_refuses_that(
    monkeypatch: pytest.MonkeyPatch, refusal: ErrorCode | None
) -> None:
    created = []

    async def ask(_: AsyncBrokers, key: ApiKey, request: dict[str, Any]) -> SimpleNamespace:
        configs = {each["name"]: each["value"] for each in request["topics"][0]["configs"]}
        code = refusal if refusal and "flush.messages" in configs else 0
        if not code:
            created.append(configs.get("flush.messages"))
        return SimpleNamespace(topics=[SimpleNamespace(error_code=code, error_message=None)])

    monkeypatch.setattr(AsyncBrokers, "ask", ask)
    asyncio.run(Topic("127.0.0.1:1", "_schemas", None)._create(1))
    assert created == [None if refusal else "1"]
