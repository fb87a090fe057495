"""Metrics of clients (KIP-714).

This broker's metrics include the last values that each client pushed.

The APIs are advertised only while a subscription asks for metrics. A client that was connected
before the subscription was created sees them after its next ApiVersions.
"""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import CorruptMessage, InvalidRecord, MessageTooLarge
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.compression import decompress_bounded
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.core.metadata.records import RESOURCE_CLIENT_METRICS
from raftlog.node.core.telemetry.instances import (
    ACCEPTED_COMPRESSIONS,
    RESERVED_IDS,
    ClientInstances,
    Point,
)
from raftlog.node.network.connection import RequestContext
from raftlog.node.server import otlp
from raftlog.node.server.authorization.needs import OPEN
from raftlog.node.server.dispatch.api import Api, answers

TELEMETRY_APIS: Final = frozenset({ApiKey.GET_TELEMETRY_SUBSCRIPTIONS, ApiKey.PUSH_TELEMETRY})
EXPANSION_MAX: Final = 8  # A push may have this many times telemetry.max.bytes after decompression.


class TelemetryHandlers:
    """Knows the clients of this broker and their metrics."""

    def __init__(
        self, settings: Settings, *, metadata: MetadataFollower, clock: Clock, rng: random.Random
    ) -> None:
        self.is_served = settings.metrics_listener is not None and otlp.is_installed()
        self._instances = ClientInstances(size_bytes_max=settings.telemetry_max_bytes)
        self._clock = clock
        self._rng = rng
        metadata.subscribe(self._follow)

    def _follow(self, image: MetadataImage, delta: MetadataDelta) -> None:
        if any(kind == RESOURCE_CLIENT_METRICS for kind, _ in delta.changed_configs):
            self._instances.follow(image)

    def points(self) -> list[tuple[Mapping[str, str], Sequence[Point]]]:
        """Return the last metrics of each client, with labels that identify the client."""
        return self._instances.all_points(now_ms=self._clock.monotonic_ms())

    def hidden(self) -> frozenset[int]:
        """Return the APIs that are not advertised now.

        If they were always advertised, librdkafka would use them, and print a line about that in
        every program.
        """
        return frozenset() if self._instances.has_subscriptions else TELEMETRY_APIS

    @answers(Api(ApiKey.GET_TELEMETRY_SUBSCRIPTIONS, (0, 0), needs=OPEN, is_optional=True))
    def get_subscriptions(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer GetTelemetrySubscriptions with the metrics that the client should push.

        A client without an instance id gets a new one. Counters are requested as totals, because
        Prometheus expects totals. Raises ThrottlingQuotaExceeded.
        """
        instance_id = request.client_instance_id
        while instance_id in RESERVED_IDS:
            instance_id = uuid.UUID(int=self._rng.getrandbits(128), version=4)
        grant = self._instances.ask(
            instance_id, attributes_of(context), now_ms=self._clock.monotonic_ms()
        )
        return {
            "client_instance_id": instance_id,
            "subscription_id": grant.subscription_id,
            "accepted_compression_types": [
                int(compression) for compression in ACCEPTED_COMPRESSIONS
            ],
            "push_interval": grant.interval_ms,
            "telemetry_max_bytes": self._instances.size_bytes_max,
            "delta_temporality": False,
            "requested_metrics": grant.metrics,
        }

    @answers(Api(ApiKey.PUSH_TELEMETRY, (0, 0), needs=OPEN, is_optional=True))
    async def push(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer PushTelemetry.

        Raises what `ClientInstances.check_push` raises, and InvalidRecord.
        """
        self._instances.check_push(
            request, attributes_of(context), now_ms=self._clock.monotonic_ms()
        )
        if request.metrics:
            await asyncio.get_running_loop().run_in_executor(None, otlp.load)
            limit_bytes = EXPANSION_MAX * self._instances.size_bytes_max
            try:
                data = decompress_bounded(
                    request.metrics, request.compression_type, size_bytes_max=limit_bytes
                )
            except (CorruptMessage, MessageTooLarge) as error:
                raise InvalidRecord(str(error)) from None
            self._instances.pushed(request.client_instance_id, otlp.decode(data))
        return {}


def attributes_of(context: RequestContext) -> dict[str, str]:
    """Return the client's attributes that a subscription can match.

    The instance id is not included.
    """
    address, _, port = context.connection.peer.rpartition(":")
    name, version = context.connection.software
    given = {
        "client_id": context.client_id,
        "client_software_name": name,
        "client_software_version": version,
        "client_source_address": address.strip("[]"),
        "client_source_port": port,
    }
    return {attribute: value for attribute, value in given.items() if value}
