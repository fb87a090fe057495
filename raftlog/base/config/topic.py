"""A topic's configs, with Kafka's names.

Most have a broker setting that gives the default, the type and the valid values.

The name of a field is the config's name with `_` instead of `.`. Configs that have no effect here
are left out.
Source: https://kafka.apache.org/documentation/#topicconfigs
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from raftlog.base.config.archive import LIKE_RETENTION
from raftlog.base.config.node import KEYS as SETTING_KEYS
from raftlog.base.config.node import Settings
from raftlog.base.config.types import ConfigKey, ConfigType
from raftlog.base.errors import InvalidConfig

MS_PER_MINUTE: Final = 60_000
MS_PER_HOUR: Final = 60 * MS_PER_MINUTE

_REPLICA: Final = re.compile(r"[0-9]+:[0-9]+")


class Synonym(NamedTuple):
    """A broker setting that gives the default of a topic config, multiplied by `factor`."""

    setting: str
    factor: int = 1


def of(setting: str, *more: Synonym, **own: Any) -> Any:
    """Declare a config whose default is `setting`, or else the first one of `more` that is set.

    The config also takes the type, the valid values and the description of `setting`, unless `own`
    overrides them.
    """
    return dataclasses.field(metadata={"synonyms": (Synonym(setting), *more), **own})


def _own(kind: ConfigType, default: object, doc: str) -> Any:
    """Declare a config that has no broker setting."""
    return dataclasses.field(
        metadata={"doc": doc, "synonyms": (), "type": kind, "default": default}
    )


def _switch(doc: str) -> Any:
    """Declare a config that is off unless the topic turns it on."""
    return _own(ConfigType.BOOLEAN, False, doc)


def _throttled(rate: str) -> Any:
    """Declare a config that lists the replicas of a throttle. It has no broker setting."""
    doc = f"The replicas that {rate} applies to: partition:broker, comma-separated, or * for all."
    metadata = {
        "doc": doc,
        "synonyms": (),
        "type": ConfigType.LIST,
        "default": (),
        "check": _throttled_replicas_problem,
    }
    return dataclasses.field(metadata=metadata)


def _throttled_replicas_problem(replicas: tuple[str, ...]) -> str | None:
    if replicas == ("*",) or all(map(_REPLICA.fullmatch, replicas)):
        return None
    return (
        "must be the literal '*' or a list of replicas in the following format: "
        "[partitionId]:[brokerId],[partitionId]:[brokerId],..."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicConfig:
    """The configs of one topic: its overrides, and the broker's settings for the rest."""

    segment_bytes: int = of("log.segment.bytes")
    preallocate: bool = of(
        "log.preallocate", doc="Reserve segment.bytes on the disk for each new segment (Linux)."
    )
    segment_ms: int = of(
        "log.roll.ms",
        Synonym("log.roll.hours", MS_PER_HOUR),
        doc="A new segment is rolled when the first record of the active segment has this age.",
    )
    segment_jitter_ms: int = of(
        "log.roll.jitter.ms",
        Synonym("log.roll.jitter.hours", MS_PER_HOUR),
        doc=(
            "A segment is rolled up to this much earlier, at random, so that not all segments "
            "roll together."
        ),
    )
    index_interval_bytes: int = of("log.index.interval.bytes")
    segment_index_bytes: int = of("log.index.size.max.bytes")
    flush_messages: int = of("log.flush.interval.messages")
    flush_ms: int = of(
        "log.flush.interval.ms",
        Synonym("log.flush.scheduler.interval.ms"),
        doc="Records are flushed to the disk within this time.",
    )
    retention_ms: int = of(
        "log.retention.ms",
        Synonym("log.retention.minutes", MS_PER_MINUTE),
        Synonym("log.retention.hours", MS_PER_HOUR),
        doc="Segments are deleted when their newest record has this age. -1: never.",
        minimum=-1,  # 0 is valid here, and deletes everything.
        check=None,
    )
    retention_bytes: int = of(
        "log.retention.bytes",
        doc="The oldest segments are deleted when a partition is larger than this. -1: never.",
    )
    cleanup_policy: tuple[str, ...] = of("log.cleanup.policy")
    min_cleanable_dirty_ratio: float = of(
        "log.cleaner.min.cleanable.ratio",
        doc="The fraction of the log that must be dirty before it is compacted.",
    )
    delete_retention_ms: int = of("log.cleaner.delete.retention.ms")
    min_compaction_lag_ms: int = of("log.cleaner.min.compaction.lag.ms")
    max_compaction_lag_ms: int = of(
        "log.cleaner.max.compaction.lag.ms",
        doc="The maximum age that a record can reach before the log is due for compaction.",
    )
    message_timestamp_type: str = of("log.message.timestamp.type")
    message_timestamp_before_max_ms: int = of("log.message.timestamp.before.max.ms")
    message_timestamp_after_max_ms: int = of("log.message.timestamp.after.max.ms")
    compression_type: str = of("compression.type")
    compression_gzip_level: int = of("compression.gzip.level")
    compression_lz4_level: int = of("compression.lz4.level")
    compression_zstd_level: int = of("compression.zstd.level")
    max_message_bytes: int = of("message.max.bytes")
    max_decompressed_message_bytes: int = of("max.decompressed.message.bytes")
    file_delete_delay_ms: int = of("log.segment.delete.delay.ms")
    min_insync_replicas: int = of("min.insync.replicas")
    unclean_leader_election_enable: bool = of("unclean.leader.election.enable")
    errors_deadletterqueue_group_enable: bool = of(
        "errors.deadletterqueue.group.enable",
        doc="Whether share groups may use this topic as their dead-letter topic.",
    )
    remote_storage_enable: bool = _switch(
        "Turn on tiered storage: upload segments to the archive, and read them from there "
        "after they are deleted from the brokers' disks."
    )
    remote_log_copy_disable: bool = of(
        "archive.read.only", doc="Upload no more segments. Those in the archive can still be read."
    )
    local_retention_ms: int = of("log.local.retention.ms")
    local_retention_bytes: int = of("log.local.retention.bytes")
    remote_copy_lag_ms: int = of("log.remote.copy.lag.ms")
    remote_copy_lag_bytes: int = of("log.remote.copy.lag.bytes")
    remote_log_delete_on_disable: bool = _switch(
        "Allow turning off remote.storage.enable, "
        "which deletes the records that only the archive has."
    )
    mirror_source: str = _own(
        ConfigType.STRING,
        "",
        "The cluster and the topic that `raftlog mirror` copies into this one. Until "
        "`raftlog mirror promote` removes it, the topic refuses all other producers.",
    )
    mirror_caught_up_ms: int = _own(
        ConfigType.LONG,
        -1,
        "When the mirror began, or a later time at which it had all records of its source. "
        "`raftlog mirror` sets it, to notice missed tombstones.",
    )
    mirror_stop: str = _own(
        ConfigType.STRING,
        "",
        "Why `raftlog mirror` has stopped copying into this topic. The mirror sets it, and every "
        "later mirror and promotion obeys it.",
    )
    mirror_origin: str = _own(
        ConfigType.STRING,
        "",
        "The topics that this one continues at the same offsets. `raftlog mirror` and its "
        "promotion set it, so that sinks and mirrors continue after a move.",
    )
    mirror_retention: str = _own(
        ConfigType.STRING,
        "",
        "The limits of retention that `raftlog mirror` has copied from the source, or that the "
        "topic has its own. The mirror sets it, so that it never replaces a limit that you set.",
    )
    leader_replication_throttled_replicas: tuple[str, ...] = _throttled(
        "leader.replication.throttled.rate"
    )
    follower_replication_throttled_replicas: tuple[str, ...] = _throttled(
        "follower.replication.throttled.rate"
    )

    @property
    def deletes(self) -> bool:
        """True if old records are deleted, by age, by size or on request."""
        return "delete" in self.cleanup_policy

    @property
    def compacts(self) -> bool:
        """True if only the last record of each key is kept.

        A change of the brokers' default does not compact a tiered topic.
        """
        return "compact" in self.cleanup_policy and not self.remote_storage_enable

    @property
    def has_mirrored_records(self) -> bool:
        """True for a mirror topic, also after its promotion."""
        return bool(self.mirror_source) or self.mirror_caught_up_ms >= 0

    @property
    def segment_ms_max(self) -> int:
        """The maximum age of the active segment.

        The active segment is never compacted, so it must roll within max.compaction.lag.ms.
        """
        if "compact" in self.cleanup_policy:
            return min(self.segment_ms, self.max_compaction_lag_ms)
        return self.segment_ms

    @property
    def local_ms_max(self) -> int:
        """The age at which a tiered segment is deleted from the disk, or -1 for never."""
        if self.local_retention_ms != LIKE_RETENTION:
            return self.local_retention_ms
        return self.retention_ms if self.deletes else -1

    @property
    def local_bytes_max(self) -> int:
        """The local size of a partition above which tiered segments are deleted, or -1."""
        if self.local_retention_bytes != LIKE_RETENTION:
            return self.local_retention_bytes
        return self.retention_bytes if self.deletes else -1

    @classmethod
    def resolve(cls, settings: Settings, overrides: Mapping[str, str]) -> TopicConfig:
        """Return the configs of a topic with these overrides.

        Unknown and invalid ones are ignored.
        """
        values = {key.field: key.default_by(settings) for key in KEYS.values()}
        for name, text in overrides.items():
            key = KEYS.get(name)
            if key is None:
                continue  # A controller of another release, or Kafka's, may have accepted it.
            try:
                values[key.field] = key.parse(text)
            except InvalidConfig:
                continue
        return cls(**values)


