"""Raises `auto.replication.factor`, and with it `min.insync.replicas`, when machines join.

The live broker with the lowest id asks the controller. Both change in one request, so an operator's
later choice of the minimum is never undone.
"""

from __future__ import annotations

import logging
from typing import Final

from raftlog.background import BackgroundTasks
from raftlog.broker.cluster.controller_channel import ControllerRequests
from raftlog.broker.cluster.internal_replicas import MIN_ISR, set_configs
from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.broker.cluster.own_topics import OWN_TOPICS
from raftlog.config.node import Settings
from raftlog.core.metadata.configs import BrokerConfigs
from raftlog.core.metadata.entities import machine_count
from raftlog.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.core.metadata.records import RESOURCE_BROKER
from raftlog.environment import Clock
from raftlog.errors import ApiError
from raftlog.ids import AUTO_REPLICATION, REPLICATION_MAX

PAUSE_MS: Final = 1000  # After a request, so that the metadata can show its result.

logger = logging.getLogger(__name__)


class AutoReplication:
    """Checks the number of machines whenever the brokers or their common configs change."""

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
        self._is_raising = False
        self._background = BackgroundTasks()
        metadata.subscribe(self._follow)

    async def close(self) -> None:
        self._background.cancel()
        await self._background.wait()

    def _follow(self, image: MetadataImage, delta: MetadataDelta) -> None:
        has_changed = delta.changed_brokers or (RESOURCE_BROKER, "") in delta.changed_configs
        if has_changed and not self._is_raising and self._changes(image):
            self._is_raising = True
            self._background.spawn(self._raise())

    async def _raise(self) -> None:
        while changes := self._changes(self._metadata.image):
            try:
                await set_configs(self._channel, RESOURCE_BROKER, "", changes)
            except ApiError as error:
                logger.warning("%s could not be raised, trying again: %s", AUTO_REPLICATION, error)
            await self._clock.sleep_ms(PAUSE_MS)
        self._is_raising = False

    def _changes(self, image: MetadataImage) -> dict[str, int]:
        """Return the common configs that this broker should change."""
        node_id = self._settings.node_id
        live = [broker for broker in image.brokers.values() if broker.active]
        if node_id != min((broker.node_id for broker in live), default=None):
            return {}
        # This broker's own configs would hide the result of the request.
        common = BrokerConfigs.of(self._settings, image, node_id).common
        current = BrokerConfigs(self._settings, {}, common).in_force()
        factor = min(machine_count(live), REPLICATION_MAX)
        if not 0 < current.auto_replication_factor < factor:
            return {}
        minimum = factor - 1
        # A partition with just that many replicas would stop as soon as one of them is down.
        would_stop = any(
            len(partition.replicas) == minimum
            for name, topic in image.topics.items()
            if name not in OWN_TOPICS
            for partition in topic.partitions.values()
        )
        if would_stop or current.min_insync_replicas >= minimum:
            return {AUTO_REPLICATION: factor}
        return {AUTO_REPLICATION: factor, MIN_ISR: minimum}
