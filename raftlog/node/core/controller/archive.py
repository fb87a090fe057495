"""The rules for tiered topics (KIP-405).

They say which configs may be combined, and which nodes may join a cluster with such topics. They
also protect `__remote_log_metadata`, without which the archived records can't be found.

Source: Kafka's LogConfig.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Final

from raftlog.base.config.archive import LIKE_RETENTION
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.errors import InvalidConfig, InvalidRegistration, PolicyViolation
from raftlog.base.ids import REMOTE_METADATA_TOPIC, NodeId, TopicName
from raftlog.base.state_topics import needed_configs
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.configs import ConfigSource, SourcedValue
from raftlog.node.core.metadata.features import ARCHIVE_FEATURE, TIERS_NEW_TOPICS_FEATURE
from raftlog.node.core.metadata.image import MetadataImage

ENABLE: Final = "remote.storage.enable"
BY_DEFAULT: Final = "tRue"
"""The stored value of ENABLE in a topic that is tiered by the cluster's default.

Kafka and all releases parse booleans case-insensitively. So they treat the topic as tiered, even if
the default changes later. Clients see the value as a broker setting, so a tool that removes all
topic configs that it has not set finds nothing to remove.
"""
DEFAULT_SETTING: Final = "log.remote.storage.enable"
METADATA_CONFIGS: Final[Mapping[str, str]] = {
    **needed_configs(REMOTE_METADATA_TOPIC),
    "unclean.leader.election.enable": "false",
    "flush.messages": "1",
}
"""The overrides that `__remote_log_metadata` needs.

