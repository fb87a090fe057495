"""Delays the first topic of a cluster with dedicated controllers while its brokers register.

Nothing tells such a cluster how many brokers will come, and a topic keeps its number of replicas.
Internal topics need not wait: `internal_replicas` extends them.
"""

from __future__ import annotations

import contextlib
from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import RequestTimedOut
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.controller.auto_replication import wants_more_brokers
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.quorum.membership.controllers import Controllers

NEXT_BROKER_WAIT_MS: Final = 5_000  # The longest wait after a broker's first registration.


class FirstBrokers:
    """Notes when this broker has last seen a new one, which may be itself."""

    def __init__(
        self,
        settings: Settings,
        *,
        metadata: MetadataFollower,
        controllers: Controllers,
        clock: Clock,
    ) -> None:
        self._settings = settings
        self._metadata = metadata
        self._controllers = controllers
        self._clock = clock
        self._broker_count = 0
        self._deadline_ms = 0
        metadata.subscribe(self._follow)

    def _follow(self, image: MetadataImage, delta: MetadataDelta) -> None:
        if len(image.brokers) > self._broker_count:
            self._deadline_ms = self._clock.monotonic_ms() + NEXT_BROKER_WAIT_MS
        self._broker_count = len(image.brokers)

    async def wait(self) -> None:
        """Wait until no further broker is expected."""
        while (left_ms := self._deadline_ms - self._clock.monotonic_ms()) > 0:
            with contextlib.suppress(RequestTimedOut):
                await self._metadata.wait_for(self._is_complete, timeout_ms=left_ms)
                return

    def _is_complete(self, image: MetadataImage) -> bool:
        are_dedicated = self._controllers.voters.ids.isdisjoint(image.brokers)
        return not (are_dedicated and wants_more_brokers(self._settings, image))
