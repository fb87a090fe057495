"""Creates topics on first use.

A Metadata request creates a client's topic. An internal topic is created for the first client that
needs it. The group coordinator asks for the internal topics of Kafka Streams applications.
As in Kafka, a client's topic is created in the name of that client, which the history shows.

An internal topic gets the replication factor of its setting, but at most one replica for each
machine, so it also works on a laptop with one node. Brokers that start a little later still get
their replicas, and so do registered brokers that are down. `internal_replicas` adds the replicas
that are still missing when the cluster grows.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import ApiError, CoordinatorNotAvailable, ErrorCode, RequestTimedOut
from raftlog.base.ids import NO_NODE, TopicName, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ClientRequests
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.cluster.own_topics import OWN_TOPICS
from raftlog.node.core.controller.auto_replication import with_auto_replication
from raftlog.node.core.controller.topics import default_partition_count
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.node.core.metadata.entities import machine_count
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.connection import RequestContext

CREATE_TIMEOUT_MS: Final = 10_000
CREATE_VERSION: Final = 7  # Every controller supports this version of CreateTopics.
LEADERS_WAIT_MS: Final = 2_000  # Longest wait of FindCoordinator for an internal topic.
# Longest wait for brokers that have not registered yet, before an internal topic is created.
BROKERS_WAIT_MS: Final = 5_000
RETRY_PAUSE_MS: Final = 100
# At most this many topics are created at the same time. Clients retry for the others.
TOPICS_IN_FLIGHT_MAX: Final = 1000
# An older refusal says nothing about the next attempt: its cause may have been fixed.
REFUSED_MS: Final = 10_000

logger = logging.getLogger(__name__)


class AutoTopics:
    """Asks the active controller to create topics, with at most one open request for each."""

    def __init__(
        self,
        settings: Settings,
        *,
        metadata: MetadataFollower,
        channel: ClientRequests,
        clock: Clock,
        before_creating_topics: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._settings = settings
        self._metadata = metadata
        self._channel = channel
        self._clock = clock
        self._in_flight: set[TopicName] = set()
        # Why the last attempt to create a topic failed.
        self._refusals: dict[TopicName, str] = {}
        # When the controller refused that attempt. A controller that is down refuses nothing.
        self._refused_ms: dict[TopicName, int] = {}
        self._background = BackgroundTasks()
        self._before_creating_topics = before_creating_topics

    def create(self, names: Iterable[TopicName], *, client: RequestContext | None = None) -> None:
        """Begin to create topics.

        Their names must be legal. New metadata shows the result; a refusal is logged.
        """
        room = TOPICS_IN_FLIGHT_MAX - len(self._in_flight)
        wanted = [name for name in names if name not in self._in_flight][:room]
        self._in_flight.update(wanted)

        # An internal topic may wait for more brokers, so each gets a request of its own.
        client_topics = [name for name in wanted if name not in OWN_TOPICS]
        internal_batches = [[name] for name in wanted if name in OWN_TOPICS]
        if client_topics:
            self._background.spawn(self._create(client_topics, client))
        for batch in internal_batches:
            self._background.spawn(self._create(batch, None))

    def is_refused(self, name: TopicName) -> bool:
        """True if the controller has refused to create the topic within the last REFUSED_MS."""
        refused_ms = self._refused_ms.get(name)
        return refused_ms is not None and self._clock.monotonic_ms() < refused_ms + REFUSED_MS

    def create_configured(
        self, topics: Sequence[Mapping[str, Any]], *, client: RequestContext | None = None
    ) -> Mapping[TopicName, str]:
        """Begin to create topics that are given in the format of a CreateTopics request.

        Return the reason for each of these topics whose last creation failed.
        """
        refusals = {
            topic["name"]: self._refusals[topic["name"]]
            for topic in topics
            if topic["name"] in self._refusals
        }
        room = TOPICS_IN_FLIGHT_MAX - len(self._in_flight)
        wanted = [topic for topic in topics if topic["name"] not in self._in_flight][:room]
        if wanted:
            self._in_flight.update(topic["name"] for topic in wanted)
            self._background.spawn(self._request(wanted, client))
        return refusals

    async def ensure(self, name: TopicName) -> None:
        """Create an internal topic if it does not exist, and wait for its leaders.

        Raises CoordinatorNotAvailable if the creation was refused, or if the topic does not exist
        after LEADERS_WAIT_MS.
        """

        def is_ready(image: MetadataImage) -> bool:
            topic = image.topics.get(name)
            return topic is not None and all(
                partition.leader != NO_NODE for partition in topic.partitions.values()
            )

        if is_ready(self._metadata.image):
            return
        if name not in self._metadata.image.topics:
            self.create([name])
            # Fail at once. Each wait would delay all later requests on the client's connection.
            if name in self._refusals:
                raise CoordinatorNotAvailable(
                    f"{name} could not be created: {self._refusals[name]}"
                )
        try:
            await self._metadata.wait_for(is_ready, timeout_ms=LEADERS_WAIT_MS)
        except RequestTimedOut:
            if name not in self._metadata.image.topics:
                raise CoordinatorNotAvailable(f"{name} is being created") from None
            # Some partition has no leader, but maybe not the one that the client needs.

    def partition_of(self, name: TopicName, key: str) -> TopicPartition:
        """Return the partition of an internal topic for a key, even before the topic exists."""
        topic = self._metadata.image.topics.get(name)
        count = (
            OWN_TOPICS[name](self._settings).partition_count
            if topic is None
            else len(topic.partitions)
        )
        return TopicPartition(name, partition_of(key, count))

    async def close(self) -> None:
        """Stop. The controller may still create what it was asked for."""
        self._background.cancel()
        await self._background.wait()

    async def _create(self, names: list[TopicName], client: RequestContext | None) -> None:
        try:
            topics = [await self._topic(name) for name in names]
        except ApiError as error:
            logger.warning(
                "topics %s could not be created on first use: %s", ", ".join(names), error
            )
            self._in_flight.difference_update(names)
        else:
            await self._request(topics, client)

    async def _request(
        self, topics: Sequence[Mapping[str, Any]], client: RequestContext | None
    ) -> None:
        names = [topic["name"] for topic in topics]
        if len(self._refusals) > TOPICS_IN_FLIGHT_MAX:
            self._refusals.clear()
            self._refused_ms.clear()
        try:
            fields = {"topics": topics, "timeout": CREATE_TIMEOUT_MS, "validate_only": False}
            send = (
                self._channel.request
                if client is None
                else partial(self._channel.request_as, client, version=CREATE_VERSION)
            )
            answer = await send(ApiKey.CREATE_TOPICS, fields, timeout_ms=CREATE_TIMEOUT_MS)
            for topic in answer.topics:
                code = ErrorCode(topic.error_code)
                self._refusals.pop(topic.name, None)
                self._refused_ms.pop(topic.name, None)
                if code not in (ErrorCode.none, ErrorCode.topic_already_exists):
                    self._refusals[topic.name] = topic.error_message or code.name
                    if not code.retriable:
                        self._refused_ms[topic.name] = self._clock.monotonic_ms()
                    logger.warning(
                        "topic %s could not be created on first use: %s %s",
                        topic.name,
                        code.name,
                        topic.error_message or "",
                    )
        except ApiError as error:
            self._refusals.update(dict.fromkeys(names, str(error)))
            logger.warning(
                "topics %s could not be created on first use: %s", ", ".join(names), error
            )
        finally:
            self._in_flight.difference_update(names)

    async def _topic(self, name: TopicName) -> dict[str, Any]:
        """Return the entry of a topic in a CreateTopics request."""
        if name not in OWN_TOPICS and self._before_creating_topics is not None:
            await self._before_creating_topics()
        settings = with_auto_replication(self._settings, self._metadata.image)
        partition_count = default_partition_count(name, settings)
        replication_factor = settings.default_replication_factor
        configs: dict[str, str] = {}
        if name in OWN_TOPICS:
            topic = OWN_TOPICS[name](settings)
            partition_count = topic.partition_count
            replication_factor = await self._count_machines(topic.replication_factor)
            configs = topic.configs(name, replica_count=replication_factor)
        return {
            "name": name,
            "num_partitions": partition_count,
            "replication_factor": replication_factor,
            "assignments": [],
            "configs": [{"name": key, "value": value} for key, value in configs.items()],
        }

    async def _count_machines(self, wanted_count: int) -> int:
        """Return the number of machines with a registered broker, but at most `wanted_count`.

        Wait up to BROKERS_WAIT_MS until enough of them are live. Raises CoordinatorNotAvailable if
        no broker is live.
        """
        settings = self._settings
        deadline_ms = self._clock.monotonic_ms() + BROKERS_WAIT_MS
        while True:
            image = self._metadata.image
            known_count = machine_count(image.brokers.values())
            # On combined nodes, the voters show how many machines there will be, even before the
            # last broker has registered.
            expected_count = max(known_count, len(settings.voters) if settings.is_controller else 0)
            live_count = machine_count(
                broker for broker in image.brokers.values() if not broker.fenced
            )
            are_enough_live = live_count >= min(wanted_count, expected_count)
            if are_enough_live or (live_count and self._clock.monotonic_ms() >= deadline_ms):
                return min(known_count, wanted_count)
            try:
                await self._metadata.wait_for(
                    lambda newer, seen=image: newer is not seen,  # type: ignore[misc]
                    timeout_ms=RETRY_PAUSE_MS,
                )
            except ApiError:
                if self._clock.monotonic_ms() >= deadline_ms + CREATE_TIMEOUT_MS:
                    raise CoordinatorNotAvailable("no broker is live") from None
