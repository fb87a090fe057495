"""The effective configs of brokers and topics, and the source of each value.

A broker setting takes the first value that exists, in this order (KIP-226): the broker's dynamic
config, the cluster-wide dynamic config, the broker's file, the default. A topic config takes the
topic's override, or else the broker setting. Unknown and invalid dynamic configs are ignored:
Kafka's brokers may have accepted them.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.config.node import KEYS, Settings, key_of, listener_key
from raftlog.base.config.topic import KEYS as TOPIC_KEYS
from raftlog.base.config.topic import TopicKey
from raftlog.base.config.types import REQUIRED, SettingKey, UpdateMode, text_of
from raftlog.base.errors import InvalidConfig
from raftlog.base.ids import AUTO_REPLICATION, REPLICATION_MAX, NodeId
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import RESOURCE_BROKER

RETENTION: Final = "log.retention.ms"
# The cluster-wide configs that the controller stores although nobody has chosen them. Kafka and
# earlier releases read them as numbers. This release knows them by the leading zero and skips
# them, so that they never override a node's own settings.
# See node/core/controller/cluster_defaults.py.
UNCHOSEN: Final[Mapping[str, str]] = {RETENTION: "-01", AUTO_REPLICATION: f"0{REPLICATION_MAX}"}


class ConfigSource(enum.IntEnum):
    """The source of a value, with its code in DescribeConfigs."""

    UNKNOWN = 0
    TOPIC = 1
    DYNAMIC_BROKER = 2
    DYNAMIC_DEFAULT_BROKER = 3
    STATIC_BROKER = 4
    DEFAULT = 5
    DYNAMIC_BROKER_LOGGER = 6
    CLIENT_METRICS = 7
    GROUP = 8


class SourcedValue(NamedTuple):
    """A value, and the name under which it was set."""

    name: str
    value: str | None
    source: ConfigSource


def _groups() -> dict[str, tuple[str, ...]]:
    """Return all names of each setting that exists in several units.

    The first name that is set takes precedence.
    """
    groups = {}
    for key in TOPIC_KEYS.values():
        names = tuple(synonym.setting for synonym in key.synonyms)
        groups.update(dict.fromkeys(names, names))
    return groups


_GROUPS: Final[Mapping[str, tuple[str, ...]]] = _groups()


def names_of(name: str) -> tuple[str, ...]:
    """Return the names of a broker's setting in all its units, in the order of their precedence."""
    return _GROUPS.get(name, (name,))


class BrokerConfigs(Struct, frozen=True):
    """The static and dynamic settings of one broker."""

    static: Settings  # From the broker's file.
    own: Mapping[str, str]  # The dynamic configs of this broker.
    common: Mapping[str, str]  # The dynamic configs of all brokers.

    @classmethod
    def of(cls, settings: Settings, image: MetadataImage, node_id: NodeId) -> BrokerConfigs:
        """Return the settings of a broker with the configs in `image`."""
        own = image.configs.get((RESOURCE_BROKER, str(node_id)), EMPTY)
        common = image.configs.get((RESOURCE_BROKER, ""), EMPTY)
        return cls(settings, _valid(own, per_broker=True), _valid(common, per_broker=False))

    def is_chosen(self, name: str) -> bool:
        """True if the file or a dynamic config gives this setting."""
        return name in self.static.given or name in self.common or name in self.own

    def in_force(self) -> Settings:
        """Return the effective settings: the static ones, overridden by the dynamic ones."""
        dynamic = {**self.common, **self.own}
        changes = {
            KEYS[name].field: KEYS[name].parse(text)
            for name, text in dynamic.items()
            if name in KEYS
        }
        of_listeners = {
            name: text for name, text in dynamic.items() if listener_key(name) is not None
        }
        if of_listeners:
            changes["of_listeners"] = {**self.static.of_listeners, **of_listeners}
        return replace(self.static, **changes) if changes else self.static

    def values(self, names: Iterable[str]) -> list[SourcedValue]:
        """Return all values with one of these names.

        The first one is the effective value. They are ordered by source, then as in `names`.
        """
        names = tuple(names)
        values = [
            SourcedValue(name, self.own[name], ConfigSource.DYNAMIC_BROKER)
            for name in names
            if name in self.own
        ]
        values += [
            SourcedValue(name, self.common[name], ConfigSource.DYNAMIC_DEFAULT_BROKER)
            for name in names
            if name in self.common
        ]
        keys = [key for name in names if (key := key_of(name)) is not None]
        for key in keys:
            value = (
                getattr(self.static, key.field)
                if key.field
                else self.static.without_field.get(key.name)
            )
            if value is not None and (key.name in self.static.given or value != key.default):
                values.append(SourcedValue(key.name, text_of(value), ConfigSource.STATIC_BROKER))
        return values + [
            SourcedValue(key.name, text_of(key.default), ConfigSource.DEFAULT)
            for key in keys
            if key.default not in (None, REQUIRED)
        ]

    def setting(self, key: SettingKey) -> list[SourcedValue]:
        """Return the values of a setting.

        The setting's own value is first. Values of its synonyms follow if they have a lower
        priority.
        """
        values = self.values(names_of(key.name))
        while values and values[0].name != key.name:
            del values[0]
        return values

    def topic(self, key: TopicKey, overrides: Mapping[str, str]) -> list[SourcedValue]:
        """Return the values of a topic's config.

        The first one is the effective value. The topic's override is formatted as in Kafka.
        """
        values = self.values(synonym.setting for synonym in key.synonyms)
        if (
            values
            and values[0].source is ConfigSource.DEFAULT
            and values[0].name != key.synonyms[0].setting
        ):
            # Kafka lists the default of log.roll.hours only after a value of log.roll.ms.
            values = []
        if key.name in overrides:
            try:
                text = text_of(key.parse(overrides[key.name]))
            except InvalidConfig:
                return values
            values.insert(0, SourcedValue(key.name, text, ConfigSource.TOPIC))
        return values


def _valid(texts: Mapping[str, str], *, per_broker: bool) -> Mapping[str, str]:
    if not texts:
        return texts
    return {
        name: text for name, text in texts.items() if _is_valid(name, text, per_broker=per_broker)
    }


def _is_valid(name: str, text: str, *, per_broker: bool) -> bool:
    key = key_of(name)
    if (
        key is None
        or (UNCHOSEN.get(name) == text and not per_broker)
        or key.mode is UpdateMode.READ_ONLY
        or (key.mode is UpdateMode.PER_BROKER and not per_broker)
    ):
        return False
    try:
        key.parse(text)
    except InvalidConfig:
        return False
    return True
