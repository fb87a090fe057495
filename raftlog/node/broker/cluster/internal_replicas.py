"""Raises the replication factor of internal topics once there are brokers on enough machines.

A topic that was created while a broker was missing, or before the cluster grew, has fewer replicas
than its setting asks for. Then one dead broker could stop all transactions.

The broker that leads the topic's first partition asks the controller for the missing replicas. It
does not change a topic whose partitions differ in their number of replicas, because an
administrator has reassigned those.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import ApiError, ErrorCode, error_for
from raftlog.base.ids import AUTO_REPLICATION, NodeId, TopicName
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.cluster.own_topics import OWN_TOPICS
from raftlog.node.core.controller.auto_replication import with_auto_replication
from raftlog.node.core.metadata.entities import machine_count
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage, Topic
from raftlog.node.core.metadata.records import RESOURCE_BROKER

# Wait until the set of brokers has not changed for this long: several may start one after the
# other.
SETTLED_MS: Final = 10_000
REQUEST_TIMEOUT_MS: Final = 10_000

logger = logging.getLogger(__name__)


class InternalReplicas:
    """Checks the internal topics whenever they or the brokers change."""

    def __init__(
        self,
        settings: Settings,
        *,
        metadata: MetadataFollower,
        channel: ControllerRequests,
        clock: Clock,
    ) -> None:
        self._settings = settings
        self._metadata = metadata
        self._channel = channel
        self._clock = clock
        self._changed_ms = 0
        self._is_waiting = False
        self._background = BackgroundTasks()
        metadata.subscribe(self._follow)

    async def close(self) -> None:
        self._background.cancel()
        await self._background.wait()

    def _follow(self, image: MetadataImage, delta: MetadataDelta) -> None:
        may_have_grown = (RESOURCE_BROKER, "") in delta.changed_configs and (
            AUTO_REPLICATION in image.broker_configs(self._settings.node_id)
        )
        if (
            may_have_grown
            or delta.changed_brokers
            or not delta.changed_topics.isdisjoint(OWN_TOPICS)
        ):
            self._changed_ms = self._clock.monotonic_ms()
            if not self._is_waiting and any(self._wanted(image, name) for name in OWN_TOPICS):
                self._is_waiting = True
                self._background.spawn(self._add_when_settled())

    async def _add_when_settled(self) -> None:
        try:
            while wanted := self._wanted_factors():
                left_ms = self._changed_ms + SETTLED_MS - self._clock.monotonic_ms()
                if left_ms > 0:
                    await asyncio.sleep(left_ms / 1000)
                    continue
                for name, factor in wanted.items():
                    try:
                        await self._add(name, factor)
                    except ApiError as error:
                        logger.warning(
                            "%s could not get %d replicas, trying again: %s", name, factor, error
                        )
                # Wait again before the next round, so that the metadata can show the result.
                self._changed_ms = self._clock.monotonic_ms()
        finally:
            self._is_waiting = False

    def _wanted_factors(self) -> dict[TopicName, int]:
        """Return the new replication factor of each topic that this broker should extend."""
        factors = {name: self._wanted(self._metadata.image, name) for name in OWN_TOPICS}
        return {name: factor for name, factor in factors.items() if factor}

    def _wanted(self, image: MetadataImage, name: TopicName) -> int | None:
        """Return a topic's new replication factor, or None if this broker has nothing to do."""
        topic = image.topics.get(name)
        if (
            topic is None
            or 0 not in topic.partitions
            or topic.partitions[0].leader != self._settings.node_id
        ):
            return None
        factor = OWN_TOPICS[name](with_auto_replication(self._settings, image)).replication_factor
        # A partition that is being reassigned counts as 0, which rules out the topic.
        counts = {
            0 if partition.reassigning else len(partition.replicas)
            for partition in topic.partitions.values()
        }
        machines = machine_count(image.brokers[node_id] for node_id in _live(image))
        is_uniform = len(counts) == 1
        return factor if is_uniform and 0 < min(counts) < factor <= machines else None

    async def _add(self, name: TopicName, factor: int) -> None:
        """Ask the controller to extend a topic to `factor` replicas. Raises ApiError."""
        image = self._metadata.image
        topic = image.topics[name]
        former = len(topic.partitions[0].replicas)

        partitions = [
            {"partition_index": number, "replicas": replicas}
            for number, replicas in extended(image, topic, factor).items()
        ]
        fields = {
            "timeout": REQUEST_TIMEOUT_MS,
            "allow_replication_factor_change": True,
            "topics": [{"name": name, "partitions": partitions}],
        }
        answer = await self._channel.request(
            ApiKey.ALTER_PARTITION_REASSIGNMENTS, fields, timeout_ms=REQUEST_TIMEOUT_MS
        )
        _check(answer, *(result for response in answer.responses for result in response.partitions))
        logger.info("%s gets %d replicas instead of %d", name, factor, former)


def _check(*results: Any) -> None:
    """Raise the first error of a response."""
    for result in results:
        if result.error_code != ErrorCode.none:
            raise error_for(ErrorCode(result.error_code), result.error_message or "")


def _live(image: MetadataImage) -> list[NodeId]:
    return sorted(broker.node_id for broker in image.brokers.values() if broker.active)


def extended(image: MetadataImage, topic: Topic, factor: int) -> Mapping[int, tuple[NodeId, ...]]:
    """Return the replicas of each partition of a topic, extended to `factor` replicas.

    A new replica goes to a machine that has none of its partition yet. Among those, it prefers the
    rack with the fewest replicas of the partition, and then the broker with the fewest of the
    topic.
    """
    live = _live(image)
    machines = {node_id: broker.machine for node_id, broker in image.brokers.items()}
    load = Counter(
        node_id for partition in topic.partitions.values() for node_id in partition.replicas
    )
    result: dict[int, tuple[NodeId, ...]] = {}
    for number, partition in sorted(topic.partitions.items()):
        replicas = list(partition.replicas)
        while len(replicas) < factor:
            used_machines = [machines.get(node_id) for node_id in replicas]
            free = [node_id for node_id in live if machines[node_id] not in used_machines]
            if not free:
                break
            racks = Counter(
                image.brokers[node_id].rack for node_id in replicas if node_id in image.brokers
            )
            _, _, chosen = min(
                (racks[image.brokers[node_id].rack], load[node_id], node_id) for node_id in free
            )
            replicas.append(chosen)
            load[chosen] += 1
        result[number] = tuple(replicas)
    return result
