"""Previews what a change of configs gives up: stored records, and archived data.

All functions raise ClientError.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.base.state_topics import lacking_configs
from raftlog.base.system.clocks import wall_ms
from raftlog.base.text.display import counted
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Unreachable

from .offsets import Deletion, count_deletion, offsets_before
from .queries.configs import (
    APPEND,
    BROKER,
    DELETE,
    RESOURCES_PER_REQUEST_MAX,
    SET,
    SOURCES,
    TIERED,
    TOPIC,
    TOPIC_SOURCE,
    Change,
    Resource,
    alter_configs,
    config_values,
    describe_several,
)
from .queries.log_dirs import directories_of
from .queries.offsets import LATEST
from .queries.partitions import partitions_in, topics_of
from .retention import COMPACTION_LAG, DAY_MS, POLICY, RETENTION_BYTES, RETENTION_MS, tightenings

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

MAY_GIVE_UP_ARCHIVE: Final = ("archive.claim", TIERED)
# The topic configs that make records deletable, and the broker settings that are their defaults.
BROKER_NAMES: Final = {
    POLICY: "log.cleanup.policy",
    RETENTION_MS: "log.retention.ms",
    RETENTION_BYTES: "log.retention.bytes",
    COMPACTION_LAG: "log.cleaner.min.compaction.lag.ms",
}
KAFKA_DEFAULTS: Final = {
    POLICY: "delete",
    RETENTION_MS: str(7 * DAY_MS),
    RETENTION_BYTES: "-1",
    COMPACTION_LAG: "0",
}
UNITS_MS: Final = {"log.retention.minutes": 60_000, "log.retention.hours": 3_600_000}
ALL_BROKERS_SOURCE: Final = "all brokers"
DYNAMIC_SOURCES: Final = (TOPIC_SOURCE, BROKER, ALL_BROKERS_SOURCE)  # The first one wins.
# Records that expire this soon count too. That also catches seconds in place of milliseconds.
SOON_MS: Final = DAY_MS // 2
LINES_MAX: Final = 20


class _Step(NamedTuple):
    """The values that apply to a topic, before and after the changes."""

    before: Mapping[str, str]
    after: Mapping[str, str]


def archived_losses(
    brokers: Brokers, resources: Sequence[Resource], changes: Sequence[Change]
) -> list[str]:
    """Return the lines that name the archived data which the changes give up, if any."""
    if not any(each.name in MAY_GIVE_UP_ARCHIVE for each in changes):
        return []
    from .archive_losses import archive_losses  # This loads the protocol, which is slow.

    try:
        losses = archive_losses(brokers, resources, changes)
    except Unreachable:
        raise
    except ClientError as error:
        return [f"this may give up archived data, and the cluster can't tell which: {error}"]
    return _section("this gives up archived data:", losses)


def record_losses(
    brokers: Brokers, resources: Sequence[Resource], changes: Sequence[Change]
) -> list[str]:
    """Return the lines that name the stored records which the changes make deletable, if any."""
    kind = resources[0].kind
    names = {TOPIC: {name: name for name in BROKER_NAMES}, BROKER: BROKER_NAMES}.get(kind, {})
    by_name = {change.name: change for change in changes}
    relevant = {config: by_name[name] for config, name in names.items() if name in by_name}
    accepted = _accepted(brokers, resources, changes) if relevant else []
    if not accepted:
        return []

    wanted = [each.name for each in accepted] if kind == TOPIC else None
    metadata = brokers.retry(lambda: brokers.metadata(wanted))
    topics = topics_of(metadata, internal=kind == TOPIC)
    lines: dict[str, None] = {}
    if kind == TOPIC:
        lines = dict.fromkeys(
            f"{each.name}: an unknown number of records, because this user can't describe it"
            for each in accepted
            if each.name not in topics
        )
    for source, node_id in _viewpoints(brokers, accepted):
        for name, configs in _configs_of(brokers, list(topics), node_id):
            if isinstance(configs, ClientError):
                lines[f"{name}: an unknown number of records ({configs})"] = None
                continue
            step = _step_of(brokers, configs, relevant, source)
            lines |= dict.fromkeys(_losses_of(brokers, topics[name], step))
    return deletable_section(list(lines))


def deletable_section(lines: Sequence[str]) -> list[str]:
    """Return the first of these lines about topics below their heading, or nothing without any."""
    shown = list(lines[:LINES_MAX])
    if len(lines) > LINES_MAX:
        shown.append(f"and {len(lines) - LINES_MAX:,} more")
    return _section("this lets the cluster delete stored records:", shown)


def _section(heading: str, lines: Sequence[str]) -> list[str]:
    return [heading, *(f"  {line}" for line in lines)] if lines else []


def _accepted(
    brokers: Brokers, resources: Sequence[Resource], changes: Sequence[Change]
) -> list[Resource]:
    """Return the resources for which the cluster would make the changes."""
    outcomes = alter_configs(brokers, dict.fromkeys(resources, changes), validate_only=True)
    for error in outcomes.values():
        if isinstance(error, Unreachable):
            raise error
    return [resource for resource, error in outcomes.items() if error is None]


def _viewpoints(brokers: Brokers, resources: Sequence[Resource]) -> list[tuple[str, int | None]]:
    """Return the source that the changes alter, with each broker that must be asked.

    A broker shows only its own defaults, and these may differ from those of other brokers.
    """
    if resources[0].kind == TOPIC:
        return [(TOPIC_SOURCE, None)]
    if resources[0].node_id is None:
        return [(ALL_BROKERS_SOURCE, node_id) for node_id in brokers.retry(brokers.node_ids)]
    return [(BROKER, each.node_id) for each in resources]


def _configs_of(
    brokers: Brokers, topics: Sequence[str], node_id: int | None
) -> Iterator[tuple[str, list[Fields] | ClientError]]:
    for first in range(0, len(topics), RESOURCES_PER_REQUEST_MAX):
        some = [Resource(TOPIC, name) for name in topics[first : first + RESOURCES_PER_REQUEST_MAX]]
        found = describe_several(brokers, some, [*BROKER_NAMES, TIERED], node_id=node_id)
        yield from ((resource.name, configs) for resource, configs in found.items())


def _step_of(
    brokers: Brokers, configs: Sequence[Fields], changes: Mapping[str, Change], source: str
) -> _Step:
    before = {config.name: config.value or "" for config in configs}
    changed = {
        config.name: _value_after(brokers, config, changes[config.name], source)
        for config in configs
        if config.name in changes
    }
    return _Step(before, before | changed)


def _value_after(brokers: Brokers, config: Fields, change: Change, source: str) -> str:
    """Return the value of a topic's config after a change at `source`."""
    value: str = config.value or ""
    present_source = SOURCES.get(config.config_source)
    if present_source in DYNAMIC_SOURCES[: DYNAMIC_SOURCES.index(source)]:
        return value
    if change.operation == SET:
        return change.value or ""
    if change.operation == DELETE:
        return _next_value(brokers, config) if present_source == source else value
    given = _items(change.value or "")
    return ",".join(_items(value) | given if change.operation == APPEND else _items(value) - given)


