"""A machine loses its power, and clients that would wait 30 s continue within 6 s.

A real client works on several partitions at once. Here it is a `Handle`, with one simulated client
for each partition. What one of those learns about a broker frees the others.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final
from unittest import mock

from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerConnection
from raftlog.node.server.apis import vanished_brokers
from raftlog.node.server.apis.vanished_brokers import VanishedBrokers
from tests.simulation.cluster import default_clients as clients
from tests.simulation.cluster.link_runs import PAUSE_S_MAX, DefaultRun
from tests.simulation.cluster.planting import mutant
from tests.simulation.cluster.simulate import TOPIC

LIBRDKAFKA: Final = ("confluent-kafka-python", "2.17.0-rdkafka-2.17.0")
FRANZ_GO: Final = ("kgo", "1.22.2")
PRODUCE_WITH_TAGS: Final = 10
HOLD_S: Final = 12.0


async def introduce(
    connection: PeerConnection, software: tuple[str, str], *, version: int = 3
) -> None:
    """Let a connection pass for that of another client. `version` is that of ApiVersions."""
    name, release = software
    fields = {"client_software_name": name, "client_software_version": release}
    await connection.request(ApiKey.API_VERSIONS, fields, version=version, timeout_ms=5000)


class Handle:
    """Closes its connections to a broker that is omitted, or that has got another address."""

    def __init__(self, software: tuple[str, str], ports: list[int]) -> None:
        self.software = software
        self.ports = ports
        self.connections: dict[PeerConnection, int] = {}  # Each with its port.

    def learn(self, brokers: list[Fields]) -> None:
        self.ports = sorted({broker.port for broker in brokers})
        for connection, port in tuple(self.connections.items()):
            if port not in self.ports:
                del self.connections[connection]
                connection.close()


class Member(clients.DefaultClient):
    def join(self, handle: Handle) -> Member:
        self._handle = handle
        self._bootstrap = lambda: handle.ports
        return self

    async def connection(self, port: int) -> PeerConnection:
        connection = await super().connection(port)
        if connection not in self._handle.connections:
            self._handle.connections[connection] = port
            await introduce(connection, self._handle.software)
        return connection

    async def ask(self, port: int, api_key: int, fields: dict[str, Any], **options: Any) -> Fields:
        if api_key == ApiKey.PRODUCE:
            options["version"] = options.get("version") or PRODUCE_WITH_TAGS
        response = await super().ask(port, api_key, fields, **options)
        if api_key == ApiKey.METADATA:
            self._handle.learn(response.brokers)
        elif api_key == ApiKey.PRODUCE:
            # Beside an error, the endpoints are only those of the new leaders.
            error_code = response.responses[0].partition_responses[0].error_code
            if response.node_endpoints and not error_code:
                self._handle.learn(response.node_endpoints)
        return response


class Writer(Member, clients.Writer):
    pass


class Reader(Member, clients.Reader):
    pass


class VanishingRun(DefaultRun):
    """Odd seeds take the machine of the active controller."""

    def _default_clients(self) -> Iterator[clients.DefaultClient]:
        producer = Handle(LIBRDKAFKA, self._cluster.bootstrap_ports())
        consumer = Handle(FRANZ_GO, self._cluster.bootstrap_ports())
        for number in range(self.nodes):
            place = {"topic": TOPIC, "partition": number}
            yield Writer(*self._client("writer"), **place, acks=-1, idempotent=True).join(producer)
            yield Reader(*self._client("reader"), **place).join(consumer)

    async def _strike(self) -> None:
        node_id = self._ids["c" if self._plan.seed % 2 else "a"]
        await self._cluster.kill(node_id, power_loss=True)
        await self._observe("clients not freed", for_s=HOLD_S, pause_s_max=PAUSE_S_MAX)
        self._cluster.start(node_id)
        await self._repair()


_vanishing = partial(mutant, own_run=VanishingRun.of_seed)


@_vanishing("Metadata still lists a broker that has vanished")
def vanished_broker_listed() -> Any:
    return mock.patch.object(VanishedBrokers, "has_vanished", lambda *_: False)


@_vanishing("a producer gets no redirect from a broker that has vanished")
def producers_not_redirected() -> Any:
    return mock.patch.object(vanished_brokers, "follows_redirects", lambda *_, **__: False)


@_vanishing("a consumer does not learn that a broker has vanished")
def consumers_not_told() -> Any:
    return mock.patch.object(VanishedBrokers, "tell_consumer", lambda *_, **__: [])