With them it keeps its records regardless of the brokers' defaults, and after a power loss.
"""


def with_default(
    image: MetadataImage, settings: Settings, name: TopicName, configs: Mapping[str, str]
) -> dict[str, str]:
    """Return the configs of a new topic, which is tiered if all brokers ask for that."""
    is_excluded = name.startswith("__") or any(
        fnmatchcase(name, each) for each in settings.archive_exclude_topics
    )
    if not _tiers_by_default(image) or ENABLE in configs or is_excluded:
        return dict(configs)
    is_possible = (
        "compact" not in TopicConfig.resolve(settings, configs).cleanup_policy
        and _node_without_archive(image) is None
    )
    return {**configs, ENABLE: BY_DEFAULT} if is_possible else dict(configs)


def staying_tiered(
    image: MetadataImage,
    present: Mapping[str, str],
    changes: dict[str, str | None],
    *,
    incremental: bool,
) -> dict[str, str | None]:
    """Return a topic's config changes, with a removal of ENABLE replaced by BY_DEFAULT.

    The topic stays tiered in this way if the cluster tiers topics by default, or did when the topic
    was created. It always stays tiered after AlterConfigs, which removes all configs that the
    client does not name.
    """
    is_removed = ENABLE in changes and changes[ENABLE] is None
    if not is_removed or not _is_on(present):
        return changes
    if incremental and present[ENABLE] != BY_DEFAULT and not _tiers_by_default(image):
        return changes
    return {**changes, ENABLE: BY_DEFAULT}


def described(image: MetadataImage, stored: str, values: list[SourcedValue]) -> list[SourcedValue]:
    """Return the values of ENABLE that clients see.

    `values` are those that the `stored` text gives.
    """
    default = SourcedValue(DEFAULT_SETTING, "true", ConfigSource.STATIC_BROKER)
    if stored == BY_DEFAULT:
        return [default]
    return [*values, default] if values and _tiers_by_default(image) else values


def _tiers_by_default(image: MetadataImage) -> bool:
    return bool(image.brokers) and all(
        TIERS_NEW_TOPICS_FEATURE in broker.features for broker in image.brokers.values()
    )


def check_configs(
    image: MetadataImage,
    settings: Settings,
    name: TopicName,
    *,
    before: Mapping[str, str],
    after: Mapping[str, str],
) -> None:
    """Check the overrides of a topic that is created or changed.

    `settings` are those in force. Raises InvalidConfig.
    """
    if name == REMOTE_METADATA_TOPIC and _has_archive(image) and (lacking := _lacking(after)):
        raise InvalidConfig(
            f"{name} must keep all its records, "
            f"so it needs {', '.join(f'{key}={value}' for key, value in lacking.items())}."
        )
    if not _is_on(after):
        if _is_on(before) and not TopicConfig.resolve(settings, after).remote_log_delete_on_disable:
            raise InvalidConfig(
                "It is invalid to disable remote storage without deleting remote data. "
                "To keep the remote data, set "
                f"{ENABLE}=true,remote.log.copy.disable=true. To delete it, "
                f"set {ENABLE}=false,remote.log.delete.on.disable=true."
            )
        return
    if not _is_on(before) and (node := _node_without_archive(image)) is not None:
        raise InvalidConfig(f"Topic cannot be configured with remote log storage: {node}.")
    if name.startswith("__"):
        raise InvalidConfig("Remote log storage is unsupported for internal topics")
    config = TopicConfig.resolve(settings, after)
    if "compact" in config.cleanup_policy:
        how = (
            f". To compact this one, also set {ENABLE}=false and "
            "remote.log.delete.on.disable=true. That deletes records that only the "
            "archive has, which after a restore are all. "
            "`raftlog topics alter --validate-only` shows them."
        )
        raise InvalidConfig(
            "Remote log storage is unsupported for the compacted "
            f"topics{how if _is_on(before) else ''}"
        )

    for unit, local, whole in (
        ("ms", config.local_retention_ms, config.retention_ms),
        ("bytes", config.local_retention_bytes, config.retention_bytes),
    ):
        if f"local.retention.{unit}" not in after or local in (LIKE_RETENTION, whole):
            continue
        if whole >= 0 and not 0 <= local <= whole:
            raise InvalidConfig(
                f"Invalid value {local} for configuration local.retention.{unit}: "
                f"Value must be within retention.{unit}: {whole}"
            )
        if _is_on(after, "remote.log.copy.disable"):
            raise InvalidConfig(
                "With remote.log.copy.disable=true, "
                f"local.retention.{unit} must be -2 or the same as retention.{unit}."
            )


def protect_metadata_topic(
    image: MetadataImage, features: Iterable[r.RecordFeature]
) -> list[r.ConfigRecord]:
    """Return the overrides that `__remote_log_metadata` lacks, if the new broker has an archive.

    Apache Kafka creates the topic with only some of them.
    """
    has_archive = any(feature.name == ARCHIVE_FEATURE for feature in features)
    if REMOTE_METADATA_TOPIC not in image.topics or not has_archive:
        return []
    return [
        r.ConfigRecord(
            resource_type=r.RESOURCE_TOPIC,
            resource_name=REMOTE_METADATA_TOPIC,
            name=name,
            value=value,
        )
        for name, value in _lacking(image.topic_configs(REMOTE_METADATA_TOPIC)).items()
    ]


def _lacking(configs: Mapping[str, str]) -> dict[str, str]:
    return {
        name: value
        for name, value in METADATA_CONFIGS.items()
        if configs.get(name, "").strip().lower() != value
    }


def check_kept(image: MetadataImage, name: TopicName) -> None:
    """Check that a topic may be deleted, or get more partitions. Raises PolicyViolation."""
    if name == REMOTE_METADATA_TOPIC and _has_archive(image):
        raise PolicyViolation(
            f"{name} says where the records in the archive are. "
            "It can't be deleted or repartitioned while that is in use."
        )


def check_broker(
    image: MetadataImage, node_id: NodeId, features: Mapping[str, tuple[int, int]]
) -> None:
    """Raise InvalidRegistration for a broker without an archive, if any topic is tiered.

    Such a broker would mistake the start of its local log for the start of the partition. Apache
    Kafka checks this by itself. Its brokers are recognized by their support for older metadata
    versions than any raftlog release.
    """
    oldest_version, _ = features.get(r.METADATA_VERSION_FEATURE, (0, 0))
    is_kafka = oldest_version < r.METADATA_VERSION_MIN
    if ARCHIVE_FEATURE in features or is_kafka:
        return
    name = tiered_topic(image)
    if name is not None:
        raise InvalidRegistration(
            f"Topic {name} is tiered, but broker {node_id} has no archive.url, "
            "or is of an older release"
        )


def tiered_topic(image: MetadataImage) -> TopicName | None:
    """Return the name of some tiered topic, or None."""
    return next(
        (
            name
            for (kind, name), configs in image.configs.items()
            if kind == r.RESOURCE_TOPIC and _is_on(configs)
        ),
        None,
    )


def _is_on(configs: Mapping[str, str], name: str = ENABLE) -> bool:
    return configs.get(name, "").strip().lower() == "true"


def _has_archive(image: MetadataImage) -> bool:
    return (
        any(ARCHIVE_FEATURE in broker.features for broker in image.brokers.values())
        or tiered_topic(image) is not None
    )


def _node_without_archive(image: MetadataImage) -> str | None:
    """Describe a registered node that does not support tiered topics, or return None."""
    for broker in image.brokers.values():
        if ARCHIVE_FEATURE not in broker.features:
            return f"broker {broker.node_id} has no archive.url, or is of an older release"
    for node_id, controller in image.controllers.items():
        if node_id not in image.brokers and ARCHIVE_FEATURE not in controller.features:
            return (
                f"controller {node_id} is of an older release; upgrade it, "
                "or unregister it if it is gone"
            )
    return None
