"""The clients that push metrics to this broker, with their subscriptions and rate limits.

Times are monotonic. Source: KIP-714; Kafka's ClientMetricsManager.
"""

from __future__ import annotations

import uuid
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.config.client_metrics import ALL_METRICS, INTERVAL_MS_DEFAULT, ClientMetricsConfig
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidConfig,
    InvalidRequest,
    TelemetryTooLarge,
    ThrottlingQuotaExceeded,
    UnknownSubscriptionId,
    UnsupportedCompressionType,
)
from raftlog.base.ids import NO_UUID, format_uuid
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.messages import Fields
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import RESOURCE_CLIENT_METRICS

# As in Kafka. If there are more, the least recently used one is forgotten.
INSTANCES_MAX: Final = 16_384
# For all clients together. The export of this many takes about 0.1 s on the event loop.
POINTS_MAX: Final = 10_000
# A client is forgotten after this time without a request, and at least three intervals.
EXPIRY_MS_MIN: Final = 60_000
INTERVALS_UNTIL_EXPIRY: Final = 3
RESERVED_IDS: Final = frozenset({NO_UUID, uuid.UUID(int=1)})
ACCEPTED_COMPRESSIONS: Final = (
    Compression.ZSTD,
    Compression.LZ4,
    Compression.GZIP,
    Compression.SNAPPY,
)

# After these errors the client may ask for its subscription at once.
_ASKS_AGAIN: Final = frozenset(
    {ErrorCode.unknown_subscription_id, ErrorCode.unsupported_compression_type}
)


class Point(NamedTuple):
    """The last value of a metric with these attributes.

    A counter only grows, until the client restarts.
    """

    name: str
    attributes: tuple[tuple[str, str], ...]
    value: float
    is_counter: bool


class Subscription(NamedTuple):
    """What a client has to push. `metrics` are prefixes, sorted."""

    subscription_id: int
    metrics: tuple[str, ...]
    interval_ms: int


class Instance(Struct):
    """One client instance.

    `version` is the version of the configs from which its subscription was computed. A time of -1
    means never.
    """

    attributes: Mapping[str, str]
    subscription: Subscription
    version: int
    asked_ms: int = -1
    pushed_ms: int = -1
    contact_ms: int = 0
    is_terminating: bool = False
    last_error: ErrorCode = ErrorCode.none
    points: Sequence[Point] = ()


