"""The configs of a share group that concern its share partitions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.broker.replication.partitions.reads import Isolation
from raftlog.config.group import ShareGroupConfig
from raftlog.config.node import Settings
from raftlog.core.metadata.entities import EMPTY
from raftlog.core.metadata.features import SHARE_VERSION_FEATURE
from raftlog.core.metadata.records import RESOURCE_GROUP
from raftlog.core.sharing.records_in_flight import Rules
from raftlog.ids import GroupId, TopicName

DEAD_LETTERS_FROM: Final = 2  # The level of share.version.
GROUPS_KNOWN_MAX: Final = 10_000  # The group that was seen first makes room for another one.


class ShareConfig(Struct, frozen=True, kw_only=True):
    rules: Rules
    isolation: Isolation = Isolation.READ_UNCOMMITTED
    offset_reset: str = "latest"  # Where a new group begins.
    dead_letter_topic: TopicName = ""
    copies_dead_letters: bool = False


class ShareConfigs:
    """The configs of all groups, as they are now."""

    def __init__(self, settings: Settings, metadata: MetadataFollower) -> None:
        self._settings = settings
        self._metadata = metadata
        self._known: dict[GroupId, tuple[Mapping[str, str], int, ShareConfig]] = {}

    def reconfigure(self, settings: Settings) -> None:
        self._settings = settings
        self._known.clear()

    def of(self, group: GroupId) -> ShareConfig:
        image = self._metadata.image
        overrides, level = (
            image.configs.get((RESOURCE_GROUP, group), EMPTY),
            image.features.get(SHARE_VERSION_FEATURE, 0),
        )
        known = self._known.get(group)
        if known is None or known[0] is not overrides or known[1] != level:
            if known is None and len(self._known) >= GROUPS_KNOWN_MAX:
                del self._known[next(iter(self._known))]
            known = self._known[group] = (
                overrides,
                level,
                share_config(
                    self._settings, overrides, has_dead_letters=level >= DEAD_LETTERS_FROM
                ),
            )
        return known[2]


def share_config(
    settings: Settings, overrides: Mapping[str, str], *, has_dead_letters: bool
) -> ShareConfig:
    """Return the configs of a group with these overrides."""
    config = ShareGroupConfig.of(settings, overrides)
    dead_letter_topic = config.dead_letter_topic if has_dead_letters else ""
    return ShareConfig(
        rules=Rules(
            lock_ms=config.record_lock_duration_ms,
            deliveries_max=config.delivery_count_limit,
            locks_max=config.partition_max_record_locks,
            may_renew=config.renew_acknowledge_enable,
            has_dead_letters=bool(dead_letter_topic),
        ),
        isolation=Isolation.READ_COMMITTED
        if config.isolation_level == "read_committed"
        else Isolation.READ_UNCOMMITTED,
        offset_reset=config.auto_offset_reset,
        dead_letter_topic=dead_letter_topic,
        copies_dead_letters=config.copies_dead_letters,
    )
