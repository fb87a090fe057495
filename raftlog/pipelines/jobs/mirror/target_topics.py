"""Creates and changes the topics of a target."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from raftlog.base.ids import MIRROR_CONFIGS, TopicName
from raftlog.clients.admin.queries.configs import (
    DELETE,
    SET,
    TOPIC,
    Change,
    Resource,
    alter_configs,
)
from raftlog.clients.admin.queries.topics import (
    create_if_missing,
    create_partitions,
    default_replication_factor,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.pipelines.job_state.gaps import clear_gap
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.jobs.runtime.work import Obstacle

from .options import MirrorOptions
from .source import (
    MIN_ISR,
    RECORD_CONFIGS,
    TAKES_LETTERS,
    TUNING_CONFIGS,
    Config,
    SourceTopic,
    cluster_id_of,
    topic_configs,
)

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields


def existing_topics(brokers: Brokers, names: Collection[TopicName]) -> dict[TopicName, Fields]:
    """Return the metadata of those of these topics that exist. Raises ClientError."""
    metadata = brokers.retry(lambda: brokers.metadata(sorted(set(names))))
    return {topic.name: topic for topic in metadata.topics if topic.partitions}


def refuse_itself(brokers: Brokers, topic: SourceTopic, target: Fields) -> None:
    """Raise Obstacle if the target's topic is the source. Other advice would delete it."""
    # Neither id is enough: a restored topic keeps its id, and containers often share a cluster id.
    if target.topic_id == topic.topic_id and cluster_id_of(brokers) == topic.cluster_id:
        raise Obstacle(
            f"{topic.name} can't be copied into itself: --from and --to are the same cluster"
        )


def create_topic(
    brokers: Brokers,
    name: TopicName,
    partition_count: int,
    configs: Mapping[str, str],
    *,
    like: SourceTopic | None = None,
    optional_configs: Mapping[str, str] | None = None,
) -> ClientError | None:
    """Return the error, or None if the topic exists now. Raises ClientError.

    The topic is as well replicated as `like`, if it can be. Kafka's own default is one replica.
    """
    count = None
    if like is not None and like.replica_count > 1:
        count = min(like.replica_count, len(brokers.node_ids()))
        count = max(count, default_replication_factor(brokers, name))
        if count >= like.replica_count and like.min_isr > 1:
            configs = {MIN_ISR: str(like.min_isr), **configs}
    error = create_if_missing(
        brokers,
        name,
        partitions=partition_count,
        replication_factor=count,
        configs=configs,
        optional_configs=optional_configs,
    )
    return (
        None
        if error is None
        else Refused(error.code, f"can't create {name} on the target: {error}")
    )


def ensure_targets(
    brokers: Brokers,
    topics: Sequence[SourceTopic],
    options: MirrorOptions,
    create: Callable[[SourceTopic, TopicName], ClientError | None],
) -> dict[TopicName, tuple[Fields, Mapping[str, Config]] | ClientError]:
    """Create the missing targets, and return the metadata and configs for each source topic."""
    names = {topic.name: options.target_name(topic.name) for topic in topics}
    # With --into, the target is created like the first of its sources.
    firsts = {names[topic.name]: topic for topic in reversed(topics)}
    existing = existing_topics(brokers, firsts)
    errors = {name: create(firsts[name], name) for name in sorted(firsts) if name not in existing}
    for source, name in names.items():
        if name in errors and errors[name] is None:
            clear_gap(brokers, Link(source, name))
    if errors:
        existing = existing_topics(brokers, firsts)

    keys = (
        *MIRROR_CONFIGS,
        *RECORD_CONFIGS,
        *TUNING_CONFIGS,
        TAKES_LETTERS,
        *options.topic_configs,
    )
    configs = topic_configs(brokers, existing, keys)
    found: dict[TopicName, tuple[Fields, Mapping[str, Config]] | ClientError] = {}
    for source, name in names.items():
        missing = errors.get(name) or ClientError(f"the target does not show {name} yet")
        present = configs.get(name, missing)
        found[source] = present if isinstance(present, ClientError) else (existing[name], present)
    return found


def add_partitions(brokers: Brokers, target: Fields, count: int) -> None:
    """Give a topic at least `count` partitions. Raises ClientError."""
    name = target.name
    is_short = len(target.partitions) < count
    if is_short and (error := create_partitions(brokers, [name], count)[name]):
        raise Refused(error.code, f"can't add partitions to {name}: {error}")


def set_configs(
    brokers: Brokers, name: TopicName, values: Mapping[str, str | None]
) -> ClientError | None:
    """Return the error, or None. The value None restores the default. Raises ClientError."""
    if not values:
        return None
    resource = Resource(TOPIC, name)
    changes = [
        Change(key, DELETE if value is None else SET, value) for key, value in values.items()
    ]
    return alter_configs(brokers, {resource: changes})[resource]
