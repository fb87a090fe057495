"""The replication factors that follow the number of machines: `auto.replication.factor`.

A machine counts if it has a registered broker, also a fenced one.
"""

from __future__ import annotations

from dataclasses import replace

from raftlog.base.config.node import KEYS, Settings
from raftlog.base.ids import AUTO_REPLICATION, REPLICATION_MAX
from raftlog.node.core.metadata.chosen_settings import (
    DEFAULT_FACTOR,
    OFFSETS_FACTOR,
    REPLICATION_SETTINGS,
    chosen_by_brokers,
)
from raftlog.node.core.metadata.configs import BrokerConfigs
from raftlog.node.core.metadata.entities import machine_count
from raftlog.node.core.metadata.image import MetadataImage


def with_brokers_choices(settings: Settings, image: MetadataImage) -> Settings:
    """Return the controller's settings, completed by the replication that the brokers have chosen.

    If the brokers differ, the lowest value counts.
    """
    chosen = {
        name: min(map(KEYS[name].parse, values))
        for name, values in chosen_by_brokers(image).items()
        if name in REPLICATION_SETTINGS and name not in settings.given
    }
    changes = {KEYS[name].field: value for name, value in chosen.items()}
    return replace(settings, given=settings.given.union(chosen), **changes) if chosen else settings


def with_auto_replication(settings: Settings, image: MetadataImage) -> Settings:
    """Return the settings with the replication factors that follow the machines.

    A cluster that has shrunk gets fewer replicas again.
    """
    factors = auto_factors(settings, image)
    return replace(
        settings,
        default_replication_factor=factors.get(DEFAULT_FACTOR, settings.default_replication_factor),
        offsets_topic_replication_factor=factors.get(
            OFFSETS_FACTOR, settings.offsets_topic_replication_factor
        ),
    )


def auto_factors(settings: Settings, image: MetadataImage) -> dict[str, int]:
    """Return the replication factors that `auto.replication.factor` decides, by their settings.

    Its built-in value leaves a chosen factor alone. A chosen value overrides a lower factor.
    """
    configs = BrokerConfigs.of(settings, image, settings.node_id)
    if not configs.in_force().auto_replication_factor:
        return {}
    usable = (broker for broker in image.brokers.values() if broker.takes_replicas)
    machines = machine_count(usable) + _awaited_voters(settings, image)
    factor = max(1, min(machines, REPLICATION_MAX))
    static = {
        DEFAULT_FACTOR: settings.default_replication_factor,
        OFFSETS_FACTOR: settings.offsets_topic_replication_factor,
    }
    overrides = configs.is_chosen(AUTO_REPLICATION)
    return {
        name: factor
        for name, value in static.items()
        if name not in settings.given or (overrides and value < factor)
    }


def wants_more_brokers(settings: Settings, image: MetadataImage) -> bool:
    """True if the cluster is new, and another machine would give its first topic a replica."""
    return (
        machine_count(image.brokers.values()) < REPLICATION_MAX
        and _is_first_start(image)
        and DEFAULT_FACTOR in auto_factors(settings, image)
    )


def _is_first_start(image: MetadataImage) -> bool:
    """True until a user's topic exists."""
    return all(name.startswith("_") for name in image.topics)


def _awaited_voters(settings: Settings, image: MetadataImage) -> int:
    """Return the number of voters whose brokers have yet to register for the first time.

    Without them, the first topic would have too few replicas for good. A voter that has no broker
    registers as a controller.
    """
    if not (settings.is_broker and settings.is_controller and _is_first_start(image)):
        return 0
    voters = {voter.node_id for voter in settings.voters}
    return len(voters.difference(image.brokers, image.controllers))
