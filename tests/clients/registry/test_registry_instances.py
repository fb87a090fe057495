"""Several instances on one cluster agree, whatever happens to the cluster and to their requests."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from raftlog.clients.registry.log import SchemaLog
from raftlog.clients.registry.records import StoredSchema
from raftlog.clients.registry.registry import NewSchema, SchemaRegistry
from raftlog.clients.registry.topic import Topic
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover

INSTANCES = 3
SCHEMAS = 12


@asynccontextmanager
async def instance(cluster: Cluster) -> AsyncIterator[SchemaRegistry]:
    log = SchemaLog(Topic(cluster.bootstrap_servers, "_schemas", None))
    try:
        await log.start()
        yield SchemaRegistry(log)
    finally:
        await log.close()


def schema(name: str) -> NewSchema:
    return NewSchema(json.dumps({"type": "fixed", "name": name, "size": 2}))


def stored(registry: SchemaRegistry) -> list[StoredSchema]:
    return [
        one for subject in registry.state.subjects() for one in registry.state.versions(subject)
    ]


async def register_at_once(cluster: Cluster) -> None:
    async with AsyncExitStack() as stack:
        registries = [await stack.enter_async_context(instance(cluster)) for _ in range(INSTANCES)]
        await registries[0].set_config(None, {"compatibilityLevel": "NONE"})

        async def register(number: int) -> list[StoredSchema]:
            """Each third schema is the same for all."""
            names = (
                f"S{count}" if count % 3 == 0 else f"S{number}_{count}" for count in range(SCHEMAS)
            )
            return [
                await registries[number].register("orders", schema(name), normalize=False)
                for name in names
            ]

        answers = [
            one for many in await asyncio.gather(*map(register, range(INSTANCES))) for one in many
        ]
        for registry in registries:
            await registry.newest()
        found = stored(registries[0])
        assert [stored(registry) for registry in registries] == [found] * INSTANCES
        assert sorted({(one.version, one.id, one.schema) for one in answers}) == [
            (one.version, one.id, one.schema) for one in found
        ]
        count = SCHEMAS // 3 + INSTANCES * (SCHEMAS - SCHEMAS // 3)
        assert [(one.version, one.id) for one in found] == [
            (number, number) for number in range(1, count + 1)
        ]
    async with instance(cluster) as later:
        assert stored(later) == found


def test_ids_and_versions_are_unique() -> None:
    with Cluster(1) as cluster:
        asyncio.run(register_at_once(cluster))


@pytest.mark.parametrize("trouble", ["response", "request", "leader"])
def test_a_write_happens_once(trouble: str) -> None:
    async def write(cluster: Cluster) -> None:
        async with instance(cluster) as registry:
            first = await registry.register("a", schema("A"), normalize=False)
            if trouble == "leader":
                await asyncio.to_thread(cluster.kill, cluster.leader_of("_schemas"))
            elif trouble == "response":
                cluster.lose_response("Produce", topic="_schemas", times=1)
            else:
                cluster.disconnect("Produce", topic="_schemas", times=1)
            second = await registry.register("b", schema("B"), normalize=False)
            assert [first.id, second.id, await registry.delete_subject("a", permanent=False)] == [
                1,
                2,
                [1],
            ]

    with Cluster(1 if trouble != "leader" else 3) as cluster:
        asyncio.run(write(cluster))
        assert len(cluster.records("_schemas")) == 3


def test_the_log_is_deleted() -> None:
    async def write(cluster: Cluster) -> None:
        async with instance(cluster) as registry:
            for name in "abc":
                assert (await registry.register(name, schema("A"), normalize=False)).id == 1
            await asyncio.to_thread(cluster.reset)
            assert not list((await registry.newest()).subjects())
            assert (await registry.register("d", schema("D"), normalize=False)).id == 1

    with Cluster(1) as cluster:
        asyncio.run(write(cluster))


def test_the_broker_has_forgotten_the_producer() -> None:
    """Then it accepts any sequence, or expects one that is not in the log.

    The next epoch begins.
    """

    async def write(cluster: Cluster) -> None:
        async with instance(cluster) as registry, instance(cluster) as other:
            await registry.register("a", schema("A"), normalize=False)
            topic = Topic(cluster.bootstrap_servers, "_schemas", None)
            await topic.write(
                [(b'{"keytype":"NOOP","magic":0}', None)],
                producer_id=int.from_bytes(b"REGISTRY"),
                epoch=3,
                sequence=0,
            )
            topic.close()
            assert (await registry.register("b", schema("B"), normalize=False)).id == 2
            assert (await other.register("c", schema("C"), normalize=False)).id == 3

    with Cluster(1) as cluster:
        asyncio.run(write(cluster))
