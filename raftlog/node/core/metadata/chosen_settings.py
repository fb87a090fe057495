"""The settings of a broker that the controller must know, and their form in a registration.

The controller can't read the files of other nodes. So a broker lists a feature for each of these
settings that it was given.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.base.config.node import KEYS, RETENTION_SETTINGS, Settings
from raftlog.base.ids import AUTO_REPLICATION, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC
from raftlog.node.core.metadata.features import (
    MIN_ISR_CONFIG,
    REPLICATION_LISTENER_PREFIX,
    SETTING_FEATURE_PREFIX,
    SETTINGS_FEATURE,
)
from raftlog.node.core.metadata.image import MetadataImage

DEFAULT_FACTOR: Final = "default.replication.factor"
OFFSETS_FACTOR: Final = "offsets.topic.replication.factor"
MINIMUM_SETTINGS: Final = {
    TRANSACTION_STATE_TOPIC: "transaction.state.log.min.isr",
    SHARE_STATE_TOPIC: "share.coordinator.state.topic.min.isr",
}
REPLICATION_SETTINGS: Final = (
    AUTO_REPLICATION,
    DEFAULT_FACTOR,
    OFFSETS_FACTOR,
    MIN_ISR_CONFIG,
    *MINIMUM_SETTINGS.values(),
)


def setting_features(settings: Settings) -> Iterator[str]:
    """Yield the features with which a broker reports its settings."""
    yield SETTINGS_FEATURE
    for name in (*RETENTION_SETTINGS, *REPLICATION_SETTINGS):
        if name in settings.given:
            yield f"{SETTING_FEATURE_PREFIX}{name}={getattr(settings, KEYS[name].field)}"
    # With a single listener, the registration already shows which one it is.
    if len(settings.advertised_endpoints) > 1:
        yield REPLICATION_LISTENER_PREFIX + settings.inter_broker_listener_name


def chosen_by_brokers(image: MetadataImage) -> dict[str, set[str]]:
    """Return the values that the registered brokers report, by the name of their setting."""
    chosen: dict[str, set[str]] = {}
    for feature in {name for broker in image.brokers.values() for name in broker.features}:
        if feature.startswith(SETTING_FEATURE_PREFIX):
            name, _, value = feature.removeprefix(SETTING_FEATURE_PREFIX).partition("=")
            chosen.setdefault(name, set()).add(value)
    return chosen
