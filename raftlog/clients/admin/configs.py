"""`Admin`'s methods for the configs of topics, brokers, loggers, groups and client metrics."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftlog.base.codes import Code
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument, NotFound

from .arguments import ConfigValue, Names, OnError, config_texts, names_of, one_name, successes
from .checked_calls import plain_integer
from .connected import Connected
from .queries import configs as requests
from .queries.configs import (
    APPEND,
    DELETE,
    SET,
    SOURCES,
    SUBTRACT,
    TOPIC,
    VALUE_TYPES,
    Change,
    Resource,
    parse_kind,
    parse_resource,
)
from .retention import POLICY, RETENTION_BYTES, RETENTION_MS

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

LIMITS: Final = (RETENTION_MS, RETENTION_BYTES)
MARKUP: Final = r"(?i)</?[a-z][^<>]*>"


@dataclass(frozen=True, kw_only=True)
class ConfigSynonym:
    """A value that could apply to a config.

    For example, the broker's `log.retention.ms` is a synonym of a topic's `retention.ms`.
    """

    name: str
    value: str | None
    source: str


@dataclass(frozen=True, kw_only=True)
class Config:
    """One config.

    `value` is None if it has none, or if it is `sensitive`. The first of `synonyms` is the one that
    applies.

    `source` is `topic`, `broker`, `all brokers`, `file`, `default`, `broker logger`,
    `client metrics` or `group`. `type` is `boolean`, `string`, `int`, `short`, `long`, `double`,
    `list`, `class` or `password`. Both may be `unknown`.
    """

    name: str
    value: str | None
    source: str
    type: str
    read_only: bool
    sensitive: bool
    synonyms: tuple[ConfigSynonym, ...]
    documentation: str | None


@dataclass(frozen=True)
class ConfigResource:
    """Something that has configs.

    `kind` and `name` are the first two arguments of `describe_configs`.
    """

    kind: str
    name: str


class ConfigAdmin(Connected):
    """Shows and changes configs."""

    def list_config_resources(self, kind: str | None = None) -> list[ConfigResource]:
        """Return all topics and brokers, and the other resources that have configs.

        The other resources are groups and client metrics subscriptions.

        Args:
            kind: Return only the resources of this kind; see `describe_configs`.
        """
        found = requests.list_resources(
            self._brokers, None if kind is None else parse_kind(one_name(kind, "kind"))
        )
        return [ConfigResource(resource.kind, resource.fields["name"]) for resource in found]

    def describe_configs(
        self,
        kind: str,
        name: str | int,
        *,
        keys: Names | None = None,
        with_documentation: bool = False,
    ) -> dict[str, Config]:
        """Return the configs of a resource, sorted by name.

        Args:
            kind: `"topic"`, `"broker"`, `"broker-logger"`, `"group"` or `"client-metrics"`.
            name: The name of the resource. A broker's name is its id, or `"default"` for the
                configs that all brokers share.
            keys: Return only the configs with these names.
            with_documentation: Include the cluster's own documentation, which may contain HTML.

        Raises:
            NotFound: The topic or one of the keys does not exist.
        """
        resource = _resource_of(kind, name)
        wanted = None if keys is None else names_of(keys, "name of a config")
        configs = requests.describe_configs(
            self._brokers, resource, wanted, with_docs=with_documentation
        )
        found = {config.name: _config_of(config) for config in configs}
        for key in wanted or ():
            if key not in found:
                raise NotFound(Code.RESOURCE_NOT_FOUND, f"{resource} has no config {key!r}")
        return {} if wanted == [] else found

    def alter_configs(
        self,
        kind: str,
        name: str | int | Iterable[str | int],
        *,
        configs: Mapping[str, ConfigValue] | None = None,
        unset: Names = (),
        append: Mapping[str, ConfigValue] | None = None,
        subtract: Mapping[str, ConfigValue] | None = None,
        validate_only: bool = False,
        on_error: OnError[str] | None = None,
    ) -> list[str]:
        """Change some configs of one or more resources, and leave their other configs as they are.

        Each resource gets all changes or none. The result lists the names in `unset` that are not
        configs of a topic, group or subscription, and so may be misspelt. A RuntimeWarning says
        if a new retention would delete the newest record of a key.

        Args:
            kind: The kind of the resources; see `describe_configs`.
            name: The name of one resource, or a list of names.
            configs: The configs to set. Values may have units, such as `"7d"` or `"1GiB"`.
            unset: The configs that return to their defaults. It is no error if one is not set.
            append: Items to add to configs that are lists.
            subtract: Items to remove from configs that are lists.
            validate_only: Only let the cluster check the request, and change nothing.
            on_error: Called with the name of each resource that fails, and its error. Without it,
                the first error is raised after all have been tried.

        Raises:
            InvalidArgument: No change is given, or a config is given twice.
            NotFound: A topic does not exist.
            Refused: The cluster rejects a config or its value.
        """
        names = name if isinstance(name, Iterable) and not isinstance(name, str | bytes) else [name]
        resources = [_resource_of(kind, each) for each in names]
        values = ((SET, configs), (APPEND, append), (SUBTRACT, subtract))
        changes = [
            Change(key, operation, text)
            for operation, given in values
            for key, text in config_texts(given).items()
        ]
        changes += [Change(key, DELETE, None) for key in names_of(unset, "name of a config")]
        changes = requests.checked(changes)

        removed = [change.name for change in changes if change.operation == DELETE]
        unknown = requests.unknown_names(self._brokers, resources[0], removed) if resources else []
        tables = _tables_at_risk(self._brokers, resources, changes)
        outcomes = requests.alter_configs(
            self._brokers, dict.fromkeys(resources, changes), validate_only=validate_only
        )
        if altered := [each.name for each in tables if outcomes[each] is None]:
            self._warn(_retention_warning(altered))
        if on_error is None:
            successes(outcomes, None)
        else:
            successes(outcomes, lambda resource, error: on_error(resource.fields["name"], error))
        return unknown


def plain_documentation(documentation: str) -> str:
    """Return the documentation of a config without Kafka's HTML."""
    import html

    return html.unescape(re.sub(MARKUP, "", documentation))