def _items(text: str) -> set[str]:
    return {item.strip() for item in text.split(",")}


def _next_value(brokers: Brokers, config: Fields) -> str:
    """Return the value that applies once the present one is unset."""
    values = [(each.name, each.value) for each in config.synonyms[1:] if each.value is not None]
    if not values and config.name == RETENTION_MS:
        # Apache Kafka leaves the settings in minutes and hours out of the synonyms.
        with suppress(NotAuthorized):
            broker = Resource(BROKER, str(brokers.retry(brokers.node_ids)[0]))
            found = config_values(brokers, broker, list(UNITS_MS))
            values = [(name, found[name]) for name in UNITS_MS if found.get(name)]
    if not values:
        return KAFKA_DEFAULTS[config.name]
    name, value = values[0]
    return str(int(value) * UNITS_MS[name]) if name in UNITS_MS else str(value)


def _losses_of(brokers: Brokers, topic: Fields, step: _Step) -> Iterator[str]:
    """Yield a line for each way in which the step makes records of the topic deletable."""
    if lacking_configs(topic.name, step.before) and not lacking_configs(topic.name, step.after):
        return  # The change gives a topic with state the configs that its owner relies on.
    partitions = [key for key, _ in partitions_in([topic])]
    is_tiered = step.before.get(TIERED) == "true"  # Then the sizes on the disks are too small.
    for why, age_ms, size_bytes in tightenings(step.before, step.after):
        if age_ms is not None:
            deletion = _count_older(brokers, partitions, age_ms)
        elif size_bytes is not None and not is_tiered:
            deletion = _count_all(brokers, _larger_than(brokers, topic, size_bytes))
        else:
            deletion = _count_all(brokers, partitions)
        if deletion.uncounted:
            yield f"{topic.name}: {deletion}, {why}"
        elif deletion.record_count:
            yield f"{topic.name}: up to {counted(deletion.record_count, 'record')}, {why}"


def _count_all(brokers: Brokers, partitions: Sequence[TopicPartition]) -> Deletion:
    return count_deletion(brokers, dict.fromkeys(partitions, LATEST))


def _count_older(brokers: Brokers, partitions: Sequence[TopicPartition], age_ms: int) -> Deletion:
    found = offsets_before(brokers, partitions, max(0, wall_ms() + SOON_MS - age_ms))
    limits = {key: LATEST if isinstance(at, ClientError) else at for key, at in found.items()}
    return count_deletion(brokers, limits)


def _larger_than(brokers: Brokers, topic: Fields, size_bytes: int) -> list[TopicPartition]:
    """Return the partitions that are larger, or whose size is not known."""
    numbers = [each.partition_index for each in topic.partitions]
    small: set[int] = set()
    for leader in {each.leader_id for each in topic.partitions if each.leader_id >= 0}:
        led = {each.partition_index for each in topic.partitions if each.leader_id == leader}
        with suppress(ClientError):
            for directory in directories_of(brokers, leader, {topic.name: sorted(led)}):
                small |= {
                    each.partition
                    for each in directory.replicas
                    if each.size_bytes <= size_bytes and not each.is_future
                }
    return [TopicPartition(topic.name, number) for number in numbers if number not in small]