class TopicKey(ConfigKey, frozen=True, kw_only=True):
    """A topic config: its field in TopicConfig, and the settings that give its default."""

    field: str
    synonyms: tuple[Synonym, ...]

    def default_by(self, settings: Settings) -> Any:
        """Return the default on a broker with these settings."""
        for setting, factor in self.synonyms:
            value = getattr(settings, SETTING_KEYS[setting].field)
            if value is not None:
                # -1 means unlimited in any unit.
                return value if factor == 1 or value < 0 else value * factor
        return self.default


def _keys() -> dict[str, TopicKey]:
    keys = {}
    for field in dataclasses.fields(TopicConfig):
        properties = dict(field.metadata)
        if properties["synonyms"]:
            first_synonym, *_ = properties["synonyms"]
            source = SETTING_KEYS[first_synonym.setting]
            inherited = ("doc", "type", "default", "minimum", "maximum", "one_of", "check")
            properties = {name: getattr(source, name) for name in inherited} | properties
        name = field.name.replace("_", ".")
        keys[name] = TopicKey(name=name, field=field.name, **properties)
    return keys


KEYS: Final[Mapping[str, TopicKey]] = _keys()


def check(name: str) -> Callable[[str], Any]:
    """Return the parser of a topic config. Raises InvalidConfig for an unknown name."""
    if name not in KEYS:
        raise InvalidConfig(f"Unknown topic config name: {name}")
    return KEYS[name].parse


def check_together(overrides: Mapping[str, str]) -> None:
    """Check that valid values do not contradict each other. Raises InvalidConfig."""

    def value_of(name: str) -> Any:
        return KEYS[name].parse(overrides[name]) if name in overrides else KEYS[name].default

    min_name = "min.compaction.lag.ms"
    max_name = "max.compaction.lag.ms"
    min_ms = value_of(min_name)
    max_ms = value_of(max_name)
    if min_ms > max_ms:
        raise InvalidConfig(
            f"conflict topic config setting {min_name} ({min_ms}) > {max_name} ({max_ms})"
        )


def keeps_every_key(config_of: Callable[[str], str | None]) -> bool:
    """True if a topic is compacted and has no retention, like that of a captured table."""
    policy = config_of("cleanup.policy") or ""
    is_unlimited = config_of("retention.ms") == config_of("retention.bytes") == "-1"
    return "compact" in policy and (is_unlimited or "delete" not in policy)