def _tables_at_risk(
    brokers: Brokers, resources: Sequence[Resource], changes: Sequence[Change]
) -> list[Resource]:
    """Return the topics that keep every key only until these changes give them a retention."""
    adds_limit = any(each.name in LIMITS and each.value != "-1" for each in changes)
    if not adds_limit or any(each.name == POLICY for each in changes):
        return []
    topics = [each.name for each in resources if each.kind == TOPIC]
    unlimited = {POLICY: "compact,delete", **dict.fromkeys(LIMITS, "-1")}
    found = requests.visible_configs(brokers, TOPIC, topics, list(unlimited))
    return [Resource(TOPIC, name) for name, configs in found.items() if configs == unlimited]


def _retention_warning(topics: Sequence[str]) -> str:
    options = [word for name in LIMITS for word in ("-c", f"{name}=-1")]
    command = shell_command("raftlog", "topics", "alter", *options, names=topics)
    return (
        "with cleanup.policy=compact,delete, retention also deletes the newest record of a key, "
        f"such as a current row of a captured table; to keep them, run: {command}"
    )


def _resource_of(kind: str, name: object) -> Resource:
    name = plain_integer(name)
    if isinstance(name, bool) or not isinstance(name, str | int):
        raise InvalidArgument(
            f"the name of a resource must be a string or the id of a broker, not {name!r}"
        )
    return parse_resource(one_name(kind, "kind"), one_name(str(name), "name of a resource"))


def _config_of(config: Fields) -> Config:
    return Config(
        name=config.name,
        value=config.value,
        source=SOURCES.get(config.config_source, "unknown"),
        type=VALUE_TYPES.get(config.config_type, "unknown"),
        read_only=config.read_only,
        sensitive=config.is_sensitive,
        synonyms=tuple(
            ConfigSynonym(
                name=each.name, value=each.value, source=SOURCES.get(each.source, "unknown")
            )
            for each in config.synonyms
        ),
        documentation=config.documentation or None,
    )
