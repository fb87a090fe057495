"""The configs of a share group that concern its share partitions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from raftlog.base.config.group import ShareGroupConfig, dead_letter_defaults
from raftlog.base.config.node import Settings
from raftlog.base.ids import GroupId, TopicName
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.partitions.read_types import Isolation
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.features import SHARE_VERSION_FEATURE
from raftlog.node.core.metadata.records import RESOURCE_GROUP
from raftlog.node.core.sharing.records_in_flight import Backoff, Rules

DEAD_LETTERS_FROM: Final = 2  # The first level of share.version that has dead letters.
EXPONENTIAL_JITTER: Final = 0.2
GROUPS_KNOWN_MAX: Final = 10_000  # When the cache is full, its oldest group is evicted.


class ShareConfig(Struct, frozen=True, kw_only=True):
    rules: Rules
    isolation: Isolation = Isolation.READ_UNCOMMITTED
    offset_reset: str = "latest"  # Where a new group begins.
    dead_letter_topic: TopicName = ""
    copies_dead_letters: bool = False
    has_default_topic: bool = False  # True if the dead-letter topic is the one that brokers choose.


class _Cached(Struct, frozen=True):
    """A group's configs, and the metadata from which they were computed."""

    overrides: Mapping[str, str]
    level: int
    config: ShareConfig


class ShareConfigs:
    """The current configs of all share groups."""

    def __init__(self, settings: Settings, metadata: MetadataFollower) -> None:
        self._settings = settings
        self._metadata = metadata
        self._known: dict[GroupId, _Cached] = {}

    def reconfigure(self, settings: Settings) -> None:
        self._settings = settings
        self._known.clear()

    def of(self, group: GroupId) -> ShareConfig:
        image = self._metadata.image
        overrides = image.configs.get((RESOURCE_GROUP, group), EMPTY)
        level = image.features.get(SHARE_VERSION_FEATURE, 0)
        known = self._known.get(group)
        if known is not None and known.overrides is overrides and known.level == level:
            return known.config

        if known is None and len(self._known) >= GROUPS_KNOWN_MAX:
            del self._known[next(iter(self._known))]
        has_dead_letters = level >= DEAD_LETTERS_FROM
        config = share_config(self._settings, group, overrides, has_dead_letters=has_dead_letters)
        self._known[group] = _Cached(overrides, level, config)
        return config


def share_config(
    settings: Settings, group: GroupId, overrides: Mapping[str, str], *, has_dead_letters: bool
) -> ShareConfig:
    """Return the configs of a group with these overrides."""
    defaults = dead_letter_defaults(settings, group, overrides)
    config = ShareGroupConfig.of(settings, {**defaults, **overrides})
    dead_letter_topic = config.dead_letter_topic if has_dead_letters else ""
    is_read_committed = config.isolation_level == "read_committed"
    return ShareConfig(
        rules=Rules(
            lock_ms=config.record_lock_duration_ms,
            deliveries_max=config.delivery_count_limit,
            locks_max=config.partition_max_record_locks,
            may_renew=config.renew_acknowledge_enable,
            has_dead_letters=bool(dead_letter_topic),
            backoff=_backoff(config, settings.group_share_max_release_backoff_ms),
        ),
        isolation=Isolation.READ_COMMITTED if is_read_committed else Isolation.READ_UNCOMMITTED,
        offset_reset=config.auto_offset_reset,
        dead_letter_topic=dead_letter_topic,
        copies_dead_letters=config.copies_dead_letters,
        has_default_topic=bool(defaults),
    )


def _backoff(config: ShareGroupConfig, wait_ms_max: int) -> Backoff | None:
    first_ms = config.release_backoff_ms
    if config.release_backoff_mode == "fixed":
        return Backoff(first_ms, min(first_ms, wait_ms_max))
    if config.release_backoff_mode == "exponential":
        longest_ms = min(config.release_backoff_max_ms, wait_ms_max)
        return Backoff(first_ms, longest_ms, EXPONENTIAL_JITTER)
    return None