class ClientInstances:
    """All clients, the least recently used one first."""

    def __init__(self, *, size_bytes_max: int) -> None:
        """`size_bytes_max` is the maximum size of a push, compressed."""
        self.size_bytes_max = size_bytes_max
        self._configs: dict[str, ClientMetricsConfig] = {}
        self._version = 0
        self._instances: OrderedDict[uuid.UUID, Instance] = OrderedDict()
        self._point_count = 0

    def __len__(self) -> int:
        return len(self._instances)

    @property
    def has_subscriptions(self) -> bool:
        return any(config.metrics for config in self._configs.values())

    def follow(self, image: MetadataImage) -> None:
        """Take the configs of client metrics from `image`. Invalid ones are ignored."""
        subscriptions = {}
        for (kind, name), values in image.configs.items():
            if kind == RESOURCE_CLIENT_METRICS:
                try:
                    subscriptions[name] = ClientMetricsConfig.parse(values)
                except InvalidConfig, InvalidRequest:
                    continue
        self._configs = subscriptions
        self._version += 1

    def ask(
        self, instance_id: uuid.UUID, attributes: Mapping[str, str], *, now_ms: int
    ) -> Subscription:
        """Return the subscription of a client.

        Raises ThrottlingQuotaExceeded if it asks before its next push is due.
        """
        instance = self._instance(instance_id, attributes, now_ms)
        last_ms = max(instance.asked_ms, instance.pushed_ms)
        if (
            last_ms >= 0
            and now_ms - last_ms < instance.subscription.interval_ms
            and instance.last_error not in _ASKS_AGAIN
        ):
            raise _too_early(instance_id)
        instance.asked_ms = now_ms
        instance.last_error = ErrorCode.none
        return instance.subscription

    def check_push(self, push: Fields, attributes: Mapping[str, str], *, now_ms: int) -> None:
        """Check a push before its metrics are read. `pushed` then stores them.

        Raises InvalidRequest, ThrottlingQuotaExceeded, UnknownSubscriptionId,
        UnsupportedCompressionType, TelemetryTooLarge.
        """
        if push.client_instance_id in RESERVED_IDS:
            raise InvalidRequest(
                f"Invalid request from the client [{format_uuid(push.client_instance_id)}], "
                "invalid client instance id"
            )
        instance = self._instance(push.client_instance_id, attributes, now_ms)
        try:
            self._check(instance, push, now_ms)
            instance.last_error = ErrorCode.none
        except ApiError as error:
            instance.last_error = error.code
            raise
        finally:
            instance.is_terminating = push.terminating

    def _check(self, instance: Instance, push: Fields, now_ms: int) -> None:
        if instance.is_terminating:
            problem = (
                "sent the previous request with state terminating to TRUE, "
                "can not accept any requests after that"
            )
            raise InvalidRequest(f"Client [{format_uuid(push.client_instance_id)}] {problem}")
        # The first push after a subscription may come at any time: clients choose it at random.
        is_due = (
            instance.asked_ms > instance.pushed_ms
            or instance.pushed_ms < 0
            or now_ms - instance.pushed_ms >= instance.subscription.interval_ms
        )
        if is_due:
            instance.pushed_ms = now_ms
        elif not push.terminating:
            raise _too_early(push.client_instance_id)
        if push.subscription_id != instance.subscription.subscription_id:
            raise UnknownSubscriptionId(
                "Unknown client subscription id for the client "
                f"[{format_uuid(push.client_instance_id)}]"
            )
        if push.compression_type not in set(Compression):
            problem = (
                f"Unknown compression type [{push.compression_type}] is received in "
                "telemetry request"
            )
            raise UnsupportedCompressionType(
                f"{problem} from [{format_uuid(push.client_instance_id)}]"
            )
        if len(push.metrics) > self.size_bytes_max:
            problem = f"is larger than the maximum allowed size [{self.size_bytes_max}]"
            raise TelemetryTooLarge(
                f"Telemetry request from [{format_uuid(push.client_instance_id)}] {problem}"
            )

    def pushed(self, instance_id: uuid.UUID, points: Sequence[Point]) -> None:
        """Store the metrics of a client's last push. They replace those of the push before."""
        instance = self._instances.get(instance_id)
        if instance is None or not points:
            return
        self._point_count += len(points) - len(instance.points)
        instance.points = points
        # If there are too many points, drop those of the least recently used clients.
        for each in self._instances.values():
            if self._point_count <= POINTS_MAX:
                break
            self._point_count -= len(each.points)
            each.points = ()

    def all_points(self, *, now_ms: int) -> list[tuple[Mapping[str, str], Sequence[Point]]]:
        """Return the attributes and the metrics of each client."""
        self._expire(now_ms)
        return [
            (instance.attributes, instance.points)
            for instance in self._instances.values()
            if instance.points
        ]

    def _instance(
        self, instance_id: uuid.UUID, attributes: Mapping[str, str], now_ms: int
    ) -> Instance:
        """Return the client with its current subscription.

        If the configs have changed, the client's state is reset, except for its last metrics.
        """
        instance = self._instances.get(instance_id)
        if instance is None and len(self._instances) >= INSTANCES_MAX:
            self._forget(next(iter(self._instances)))
        if instance is None or instance.version != self._version:
            points = () if instance is None else instance.points
            attributes = {**attributes, "client_instance_id": format_uuid(instance_id)}
            instance = Instance(
                attributes,
                self._subscription(instance_id, attributes),
                self._version,
                points=points,
            )
            self._instances[instance_id] = instance
        instance.contact_ms = now_ms
        self._instances.move_to_end(instance_id)
        return instance

    def _subscription(self, instance_id: uuid.UUID, attributes: Mapping[str, str]) -> Subscription:
        matching = [
            config for _, config in sorted(self._configs.items()) if config.matches(attributes)
        ]
        metrics = tuple(sorted({metric for config in matching for metric in config.metrics}))
        if ALL_METRICS in metrics:
            metrics = (ALL_METRICS,)
        interval_ms = min((config.interval_ms for config in matching), default=INTERVAL_MS_DEFAULT)
        digest = crc32c(f"{metrics}{interval_ms}".encode()) ^ (instance_id.int & 0xFFFFFFFF)
        # The protocol's subscription id is a signed 32-bit integer.
        subscription_id = digest - 2**32 if digest >= 2**31 else digest
        return Subscription(subscription_id, metrics, interval_ms)

    def _expire(self, now_ms: int) -> None:
        silent = [
            instance_id
            for instance_id, instance in self._instances.items()
            if now_ms - instance.contact_ms
            > max(EXPIRY_MS_MIN, INTERVALS_UNTIL_EXPIRY * instance.subscription.interval_ms)
        ]
        for instance_id in silent:
            self._forget(instance_id)

    def _forget(self, instance_id: uuid.UUID) -> None:
        self._point_count -= len(self._instances.pop(instance_id).points)


def _too_early(instance_id: uuid.UUID) -> ThrottlingQuotaExceeded:
    return ThrottlingQuotaExceeded(
        f"Request from the client [{format_uuid(instance_id)}] arrived before the next "
        "push interval time"
    )
