"""Describes brokers, topics and partitions from the newest metadata image of this broker."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import ErrorCode, InvalidRequest, InvalidTopic, RequestTimedOut
from raftlog.base.ids import INTERNAL_TOPICS, NO_NODE, NO_UUID, NodeId, TopicName
from raftlog.base.protocol.acls import (
    CLUSTER_OPERATIONS,
    OPERATIONS_NOT_REQUESTED,
    TOPIC_OPERATIONS,
)
from raftlog.base.protocol.apis import METADATA_BY_ID_FROM, ApiKey
from raftlog.base.protocol.messages import Encoded, Fields, encode_item_in_steps
from raftlog.base.slices import after_steps
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.controller.topics import check_topic_name
from raftlog.node.core.metadata.image import Broker, MetadataDelta, MetadataImage, Partition, Topic
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.answers import Reply, awaited
from raftlog.node.server.authorization import guards
from raftlog.node.server.dispatch.api import Api, answers

BROKERS: Final = 1  # DescribeCluster's endpoint types.
CONTROLLERS: Final = 2

LISTED_AFTER_FENCING_MS: Final = 5_000
ENCODED_BYTES_MAX: Final = 4 * 1024 * 1024  # The encoded topics that are kept for later requests.
# The controller fences a dead node within this time. A node that it does not fence is alive.
SUSPECTED_MS: Final = 500


class ClusterHandlers:
    """Answers Metadata, DescribeCluster and DescribeTopicPartitions.

    The handlers change nothing, except that Metadata can create topics automatically.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        cluster_id: str,
        metadata: MetadataFollower,
        auto_topics: AutoTopics,
        rng: random.Random,
        clock: Clock,
        is_cut_off: Callable[[], bool] = lambda: False,
        has_vanished: Callable[[NodeId], bool] = lambda _: False,
    ) -> None:
        self._settings = settings
        self._is_cut_off = is_cut_off
        self._clock = clock
        # The nodes that may be dead, each with the time in ms at which its connection was lost.
        self._suspects: dict[NodeId, int] = {}
        self._recently_fenced = RecentlyFenced(clock, has_vanished)
        metadata.subscribe(self._recently_fenced.follow)
        self._cluster_id = cluster_id
        self._metadata = metadata
        self._auto_topics = auto_topics
        self._rng = rng
        self._encoded = EncodedTopics()

    def suspect(self, node_id: NodeId) -> None:
        """Note that the connection to a node was lost.

        If it is dead, its partitions are about to get new leaders.
        """
        self._suspects[node_id] = self._clock.monotonic_ms()

    @answers(
        Api(
            ApiKey.METADATA,
            (0, 13),
            needs=guards.metadata,
            differs=(
                "It may wait until a dead leader is replaced. "
                "A topic that it is creating has LEADER_NOT_AVAILABLE. "
                "It lists a broker for 5 s after it was fenced, unless it was fenced for silence. "
                "A broker names itself as the controller."
            ),
        )
    )
    def metadata(self, context: RequestContext, request: Fields) -> Reply:
        """Answer Metadata.

        Creates an unknown topic if the client and auto.create.topics.enable allow it.

        `controller_id` is a live broker, as in KRaft. It forwards the clients' requests to the real
        controller.

        Source: KIP-4, KIP-516, KIP-700.
        """
        if self._suspects and (wait_ms := self._suspicion_ms()) > 0:
            return self._metadata_once_settled(context, request, wait_ms)
        return self._metadata_now(context, request)

    def _suspicion_ms(self) -> int:
        """Return how long to wait for the fencing of suspected nodes. 0 if there are none."""
        since_ms = self._clock.monotonic_ms() - SUSPECTED_MS
        self._suspects = {
            node_id: lost_ms
            for node_id, lost_ms in self._suspects.items()
            if lost_ms > since_ms and not self._is_fenced(node_id)
        }
        return max(self._suspects.values(), default=since_ms) - since_ms

    def _is_fenced(self, node_id: NodeId) -> bool:
        broker = self._metadata.image.brokers.get(node_id)
        return broker is None or broker.fenced

    async def _metadata_once_settled(
        self, context: RequestContext, request: Fields, wait_ms: int
    ) -> Mapping[str, Any]:
        """Answer once the suspected nodes are fenced, or the time for that is over.

        Clients ask at the moment their leader dies. If the response still named the dead leader,
        they would retry a second later.
        """
        suspects = tuple(self._suspects)
        with contextlib.suppress(RequestTimedOut):
            await self._metadata.wait_for(
                lambda _: all(map(self._is_fenced, suspects)), timeout_ms=wait_ms
            )
        return await awaited(self._metadata_now(context, request))

    def _metadata_now(self, context: RequestContext, request: Fields) -> Reply:
        """Return the answer from the current image."""
        image = self._metadata.image
        live = _brokers(image, context.listener)
        topics: list[dict[str, Any]] = []
        reply: Mapping[str, Any] = {
            "brokers": live + self._recently_fenced.listed(image, context.listener),
            "cluster_id": self._cluster_id,
            "controller_id": self._forwarding_broker(live),
            "topics": topics,
            "cluster_authorized_operations": _cluster_operations(request),
        }
        return after_steps(self._add_topics(topics, image, context, request), reply)

    def _add_topics(
        self,
        entries: list[dict[str, Any]],
        image: MetadataImage,
        context: RequestContext,
        request: Fields,
    ) -> Iterator[None]:
        """Append the entry of each requested topic, in small steps."""
        version = context.api_version
        wants_all = request.topics is None or (version == 0 and not request.topics)
        asked = (
            map(image.topics.__getitem__, sorted(image.topics))
            if wants_all
            else self._requested_topics(image, context, request)
        )
        # The authorized operations differ between clients, so such an entry can't be cached.
        with_operations = request.include_topic_authorized_operations
        for topic in asked:
            if isinstance(topic, dict):
                entry = topic
            elif with_operations:
                entry = _topic(image, topic, context.listener, version)
            else:
                entry = yield from self._encoded.get(image, topic, context.listener, version)
            if with_operations and entry["name"] is not None:  # It is None for an unknown id.
                entry["topic_authorized_operations"] = TOPIC_OPERATIONS
            entries.append(entry)
            yield

    def _requested_topics(
        self, image: MetadataImage, context: RequestContext, request: Fields
    ) -> Iterator[Topic | dict[str, Any]]:
        """Yield each requested topic, or its error entry if it does not exist.

        Start to create the missing topics if that is allowed. They still get an error this time.
        """
        version = context.api_version
        by_id = [
            topic.topic_id
            for topic in request.topics
            if getattr(topic, "topic_id", NO_UUID) not in (None, NO_UUID)
        ]
        if version < METADATA_BY_ID_FROM and (
            by_id or any(topic.name is None for topic in request.topics)
        ):
            raise InvalidRequest(f"Metadata v{version} names topics by name, not by id")

        names: list[TopicName] = []
        for topic_id in dict.fromkeys(by_id):
            name = image.topic_names.get(topic_id)
            if name is None:
                yield {
                    "error_code": ErrorCode.unknown_topic_id,
                    "name": None,
                    "topic_id": topic_id,
                    "partitions": [],
                }
            else:
                names.append(name)
        if not by_id:
            names = list(dict.fromkeys(topic.name for topic in request.topics))

        may_create = request.allow_auto_topic_creation and self._settings.auto_create_topics_enable
        missing = []
        for name in names:
            topic = image.topics.get(name)
            if topic is not None:
                yield topic
                continue
            code = _why_missing(name)
            if may_create and code is ErrorCode.unknown_topic_or_partition:
                missing.append(name)
                if not self._auto_topics.is_refused(name):
                    code = ErrorCode.leader_not_available  # kafkajs retries no other error.
            yield {
                "error_code": code,
                "name": name,
                "topic_id": NO_UUID,
                "is_internal": name in INTERNAL_TOPICS,
                "partitions": [],
            }

        if missing:
            self._auto_topics.create(missing, client=context)

    @answers(Api(ApiKey.DESCRIBE_CLUSTER, (0, 2), needs=guards.describe_cluster))
    def describe_cluster(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeCluster with the brokers. Source: KIP-700, KIP-919, KIP-1073."""
        if request.endpoint_type != BROKERS:
            return {
                "error_code": ErrorCode.mismatched_endpoint_type,
                "error_message": (
                    "the request was sent to an endpoint of type BROKER, "
                    f"but we wanted an endpoint of type {request.endpoint_type}"
                ),
                "endpoint_type": request.endpoint_type,
                "cluster_id": self._cluster_id,
                "brokers": [],
            }
        image = self._metadata.image
        live = _brokers(image, context.listener)
        brokers = [
            {
                "broker_id": node_id,
                "host": endpoint.host,
                "port": endpoint.port,
                "rack": broker.rack,
                "is_fenced": broker.fenced,
            }
            for node_id, broker in sorted(image.brokers.items())
            if (endpoint := broker.endpoints.get(context.listener)) is not None
            and (request.include_fenced_brokers or not broker.fenced)
        ]
        return {
            "cluster_id": self._cluster_id,
            "endpoint_type": BROKERS,
            "controller_id": self._random_broker(live),
            "brokers": brokers,
            "cluster_authorized_operations": _cluster_operations(request),
        }

    @answers(Api(ApiKey.DESCRIBE_TOPIC_PARTITIONS, (0, 0), needs=guards.describe_topic_partitions))
    def describe_topic_partitions(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer DescribeTopicPartitions: topics by name, with a cursor if there are more than fit.

        Source: KIP-966.
        """
        image = self._metadata.image
        cursor = request.cursor
        asked = sorted({topic.name for topic in request.topics})
        names = asked or sorted(image.topics)
        starts: dict[TopicName, int] = {}  # The cursor's partition counts only for its own topic.
        if cursor is not None:
            names = [name for name in names if name >= cursor.topic_name]
            starts[cursor.topic_name] = cursor.partition_index
            if cursor.partition_index < 0 and cursor.topic_name in names:
                raise InvalidRequest(f"cursor at partition {cursor.partition_index}")
        limit = min(
            request.response_partition_limit, self._settings.max_request_partition_size_limit
        )
        room = max(1, limit)  # The number of partitions that still fit into the response.

        topics: list[dict[str, Any]] = []
        next_cursor: dict[str, Any] | None = None
        for name in names:
            if room == 0:
                next_cursor = {"topic_name": name, "partition_index": 0}
                break
            topic = image.topics.get(name)
            if topic is None:
                missing = {
                    "error_code": _why_missing(name),
                    "name": name,
                    "topic_id": NO_UUID,
                    "partitions": [],
                }
                topics.append(missing | {"topic_authorized_operations": TOPIC_OPERATIONS})
                continue
            numbers = sorted(topic.partitions)[starts.get(name, 0) :]
            partitions = _partitions_with_elr(image, topic, numbers[:room], context.listener)
            topics.append(
                _topic_header(topic)
                | {"partitions": partitions, "topic_authorized_operations": TOPIC_OPERATIONS}
            )
            if len(numbers) > room:
                next_cursor = {"topic_name": name, "partition_index": numbers[room]}
                break
            room -= len(numbers)
        return {"topics": topics, "next_cursor": next_cursor}

    def _forwarding_broker(self, live: list[dict[str, Any]]) -> NodeId:
        """Return this broker if it can forward requests, and otherwise a random one.

        librdkafka's admin client keeps waiting for a controller that is down while it has another
        connection. If it loses its only one, it asks for new metadata.
        """
        random_id = self._random_broker(live)
        own_id = self._settings.node_id
        return random_id if self._is_fenced(own_id) or self._is_cut_off() else own_id

    def _random_broker(self, brokers: list[dict[str, Any]]) -> NodeId:
        if not brokers:
            return NO_NODE
        node_id: NodeId = self._rng.choice(brokers)["node_id"]
        return node_id


class _Encoding(NamedTuple):
    """The entry of a topic. Every request for the topic takes the steps that it still lacks."""

    topic: Topic
    entry: Encoded
    steps: Iterator[None]


class EncodedTopics:
    """A cache of the encoded topic entries of Metadata responses.

    All consumers of a group ask for the same topics at the same time. An entry is valid while the
    image has the same topic object and the same brokers.
    """

    def __init__(self) -> None:
        self._brokers: Mapping[NodeId, Broker] = {}
        self._kept: dict[tuple[TopicName, str, int], _Encoding] = {}
        self._size_bytes = 0

    def get(
        self, image: MetadataImage, topic: Topic, listener: str, version: int
    ) -> Generator[None, None, Encoded]:
        """Return the entry of a topic. Yield after each small step of encoding it."""
        if image.brokers is not self._brokers or self._size_bytes > ENCODED_BYTES_MAX:
            self._brokers = image.brokers
            self._kept = {}
            self._size_bytes = 0
        key = (topic.name, listener, version)
        kept = self._kept.get(key)
        is_new = kept is None or kept.topic is not topic
        if kept is None or is_new:
            content = bytearray()
            fields = _topic(image, topic, listener, version)
            steps = encode_item_in_steps(content, ApiKey.METADATA, version, "topics", fields)
            kept = self._kept[key] = _Encoding(topic, Encoded(content, name=topic.name), steps)
        # Not `yield from`: it would close the shared steps if this request were cancelled.
        for _ in kept.steps:
            yield
        if is_new:
            self._size_bytes += len(kept.entry.content)
        return kept.entry


class RecentlyFenced:
    """Brokers that were fenced just now. Metadata still lists them.

    librdkafka 2.12 and later needs another second to find a partition's new leader if the response
    no longer lists the old one. But only that frees it from a broker that has vanished, so such a
    broker is not listed: see vanished_brokers.py.
    """

    def __init__(self, clock: Clock, has_vanished: Callable[[NodeId], bool]) -> None:
        self._clock = clock
        self._has_vanished = has_vanished
        self._fenced_ms: dict[NodeId, int] = {}
        self._unfenced: frozenset[NodeId] = frozenset()

    def follow(self, image: MetadataImage, delta: MetadataDelta) -> None:
        """Note the brokers that `image` fences."""
        if not delta.changed_brokers:
            return
        unfenced = frozenset(
            node_id for node_id, broker in image.brokers.items() if not broker.fenced
        )
        now_ms = self._clock.monotonic_ms()
        self._fenced_ms.update(dict.fromkeys(self._unfenced - unfenced, now_ms))
        self._unfenced = unfenced

    def listed(self, image: MetadataImage, listener: str) -> list[dict[str, Any]]:
        """Return the brokers that were fenced less than LISTED_AFTER_FENCING_MS ago."""
        if not self._fenced_ms:
            return []
        since_ms = self._clock.monotonic_ms() - LISTED_AFTER_FENCING_MS
        self._fenced_ms = {
            node_id: fenced_ms
            for node_id, fenced_ms in self._fenced_ms.items()
            if fenced_ms > since_ms and not self._has_vanished(node_id)
        }
        return [
            entry
            for entry in _brokers(image, listener, fenced=True)
            if entry["node_id"] in self._fenced_ms
        ]


def _cluster_operations(request: Fields) -> int:
    if request.include_cluster_authorized_operations:
        return CLUSTER_OPERATIONS
    return OPERATIONS_NOT_REQUESTED


def _why_missing(name: TopicName) -> ErrorCode:
    try:
        check_topic_name(name)
    except InvalidTopic as error:
        return error.code
    return ErrorCode.unknown_topic_or_partition


def _brokers(image: MetadataImage, listener: str, *, fenced: bool = False) -> list[dict[str, Any]]:
    return [
        {"node_id": node_id, "host": endpoint.host, "port": endpoint.port, "rack": broker.rack}
        for node_id, broker in sorted(image.brokers.items())
        if broker.fenced is fenced and (endpoint := broker.endpoints.get(listener)) is not None
    ]


def _topic_header(topic: Topic) -> dict[str, Any]:
    return {
        "error_code": ErrorCode.none,
        "name": topic.name,
        "topic_id": topic.topic_id,
        "is_internal": topic.name in INTERNAL_TOPICS,
    }


def _topic(image: MetadataImage, topic: Topic, listener: str, version: int) -> dict[str, Any]:
    partitions = (
        _partition(image, number, topic.partitions[number], listener, version)
        for number in sorted(topic.partitions)
    )
    return _topic_header(topic) | {"partitions": partitions}


def _partition(
    image: MetadataImage, number: int, partition: Partition, listener: str, version: int = 13
) -> dict[str, Any]:
    """Describe one partition.

    v0 leaves out offline replicas and returns an error; later versions list them separately.
    """
    code = ErrorCode.none
    leader = partition.leader
    broker = image.brokers.get(leader)
    if broker is None or listener not in broker.endpoints:
        leader = NO_NODE
        code = (
            ErrorCode.listener_not_found
            if broker is not None and version >= 6
            else ErrorCode.leader_not_available
        )
    offline = [
        node_id
        for node_id in partition.replicas
        if not _reachable(image, partition, node_id, listener)
    ]
    replicas: Iterable[NodeId] = partition.replicas
    isr: Iterable[NodeId] = partition.isr
    if version == 0 and offline:
        replicas = [node_id for node_id in partition.replicas if node_id not in offline]
        isr = [node_id for node_id in partition.isr if node_id not in offline]
        code = ErrorCode.replica_not_available if code is ErrorCode.none else code
    return {
        "error_code": code,
        "partition_index": number,
        "leader_id": leader,
        "leader_epoch": partition.leader_epoch,
        "replica_nodes": replicas,
        "isr_nodes": isr,
        "offline_replicas": offline,
    }


def _partitions_with_elr(
    image: MetadataImage, topic: Topic, numbers: Iterable[int], listener: str
) -> Iterator[dict[str, Any]]:
    """Describe partitions for DescribeTopicPartitions, with their eligible leader replicas."""
    for number in numbers:
        partition = topic.partitions[number]
        yield {
            **_partition(image, number, partition, listener),
            "error_code": ErrorCode.none,
            "eligible_leader_replicas": partition.elr,
            "last_known_elr": partition.last_known_elr,
        }


def _reachable(image: MetadataImage, partition: Partition, node_id: NodeId, listener: str) -> bool:
    broker = image.brokers.get(node_id)
    return (
        broker is not None
        and not broker.fenced
        and listener in broker.endpoints
        and broker.has_online(partition.directory_of(node_id))
    )
