"""Compares existing topics with the settings with which they were to be created."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.config.successors import RETENTION_LIMITS
from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .queries.configs import TOPIC, VALUE_TYPES, Resource, describe_several
from .queries.partitions import topics_of

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

WHOLE_NUMBERS: Final = ("int", "short", "long")


class WantedTopic(NamedTuple):
    """The settings that were given. Only these are compared."""

    partitions: int | None
    replication_factor: int | None
    configs: Mapping[str, str]
    assignment: Sequence[Sequence[int]] | None


def differences(brokers: Brokers, names: Sequence[str], wanted: WantedTopic) -> Iterator[str]:
    """Yield a sentence for each difference, with the command that removes it.

    Raises ClientError.
    """
    if not names or not any(wanted):
        return
    topics = topics_of(brokers.retry(lambda: brokers.metadata(names)), internal=True)
    resources = [Resource(TOPIC, name) for name in topics]
    configs = describe_several(brokers, resources) if resources and wanted.configs else {}
    for name, topic in topics.items():
        found = (
            *_of_partitions(topic, wanted),
            *_of_replicas(topic, wanted),
            *_of_configs(name, configs.get(Resource(TOPIC, name), []), wanted.configs),
        )
        yield from (f"topic {name} exists, but {each}" for each in found)


def _fix(command: str, topic: str, *options: str | int) -> str:
    words = with_options([topic], *options)
    return f"to change that, run: {shell_command('raftlog', 'topics', command, *words)}"


def _of_partitions(topic: Fields, wanted: WantedTopic) -> Iterator[str]:
    count = len(topic.partitions)
    asked = len(wanted.assignment) if wanted.assignment else wanted.partitions
    if asked is not None and asked != count:
        yield partitions_difference(topic.name, count, asked)


def partitions_difference(topic: str, count: int, asked: int) -> str:
    fix = _fix("add-partitions", topic, "--to", asked)
    advice = fix if asked > count else "partitions can't be removed"
    return f"has {counted(count, 'partition')}, not {asked}; {advice}"


def replicas_difference(topic: str, count: int, asked: int) -> str:
    fix = _fix("reassign", topic, "--replication-factor", asked, "--execute")
    return f"has {counted(count, 'replica')}, not {asked}; {fix}"


def _of_replicas(topic: Fields, wanted: WantedTopic) -> Iterator[str]:
    replicas = {each.partition_index: list(each.replica_nodes) for each in topic.partitions}
    factor = wanted.replication_factor
    if factor and (others := {len(nodes) for nodes in replicas.values()} - {factor}):
        yield replicas_difference(topic.name, min(others), factor)
    for number, nodes in enumerate(wanted.assignment or ()):
        if replicas.get(number, list(nodes)) != list(nodes):
            present, asked = (":".join(map(str, each)) for each in (replicas[number], nodes))
            yield (
                f"has partition {number} on the brokers {present}, not {asked}; "
                "`raftlog topics reassign` moves it"
            )


def _of_configs(
    topic: str, found: Sequence[Fields] | ClientError, wanted: Mapping[str, str]
) -> Iterator[str]:
    if isinstance(found, ClientError):
        yield f"its configs can't be compared: {found}"
        return
    by_name = {config.name: config for config in found}
    for name, value in wanted.items():
        config = by_name.get(name)
        kind = None if config is None else VALUE_TYPES.get(config.config_type)
        if config is None or meaning(name, kind, config.value or "") != meaning(name, kind, value):
            present = f"no {name}" if config is None else f"{name}={config.value or ''}"
            fix = _fix("alter", topic, "--config", f"{name}={value}")
            yield f"has {present}, not {value}; {fix}"


def meaning(name: str, kind: str | None, text: str) -> object:
    """Return a value that is the same for all spellings. `kind` is the type of the config."""
    try:
        if name in RETENTION_LIMITS:
            return max(int(text), -1)  # Any negative value is no limit.
        if kind in WHOLE_NUMBERS:
            return int(text)
        if kind == "double":
            return float(text)
    except ValueError:
        return text
    if kind == "boolean":
        return text.strip().lower()
    return {item.strip() for item in text.split(",")}
