"""The target cluster of a replay: routes requests to its leaders and coordinators."""

from __future__ import annotations

import copy
import uuid
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final

from raftlog.base.errors import UnsupportedVersion
from raftlog.base.grouping import grouped
from raftlog.base.ids import NO_NODE, NodeId, TopicPartition
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.base.protocol.messages import Fields
from raftlog.clients.connection.async_brokers import AsyncBrokers
from raftlog.clients.connection.lookups import GROUP, TRANSACTION, leaders_in
from raftlog.node.network.peer_login import Login

# For a response, such as that of a JoinGroup that waits for other members.
ANSWER_MS_MAX: Final = 60_000
LOOKUP_MS_MAX: Final = 30_000  # For a connection, and for finding leaders and coordinators.
CLIENT_ID: Final = "raftlog-replay"

_TO_LEADERS: Final = frozenset(
    {
        ApiKey.PRODUCE,
        ApiKey.FETCH,
        ApiKey.LIST_OFFSETS,
        ApiKey.DELETE_RECORDS,
        ApiKey.DESCRIBE_PRODUCERS,
    }
)
_TO_TRANSACTION_COORDINATOR: Final = frozenset(
    {
        ApiKey.INIT_PRODUCER_ID,
        ApiKey.ADD_PARTITIONS_TO_TXN,
        ApiKey.ADD_OFFSETS_TO_TXN,
        ApiKey.END_TXN,
        ApiKey.DESCRIBE_TRANSACTIONS,
    }
)
_GROUP_FIELDS: Final = ("group_id", "group_ids", "groups", "groups_names")
_TRANSACTION_FIELDS: Final = (
    "transactional_id",
    "transactional_ids",
    "v3_and_below_transactional_id",
)
_INDEXES: Final = ("index", "partition", "partition_index")


class Target:
    """A Kafka cluster.

    A recorded connection becomes one connection to each node that its requests go to.
    """

    def __init__(self, bootstrap_servers: str, login: Login | None) -> None:
        self._brokers = AsyncBrokers(
            bootstrap_servers, client_id=CLIENT_ID, timeout_ms=LOOKUP_MS_MAX, login=login
        )
        self._topic_ids: dict[str, uuid.UUID] = {}
        self._leaders: dict[TopicPartition, NodeId] = {}
        self._coordinators: dict[tuple[int, str], NodeId] = {}
        self.topic_names: Mapping[uuid.UUID, str] = {}

    @property
    def size(self) -> int:
        """The number of nodes."""
        return len(self._brokers.addresses)

    async def look(self) -> None:
        """Refresh the nodes, topics and leaders, and forget the coordinators.

        Raises RaftlogError.
        """
        answer = await self._brokers.metadata()
        self._topic_ids = {topic.name: topic.topic_id for topic in answer.topics}
        self.topic_names = {topic_id: name for name, topic_id in self._topic_ids.items()}
        self._leaders = leaders_in(answer)
        self._coordinators.clear()

    def topic_id_of(self, name: str) -> uuid.UUID | None:
        return self._topic_ids.get(name)

    async def ask(
        self,
        connection: int,
        client_id: str | None,
        api_key: int,
        api_version: int,
        request: Fields,
    ) -> list[Fields]:
        """Send a request to the nodes that have to answer it.

        Raises PeerUnreachable, UnsupportedVersion.
        """
        parts = (
            self._by_leader(request)
            if api_key in _TO_LEADERS
            else {await self._coordinator_for(api_key, request): request}
        )
        answers = []
        for node_id, part in parts.items():
            nodes = self._brokers.addresses
            peer = await self._brokers.connection(
                node_id if node_id in nodes else min(nodes),
                lane=connection,
                client_id=client_id or "",
            )
            low, high = peer.versions.get(api_key, (1, 0))
            if not low <= api_version <= high:
                raise UnsupportedVersion(f"{api_name(api_key)} v{api_version} is not supported")
            answers.append(
                await peer.request(api_key, part, version=api_version, timeout_ms=ANSWER_MS_MAX)
            )
        return answers

    def close(self) -> None:
        self._brokers.close()

    def _by_leader(self, request: Fields) -> Mapping[NodeId, Fields]:
        """Split a request by the leaders of its partitions."""
        topics_field = "topic_data" if "topic_data" in vars(request) else "topics"
        parts: dict[NodeId, list[Fields]] = defaultdict(list)
        for topic in getattr(request, topics_field):
            partitions_field = next(
                name for name, value in vars(topic).items() if isinstance(value, tuple)
            )
            by_leader = grouped(
                (self._leader_of(topic, partition), partition)
                for partition in getattr(topic, partitions_field)
            )
            for node_id, partitions in by_leader.items():
                parts[node_id].append(_with(topic, partitions_field, partitions))
        return {node_id: _with(request, topics_field, topics) for node_id, topics in parts.items()}

    def _leader_of(self, topic: Fields, partition: Any) -> NodeId:
        fields = vars(topic)
        topic_name = (
            fields.get("name")
            or fields.get("topic")
            or self.topic_names.get(fields["topic_id"], "")
        )
        index = (
            partition
            if isinstance(partition, int)
            else next(vars(partition)[name] for name in _INDEXES if name in vars(partition))
        )
        return self._leaders.get(TopicPartition(topic_name, index), NO_NODE)

    async def _coordinator_for(self, api_key: int, request: Fields) -> NodeId:
        """Return the request's group or transaction coordinator, or NO_NODE for any node."""
        is_of_transaction = api_key in _TO_TRANSACTION_COORDINATOR
        key = first_of(request, _TRANSACTION_FIELDS if is_of_transaction else _GROUP_FIELDS)
        if not key:
            return NO_NODE
        key_type = TRANSACTION if is_of_transaction else GROUP
        if (key_type, key) not in self._coordinators:
            found = await self._brokers.coordinator(key, key_type)
            if found == NO_NODE:
                return NO_NODE
            self._coordinators[key_type, key] = found
        return self._coordinators[key_type, key]


def first_of(request: Fields, names: Iterable[str]) -> str:
    """Return the first value of these fields, or an empty string."""
    for name in names:
        value = vars(request).get(name)
        if isinstance(value, tuple):
            value = value[0] if value else None
        if isinstance(value, Fields):
            value = first_of(value, names)
        if value:
            return str(value)
    return ""


def group_of(request: Fields) -> str:
    """Return the group that a request names, or an empty string."""
    return first_of(request, _GROUP_FIELDS)


def _with(fields: Fields, name: str, items: Iterable[Any]) -> Fields:
    """Return a copy of `fields` in which the array `name` has these items."""
    changed = copy.copy(fields)
    setattr(changed, name, tuple(items))
    return changed
