"""Registers a controller with the active controller (KIP-919).

The active controller needs the registrations because it raises a feature only to a level that all
controllers support.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from raftlog.base.background import repeat
from raftlog.base.config.node import Endpoint, Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode, error_for
from raftlog.base.ids import NodeId
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.text.shell import shell_command
from raftlog.node.broker.cluster.controller_channel import ControllerChannel
from raftlog.node.core.metadata.entities import BrokerEndpoint, ControllerRegistration, FeatureRange
from raftlog.node.core.metadata.features import (
    ARCHIVE_FEATURE,
    MACHINE_FEATURE_PREFIX,
    MIRROR_FEATURE,
)
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.server.features import NODE_FEATURES

FEATURES: Final = {**NODE_FEATURES, ARCHIVE_FEATURE: (0, 1), MIRROR_FEATURE: (0, 1)}
CHECK_INTERVAL_MS: Final = 2_000
REQUEST_TIMEOUT_MS: Final = 10_000

logger = logging.getLogger(__name__)


class Registrar:
    """Keeps the registration of this controller up to date.

    A combined node is known by its broker registration. It registers as a controller only to
    replace an existing controller registration, such as one that Apache Kafka left for this node.
    """

    def __init__(
        self,
        settings: Settings,
        environment: Environment,
        *,
        image: Callable[[], MetadataImage],
        controllers: Controllers,
    ) -> None:
        self._settings = settings
        self._image = image
        self._features = dict(FEATURES)
        if settings.broker_machine:
            self._features[MACHINE_FEATURE_PREFIX + settings.broker_machine] = (0, 1)
        self._channel = ControllerChannel(
            settings,
            environment,
            client_id=f"raftlog-controller-{settings.node_id}",
            controllers=controllers,
        )
        self.reconfigure_login = self._channel.login.reconfigure
        self._incarnation_id = uuid.UUID(int=environment.random.getrandbits(128), version=4)
        self._endpoints: Mapping[str, BrokerEndpoint] = {}
        self._task: asyncio.Task[None] | None = None
        self._has_warned = False

    def start(self, endpoints: Sequence[Endpoint]) -> None:
        """Begin to check the registration. Other nodes reach this controller at `endpoints`."""
        self._endpoints = {
            endpoint.listener: BrokerEndpoint(
                endpoint.host, endpoint.port, self._settings.protocol_of(endpoint.listener)
            )
            for endpoint in endpoints
        }
        work = repeat(
            self._register_if_changed,
            interval_ms=CHECK_INTERVAL_MS,
            what="the registration of this controller",
        )
        self._task = asyncio.get_running_loop().create_task(work, name="controller registration")

    def leader_is(self, node_id: NodeId) -> None:
        self._channel.controller_is(node_id)

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        await self._channel.close()

    def _is_current(self, registered: ControllerRegistration | None) -> bool:
        """True if no new registration is needed."""
        if registered is None:
            return self._settings.is_broker
        features = {name: FeatureRange(*levels) for name, levels in self._features.items()}
        return registered.features == features and registered.endpoints == self._endpoints

    def _warn_of_former_broker(self, image: MetadataImage) -> None:
        node_id = self._settings.node_id
        if self._has_warned or self._settings.is_broker or node_id not in image.brokers:
            return
        self._has_warned = True
        logger.warning(
            "node %d is registered as a broker, but its process.roles has only `controller`, so "
            "its replicas are offline. Add `broker` again, or move them to the other brokers with "
            "`%s`",
            node_id,
            shell_command("raftlog", "cluster", "decommission", node_id),
        )

    async def _register_if_changed(self) -> None:
        image = self._image()
        self._warn_of_former_broker(image)
        if not image.features or self._is_current(image.controllers.get(self._settings.node_id)):
            return
        fields: dict[str, Any] = {
            "controller_id": self._settings.node_id,
            "incarnation_id": self._incarnation_id,
            "zk_migration_ready": False,
            "listeners": [
                {"name": name, **endpoint._asdict()} for name, endpoint in self._endpoints.items()
            ],
            "features": [
                {"name": name, "min_supported_version": low, "max_supported_version": high}
                for name, (low, high) in self._features.items()
            ],
        }
        answer = await self._channel.request(
            ApiKey.CONTROLLER_REGISTRATION, fields, timeout_ms=REQUEST_TIMEOUT_MS
        )
        if answer.error_code != ErrorCode.none:
            raise error_for(answer.error_code)
