"""The configs of consumer, share and streams groups, with Kafka's names.

For most configs, broker settings give the default, the minimum and the maximum. The error messages
are Kafka's.

Source: KIP-848, KIP-932, KIP-1071, KIP-1092, KIP-1191, KIP-1395.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from raftlog.base.config.node import KEYS as SETTING_KEYS
from raftlog.base.config.node import Settings
from raftlog.base.config.streams import TASK_ASSIGNOR_NAMES
from raftlog.base.config.types import ConfigKey, ConfigType
from raftlog.base.dead_letters import LETTER_COPIES, TOPIC_NAME, default_dead_letter_topic
from raftlog.base.errors import InvalidConfig


class GroupKey(ConfigKey, frozen=True, kw_only=True):
    """A group config, and the names of the broker settings that give its default and limits.

    If `setting` is None, `default` applies on every broker.
    """

    setting: str | None = None
    minimum_setting: str | None = None
    maximum_setting: str | None = None


class GroupConfig(NamedTuple):
    """The configs of a consumer group."""

    session_timeout_ms: int
    heartbeat_interval_ms: int

    def overridden(self, overrides: Mapping[str, str]) -> GroupConfig:
        """Return the configs of a group with these overrides.

        Unknown and invalid ones are ignored.
        """
        return GroupConfig(*_overridden(CONSUMER_KEYS, self, overrides))


class ShareGroupConfig(NamedTuple):
    """The configs of a share group."""

    session_timeout_ms: int
    heartbeat_interval_ms: int
    record_lock_duration_ms: int
    delivery_count_limit: int
    partition_max_record_locks: int
    auto_offset_reset: str
    isolation_level: str
    renew_acknowledge_enable: bool
    release_backoff_mode: str
    release_backoff_ms: int
    release_backoff_max_ms: int
    dead_letter_topic: str
    copies_dead_letters: bool

    @classmethod
    def of(cls, settings: Settings, overrides: Mapping[str, str]) -> ShareGroupConfig:
        """Return the configs of a group with these overrides.

        Unknown and invalid ones are ignored.
        """
        defaults = [_default(key, settings) for key in SHARE_KEYS.values()]
        return cls(*_overridden(SHARE_KEYS, defaults, overrides))


class StreamsGroupConfig(NamedTuple):
    """The configs of a streams group. `assignor_name` is None for the default assignor."""

    session_timeout_ms: int
    heartbeat_interval_ms: int
    initial_rebalance_delay_ms: int
    assignment_interval_ms: int
    num_standby_replicas: int
    rack_aware_assignment_tags: tuple[str, ...]
    num_warmup_replicas: int
    acceptable_recovery_lag: int
    task_offset_interval_ms: int
    assignor_name: str | None

    @classmethod
    def of(cls, settings: Settings, overrides: Mapping[str, str]) -> StreamsGroupConfig:
        """Return the configs of a group with these overrides.

        Unknown and invalid ones are ignored.
        """
        defaults = [_default(key, settings) for key in STREAMS_KEYS.values()]
        return cls(*_overridden(STREAMS_KEYS, defaults, overrides))


def _overridden(
    keys: Mapping[str, GroupKey], defaults: Iterable[Any], overrides: Mapping[str, str]
) -> Iterable[Any]:
    """Return the value of each key, in order: its override if that is valid, or its default."""
    values = dict(zip(keys, defaults, strict=True))
    for name, text in overrides.items():
        if name in keys:
            try:
                values[name] = keys[name].parse(text)
            except InvalidConfig:
                continue
    return values.values()


def _key(kind: str, name: str, doc: str) -> GroupKey:
    """Return the config `KIND.NAME`, whose default is the broker setting `group.KIND.NAME`."""
    setting = SETTING_KEYS[f"group.{kind}.{name}"]
    return GroupKey(
        name=f"{kind}.{name}",
        type=setting.type,
        default=setting.default,
        minimum=setting.minimum,
        one_of=setting.one_of,
        check=setting.check,
        doc=doc,
        setting=setting.name,
        minimum_setting=_limit(f"group.{kind}.min.{name}"),
        maximum_setting=_limit(f"group.{kind}.max.{name.removeprefix('num.')}"),
    )


def _limit(name: str) -> str | None:
    """Return the name if a broker has such a setting, or None."""
    return name if name in SETTING_KEYS else None


SESSION_TIMEOUT: Final = _key(
    "consumer",
    "session.timeout.ms",
    "A member of the group is removed after this time without a heartbeat.",
)
HEARTBEAT_INTERVAL: Final = _key(
    "consumer", "heartbeat.interval.ms", "The time between two heartbeats of a member of the group."
)
SHARE_SESSION_TIMEOUT: Final = _key(
    "share",
    "session.timeout.ms",
    "A member of the group is removed after this time without a heartbeat.",
)
SHARE_HEARTBEAT_INTERVAL: Final = _key(
    "share", "heartbeat.interval.ms", "The time between two heartbeats of a member of the group."
)
STREAMS_SESSION_TIMEOUT: Final = _key(
    "streams",
    "session.timeout.ms",
    "A member of the group is removed after this time without a heartbeat.",
)
STREAMS_HEARTBEAT_INTERVAL: Final = _key(
    "streams", "heartbeat.interval.ms", "The time between two heartbeats of a member of the group."
)

# In the order of the fields of GroupConfig, ShareGroupConfig and StreamsGroupConfig.
CONSUMER_KEYS: Final[Mapping[str, GroupKey]] = {
    key.name: key for key in (SESSION_TIMEOUT, HEARTBEAT_INTERVAL)
}
SHARE_KEYS: Final[Mapping[str, GroupKey]] = {
    key.name: key
    for key in (
        SHARE_SESSION_TIMEOUT,
        SHARE_HEARTBEAT_INTERVAL,
        _key(
            "share",
            "record.lock.duration.ms",
            "The lock on a record that a member has acquired expires after this time.",
        ),
        _key(
            "share",
            "delivery.count.limit",
            "The maximum number of times that a record is delivered to the group.",
        ),
        _key(
            "share",
            "partition.max.record.locks",
            "The maximum number of delivered but unfinished records in one partition.",
        ),
        _key(
            "share",
            "auto.offset.reset",
            "Where the group begins to read a partition: earliest, latest, "
            "or by_duration:PnDTnHnMn.nS before now.",
        ),
        _key(
            "share",
            "isolation.level",
            "Whether the group gets only the records of committed transactions.",
        ),
        GroupKey(
            name="share.renew.acknowledge.enable",
            type=ConfigType.BOOLEAN,
            default=True,
            doc="Whether members can renew the lock on a record.",
        ),
        GroupKey(
            name="share.release.backoff.mode",
            type=ConfigType.STRING,
            default="off",
            one_of=("off", "fixed", "exponential"),
            doc=(
                "Whether a record waits before it is delivered again. An exponential wait doubles "
                "with each delivery, and varies by 20 %."
            ),
        ),
        GroupKey(
            name="share.release.backoff.ms",
            type=ConfigType.INT,
            default=2000,
            minimum=0,
            maximum_setting="group.share.max.release.backoff.ms",
            doc="The fixed wait of a released record, or its first exponential one.",
        ),
        GroupKey(
            name="share.release.backoff.max.ms",
            type=ConfigType.INT,
            default=60000,
            minimum=0,
            maximum_setting="group.share.max.release.backoff.ms",
            doc="The longest exponential wait of a released record.",
        ),
        GroupKey(
            name=TOPIC_NAME,
            type=ConfigType.STRING,
            default="",
            doc=(
                "The dead-letter topic, for records that the group could not process. An empty "
                "name means none. Default: dlq.GROUP, if group.share.dead.letters.enable is true."
            ),
            check=lambda name: (
                "DLQ topic name must not start with '__'" if name.startswith("__") else None
            ),
        ),
        GroupKey(
            name=LETTER_COPIES,
            type=ConfigType.BOOLEAN,
            default=False,
            doc=(
                "Whether the dead-letter topic gets the records themselves, or only headers that "
                "say where they are. For dlq.GROUP, the default is group.share.dead.letters.enable."
            ),
        ),
    )
}
STREAMS_KEYS: Final[Mapping[str, GroupKey]] = {
    key.name: key
    for key in (
        STREAMS_SESSION_TIMEOUT,
        STREAMS_HEARTBEAT_INTERVAL,
        _key(
            "streams",
            "initial.rebalance.delay.ms",
            (
                "The first assignment of an empty group waits this long, so that more members can "
                "join."
            ),
        ),
        _key(
            "streams",
            "assignment.interval.ms",
            "The minimum time between two assignments of the group's tasks.",
        ),
        _key(
            "streams",
            "num.standby.replicas",
            "The number of other instances that keep a copy of a task's state.",
        ),
        _key(
            "streams",
            "rack.aware.assignment.tags",
            "The client.tag.* keys that the members should have.",
        ),
        _key(
            "streams",
            "num.warmup.replicas",
            (
                "The number of tasks that may warm up at the same time: they restore their state "
                "on another instance before they move there."
            ),
        ),
        _key(
            "streams",
            "acceptable.recovery.lag",
            (
                "A task may move to an instance whose copy of its state lags by at most this many "
                "records."
            ),
        ),
        _key(
            "streams",
            "task.offset.interval.ms",
            "The interval at which a member reports the offsets of its tasks' state.",
        ),
        GroupKey(
            name="streams.assignor.name",
            type=ConfigType.STRING,
            default=None,
            one_of=TASK_ASSIGNOR_NAMES,
            doc="The assignor of the group's tasks. Default: the first of group.streams.assignors.",
        ),
    )
}
KEYS: Final[Mapping[str, GroupKey]] = {**CONSUMER_KEYS, **SHARE_KEYS, **STREAMS_KEYS}


def dead_letter_defaults(
    settings: Settings, group: str, overrides: Mapping[str, str]
) -> dict[str, str]:
    """Return the defaults that depend on the group's name.

    There are none if the group has chosen another topic than its default one.
    """
    if not settings.group_share_dead_letters_enable:
        return {}
    prefix = settings.errors_deadletterqueue_topic_name_prefix
    topic = default_dead_letter_topic(group, prefix=prefix)
    if overrides.get(TOPIC_NAME, topic).strip() != topic:
        return {}
    return {TOPIC_NAME: topic, LETTER_COPIES: "true"}


def check_group_config(overrides: Mapping[str, str], settings: Settings) -> None:
    """Check the configs of a group. Raises InvalidConfig."""
    for name in overrides:
        if name not in KEYS:
            raise InvalidConfig(f"Unknown group config name: {name}")
    for keys, session_timeout, heartbeat_interval in (
        (CONSUMER_KEYS, SESSION_TIMEOUT, HEARTBEAT_INTERVAL),
        (SHARE_KEYS, SHARE_SESSION_TIMEOUT, SHARE_HEARTBEAT_INTERVAL),
        (STREAMS_KEYS, STREAMS_SESSION_TIMEOUT, STREAMS_HEARTBEAT_INTERVAL),
    ):
        if keys.keys().isdisjoint(overrides):
            continue
        values = {}
        for name, key in keys.items():
            value = key.parse(overrides[name]) if name in overrides else _default(key, settings)
            # A built-in default may exceed the broker's limit. It is capped where it is used.
            if name in overrides or key.setting is not None:
                _check_limits(key, value, settings)
            values[name] = value
        if values[session_timeout.name] <= values[heartbeat_interval.name]:
            raise InvalidConfig(
                f"{session_timeout.name} must be greater than {heartbeat_interval.name}"
            )


def _check_limits(key: GroupKey, value: Any, settings: Settings) -> None:
    if key.minimum_setting is not None and value < _setting_value(key.minimum_setting, settings):
        raise InvalidConfig(f"{key.name} must be greater than or equal to {key.minimum_setting}")
    if key.maximum_setting is not None and value > _setting_value(key.maximum_setting, settings):
        raise InvalidConfig(f"{key.name} must be less than or equal to {key.maximum_setting}")


def _default(key: GroupKey, settings: Settings) -> Any:
    return key.default if key.setting is None else _setting_value(key.setting, settings)


def _setting_value(name: str, settings: Settings) -> Any:
    return getattr(settings, SETTING_KEYS[name].field)
