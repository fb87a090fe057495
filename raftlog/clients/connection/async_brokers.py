"""The client for programs with an event loop: the schema registry and the test kit.

`brokers.py` is the blocking one.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any, Final

from raftlog.base.codes import ApiKey
from raftlog.base.errors import ErrorCode, RaftlogError, error_for
from raftlog.base.ids import NO_NODE, NodeId, Offset, TopicPartition
from raftlog.base.protocol.messages import Fields
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peer_login import Login
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.network.servers import connect

from . import lookups
from .connecting import CHECK_TIMEOUT_S, WITNESSES_MAX
from .known_brokers import Address, KnownBrokers

TOPIC_RESOURCE: Final = 2  # The types of resources that have configs.
BROKER_RESOURCE: Final = 4
SILENCE_S: Final = 2.0  # A request that fails sooner was refused, or its connection was closed.
# The highest versions that are used. Later ones name topics by their ids, or have other fields.
VERSIONS_MAX: Final[Mapping[int, int]] = {
    ApiKey.PRODUCE: lookups.BY_NAME_VERSION_MAX,
    ApiKey.FETCH: lookups.BY_NAME_VERSION_MAX,
    ApiKey.LIST_OFFSETS: 7,
    ApiKey.CREATE_TOPICS: 7,
    ApiKey.DESCRIBE_CONFIGS: 4,
    ApiKey.LIST_GROUPS: 4,
    ApiKey.OFFSET_FETCH: 7,
}


class AsyncBrokers:
    """Asynchronous connections to the brokers of a cluster.

    A connection is opened on first use, and kept until `close`. No request is retried, but leaders
    are looked up again after an error. Methods raise PeerUnreachable if the cluster does not
    answer, and ApiError if it refuses.

    A broker answers the requests of one connection in order, so a slow request delays the others.
    To avoid that, give it a `lane`: any value that names a separate set of connections.
    """

    def __init__(
        self, servers: str, *, client_id: str, timeout_ms: int, login: Login | None
    ) -> None:
        self.cluster_id = ""  # Known after the first `metadata`, like the addresses.
        self.addresses: dict[NodeId, tuple[str, int]] = {}
        self._servers = servers
        self._client_id = client_id
        self._timeout_ms = timeout_ms
        self._login = login
        self._leaders: dict[TopicPartition, NodeId] = {}
        self._known = KnownBrokers()
        # By node id and lane. The node id None stands for any broker: see `_connect_to_any`.
        self._connections: dict[tuple[NodeId | None, Hashable], PeerConnection] = {}
        self._opening: defaultdict[tuple[NodeId | None, Hashable], asyncio.Lock] = defaultdict(
            asyncio.Lock
        )

    def close(self) -> None:
        """Close all connections. A later call opens new ones."""
        while self._connections:
            _, connection = self._connections.popitem()
            connection.close()

    async def connection(
        self, node_id: NodeId | None = None, *, lane: Hashable = None, client_id: str | None = None
    ) -> PeerConnection:
        """Return the connection to a broker of `addresses`, or to any broker if `node_id` is None.

        `client_id` overrides the default client id if a new connection is opened.
        """
        key = node_id, lane
        async with self._opening[key]:
            if not self._is_open(node_id, lane):
                options: dict[str, Any] = {"timeout_ms": self._timeout_ms, "login": self._login}
                options["client_id"] = self._client_id if client_id is None else client_id
                if node_id is None:
                    self._connections[key] = await self._connect_to_any(options)
                elif node_id in self.addresses:
                    self._connections[key] = await PeerConnection.open(
                        OsNetwork(), *self.addresses[node_id], **options
                    )
                else:
                    raise PeerUnreachable(f"broker {node_id} is not available")
            return self._connections[key]

    async def _connect_to_any(self, options: Mapping[str, Any]) -> PeerConnection:
        """Connect to the next broker of the last metadata, or else to a bootstrap server.

        The brokers take turns, because one that is cut off would repeat its stale metadata.
        """
        for server in self._known.best_first(self._known.addresses):
            # This connection is replaced only after an error. Then another broker comes first.
            self._known.note_failure(server, is_silent=False)
            with suppress(PeerUnreachable), self._watching(server), ExitStack() as unless_used:
                opened = await PeerConnection.open(OsNetwork(), *server, **options)
                unless_used.callback(opened.close)
                answer = await opened.request(
                    ApiKey.METADATA, lookups.metadata_request(()), timeout_ms=self._timeout_ms
                )
                if answer.cluster_id == self.cluster_id:  # The address may have a new owner.
                    unless_used.pop_all()
                    return opened
        return await connect(self._servers, **options)

    @contextmanager
    def _watching(self, server: Address | None) -> Iterator[None]:
        """Note if a server times out, so that the search for its successor does not wait for it."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            yield
        except PeerUnreachable:
            if server is not None and loop.time() - began_s > SILENCE_S:
                self._known.note_failure(server, is_silent=True)
            raise

    def _is_open(self, node_id: NodeId | None, lane: Hashable) -> bool:
        known = self._connections.get((node_id, lane))
        return known is not None and not known.closed

    async def ask(
        self,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        node_id: NodeId | None = None,
        lane: Hashable = None,
    ) -> Fields:
        """Send a request to one broker, or to any broker if `node_id` is None."""
        try:
            with self._watching(None if node_id is None else self.addresses.get(node_id)):
                opened = await self.connection(node_id, lane=lane)
                version = opened.version_of(api_key)
                with self._closing_if_vanished(opened):
                    return await opened.request(
                        api_key,
                        fields,
                        version=min(version, VERSIONS_MAX.get(api_key, version)),
                        timeout_ms=self._timeout_ms,
                    )
        except PeerUnreachable:
            self._forget_leaders()
            raise

    @contextmanager
    def _closing_if_vanished(self, opened: PeerConnection) -> Iterator[None]:
        """Close a connection, and so fail its requests, if its server vanishes meanwhile."""

        async def watch() -> None:
            while not opened.closed:
                await asyncio.sleep(SILENCE_S)
                if await self._has_vanished(opened.address):
                    self._known.note_failure(opened.address, is_silent=True)
                    opened.close()

        watching = asyncio.create_task(watch())
        try:
            yield
        finally:
            watching.cancel()

    async def _has_vanished(self, server: Address) -> bool:
        """As `connecting.has_vanished`: the cluster does not list it, and it does not answer."""
        others = self._known.best_first(each for each in self._known.addresses if each != server)
        for witness in others[:WITNESSES_MAX]:
            answer = await self._probe(witness)
            if answer is not None and answer.cluster_id == self.cluster_id:
                is_listed = server in lookups.addresses_in(answer).values()
                return not is_listed and await self._probe(server) is None
        return False

    async def _probe(self, server: Address) -> Fields | None:
        """Return the brokers that a server names on a new connection, or None if that fails."""
        timeout_ms = round(1000 * CHECK_TIMEOUT_S)
        with suppress(RaftlogError):
            opened = await PeerConnection.open(
                OsNetwork(),
                *server,
                client_id=self._client_id,
                timeout_ms=timeout_ms,
                login=self._login,
            )
            with closing(opened):
                return await opened.request(
                    ApiKey.METADATA, lookups.metadata_request(()), timeout_ms=timeout_ms
                )
        return None

    def _forget_leaders(self) -> None:
        """Forget all leaders, and close the connection for metadata.

        Its server may be the broker that has failed, or its metadata may be out of date.
        """
        self._leaders.clear()
        bootstrap = self._connections.pop((None, None), None)
        if bootstrap is not None:
            bootstrap.close()

    async def metadata(self, topics: Iterable[str] | None = None) -> Fields:
        """Return the metadata of these topics, or of all if None."""
        answer = await self.ask(ApiKey.METADATA, lookups.metadata_request(topics))
        self.cluster_id = answer.cluster_id or ""
        self.addresses = lookups.addresses_in(answer)
        self._known.learn(answer)
        self._leaders |= lookups.leaders_in(answer)
        return answer

    async def leader(self, partition: TopicPartition, *, lane: Hashable = None) -> NodeId:
        """Return the leader of a partition.

        It is looked up again unless the lane has a connection to it.
        """
        if not self._is_open(self._leaders.get(partition, NO_NODE), lane):
            answer = await self.metadata([partition.topic])
            self.check(answer.topics[0].error_code, about=f"topic {partition.topic}")
        if self._leaders.get(partition, NO_NODE) == NO_NODE:
            self.check(
                ErrorCode.leader_not_available, "it has no leader at the moment", about=partition
            )
        return self._leaders[partition]

    def leader_address(self, partition: TopicPartition) -> Address | None:
        """Return None if the leader is not known at the moment. This sends no request."""
        return self.addresses.get(self._leaders.get(partition, NO_NODE))

    async def coordinator(self, key: str, key_type: int = lookups.GROUP) -> NodeId:
        """Return the coordinator of a group or a transactional id, or NO_NODE if there is none."""
        answer = await self.ask(ApiKey.FIND_COORDINATOR, lookups.coordinator_request(key, key_type))
        found = lookups.coordinator_in(answer)
        return NO_NODE if found.error_code else int(found.node_id)

    def check(self, code: int, message: str | None = None, *, about: object) -> None:
        """Raise the ApiError of an error code, unless it is 0."""
        if code:
            error = error_for(code)
            if error.retriable:
                self._forget_leaders()
            raise type(error)(f"{about}: {message or error}")

    async def configs(
        self, kind: int, names: Sequence[str], keys: Sequence[str] | None = None, **route: Any
    ) -> Sequence[Fields]:
        """Return a result with an error code and the configs for each resource.

        `route` has the options of `ask`.
        """
        resources = [
            {"resource_type": kind, "resource_name": name, "configuration_keys": keys}
            for name in names
        ]
        request = {
            "resources": resources,
            "include_synonyms": False,
            "include_documentation": False,
        }
        return tuple((await self.ask(ApiKey.DESCRIBE_CONFIGS, request, **route)).results)

    async def offset(
        self, partition: TopicPartition, time_ms: int, *, is_committed: bool = False
    ) -> Offset:
        """Return the offset at a time, or at EARLIEST or LATEST.

        If `is_committed`, a partition ends before its first open transaction.
        """
        wanted = {
            "partition_index": partition.partition,
            "current_leader_epoch": -1,
            "timestamp": time_ms,
        }
        request = {
            "replica_id": NO_NODE,
            "isolation_level": int(is_committed),
            "topics": [{"name": partition.topic, "partitions": [wanted]}],
        }
        leader = await self.leader(partition)
        answer = await self.ask(ApiKey.LIST_OFFSETS, request, node_id=leader)
        found = answer.topics[0].partitions[0]
        self.check(found.error_code, about=partition)
        return int(found.offset)

    async def fetch(
        self,
        partition: TopicPartition,
        offset: Offset,
        *,
        size_bytes: int,
        is_committed: bool = False,
    ) -> memoryview:
        """Return batches from an offset on.

        If there are none, the leader waits a moment. So fetches have their own lane.
        """
        request = lookups.fetch_request(
            partition, offset, size_bytes=size_bytes, is_committed=is_committed
        )
        leader = await self.leader(partition, lane=ApiKey.FETCH)
        answer = await self.ask(ApiKey.FETCH, request, node_id=leader, lane=ApiKey.FETCH)
        self.check(answer.error_code, about=partition)
        found = answer.responses[0].partitions[0]
        self.check(found.error_code, about=partition)
        return memoryview(found.records or b"")

    async def produce(self, partition: TopicPartition, batch: bytes) -> Offset:
        """Append a batch, and return its offset when all in-sync replicas have it."""
        request = lookups.produce_request(partition, batch, timeout_ms=self._timeout_ms)
        leader = await self.leader(partition)
        answer = await self.ask(ApiKey.PRODUCE, request, node_id=leader)
        produced = answer.responses[0].partition_responses[0]
        self.check(produced.error_code, produced.error_message, about=partition)
        return int(produced.base_offset)
