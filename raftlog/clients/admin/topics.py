"""`Admin`'s methods for topics: list, describe, create and delete them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicPartition, format_uuid
from raftlog.base.state_topics import BY_NAME, deletion_warning
from raftlog.clients.admin.queries.offsets import known_bounds
from raftlog.clients.connection.brokers import Brokers, leaders_or_errors
from raftlog.clients.connection.errors import (
    AlreadyExists,
    ClientError,
    InvalidArgument,
    NotAuthorized,
)
from raftlog.clients.connection.lookups import addresses_in
from raftlog.clients.connection.parallel import both
from raftlog.clients.connection.program_warnings import warn_program

from . import retention
from .arguments import (
    ConfigValue,
    Names,
    OnError,
    config_texts,
    names_of,
    one_name,
    successes,
    whole_number,
)
from .choosing import broker_ids
from .connected import Connected
from .queries import topics as requests
from .queries.configs import (
    SOURCES,
    TIERED,
    TOPIC,
    TOPIC_SOURCE,
    Resource,
    describe_several,
    visible_configs,
)
from .queries.partitions import find_topics, health_of, is_internal, partitions_in, topics_of
from .queries.positions import connected_among, replica_ends
from .queries.reassignments import count_added
from .retry_topics import left_jobs_warning
from .topic_differences import WantedTopic, differences

if TYPE_CHECKING:
    from raftlog.base.protocol.log_ends import LogEnd
    from raftlog.base.protocol.messages import Fields

TOPICS_PER_REQUEST_MAX: Final = 200  # Their configs alone take 8 KB each.


@dataclass(frozen=True, kw_only=True)
class TopicSummary:
    """A topic in a list.

    `under_replicated` and `leaderless` count the partitions that lack an in-sync replica or a
    leader.
    """

    name: str
    partition_count: int
    replication_factor: int
    under_replicated: int
    leaderless: int


@dataclass(frozen=True, kw_only=True)
class ReplicaPosition:
    """How far one replica of a partition has come.

    `end_offset` is the end of its log, or None if its broker did not answer. `lag` is the number of
    offsets by which that is below the high watermark, or None if one of the two is not known.
    `in_sync` says whether the ISR has it.
    """

    broker: int
    end_offset: int | None
    lag: int | None
    in_sync: bool


@dataclass(frozen=True, kw_only=True)
class PartitionDescription:
    """One partition of a topic.

    The offsets are None if there is no leader, or if it did not answer.

    `isr` are the in-sync replicas. `elr` are the eligible leader replicas: they left the ISR, but
    have all committed records.

    `end_offset` is the high watermark. `positions` are in the order of `replicas`.
    """

    partition: int
    leader: int | None
    leader_epoch: int
    replicas: tuple[int, ...]
    isr: tuple[int, ...]
    offline: tuple[int, ...]
    elr: tuple[int, ...]
    last_known_elr: tuple[int, ...]
    start_offset: int | None
    end_offset: int | None
    positions: tuple[ReplicaPosition, ...] = ()


@dataclass(frozen=True, kw_only=True)
class TopicDescription(TopicSummary):
    """A topic with its partitions, in the order of their numbers.

    `configs` has only the configs that are set for this topic. In a tiered topic, these include
    `remote.storage.enable`.

    `retention_ms` and `retention_bytes` are the limits that apply, also as defaults of the cluster.
    None means that there is no such limit. A `compacted` topic keeps the newest record of each key.
    """

    topic_id: str | None
    internal: bool
    configs: Mapping[str, str | None]
    retention_ms: int | None
    retention_bytes: int | None
    compacted: bool
    partitions: tuple[PartitionDescription, ...]


class _Offsets(NamedTuple):
    starts: Mapping[TopicPartition, int]
    ends: Mapping[TopicPartition, int]
    log_ends: Mapping[int, Mapping[TopicPartition, LogEnd]]  # By broker.


class TopicAdmin(Connected):
    """Lists, describes, creates and deletes topics."""

    def list_topics(self, *, internal: bool = False) -> list[TopicSummary]:
        """Return the topics, sorted by name.

        Args:
            internal: Include internal topics, such as `__consumer_offsets`.
        """
        found = topics_of(self._brokers.retry(self._brokers.metadata), internal=internal).values()
        added = count_added(self._brokers, found)
        return [_summary_of(topic, added) for topic in found]

    def describe_topic(self, topic: str) -> TopicDescription:
        """Return a topic with its configs, and the leader, replicas and offsets of each partition.

        Args:
            topic: The name of the topic.

        Raises:
            NotFound: The topic does not exist.
        """
        found = _describe(self._brokers, [one_name(topic, "topic")])[topic]
        if isinstance(found, ClientError):
            raise found
        return found

    def describe_topics(
        self, topics: Names, *, on_error: OnError[str] | None = None
    ) -> dict[str, TopicDescription]:
        """Describe many topics with few requests.

        Args:
            topics: Names, or patterns such as `"log*"`. Patterns do not match internal topics.
            on_error: Called with the name of each topic that fails, and its error. Without it, the
                first error is raised after all have been tried.

        Raises:
            NotFound: A topic does not exist, or a pattern matches nothing. The latter is raised
                even with `on_error`.
        """
        names = find_topics(self._brokers, names_of(topics, "topic"))
        found: dict[str, TopicDescription | ClientError] = {}
        for first in range(0, len(names), TOPICS_PER_REQUEST_MAX):
            found |= _describe(self._brokers, names[first : first + TOPICS_PER_REQUEST_MAX])
        return successes(found, on_error or _raise)

    def create_topic(
        self,
        topic: str,
        *,
        partitions: int | None = None,
        replication_factor: int | None = None,
        configs: Mapping[str, ConfigValue] | None = None,
        assignment: Sequence[Sequence[int]] | None = None,
        if_not_exists: bool = False,
        validate_only: bool = False,
    ) -> bool:
        """Create a topic, and return True.

        Args:
            topic: The name of the topic.
            partitions: The number of partitions. If None, the cluster's default applies.
            replication_factor: The number of replicas. If None, the cluster's default applies.
            configs: The topic's configs. Values may have units, such as `"7d"` or `"1GiB"`.
            assignment: The brokers of each partition, the preferred leader first. It replaces both
                `partitions` and `replication_factor`.
            if_not_exists: Return False if the topic exists, instead of raising an error. A
                RuntimeWarning names each given setting in which the topic differs.
            validate_only: Only let the cluster check the request, and change nothing.

        Raises:
            AlreadyExists: The topic exists, and `if_not_exists` is False.
            Refused: The cluster rejects the name, a config or the placement of the replicas.
        """
        created = self.create_topics(
            one_name(topic, "topic"),
            partitions=partitions,
            replication_factor=replication_factor,
            configs=configs,
            assignment=assignment,
            if_not_exists=if_not_exists,
            validate_only=validate_only,
        )
        return bool(created)

    def create_topics(
        self,
        topics: Names,
        *,
        partitions: int | None = None,
        replication_factor: int | None = None,
        configs: Mapping[str, ConfigValue] | None = None,
        assignment: Sequence[Sequence[int]] | None = None,
        if_not_exists: bool = False,
        validate_only: bool = False,
        on_error: OnError[str] | None = None,
    ) -> list[str]:
        """Create several topics with one request, and return the names of the created ones.

        The other arguments are those of `create_topic`, and apply to each topic.

        Args:
            topics: The names of the topics.
            on_error: Called with the name of each topic that fails, and its error. Without it, the
                first error is raised after all have been tried.

        Raises:
            AlreadyExists: A topic exists, and `if_not_exists` is False.
            Refused: The cluster rejects a name, a config or the placement of the replicas.
        """
        wanted = wanted_topic(partitions, replication_factor, configs, assignment)
        return create_topics(
            self._brokers,
            names_of(topics, "topic"),
            wanted,
            on_difference=warn_program if if_not_exists else None,
            validate_only=validate_only,
            on_error=on_error,
        )

    def delete_topic(self, topic: str) -> None:
        """Delete a topic with all its records.

        A RuntimeWarning names the topics that still have its delayed jobs, and what is lost
        with a topic such as `_schemas`.

        Args:
            topic: The name of the topic.

        Raises:
            NotFound: The topic does not exist.
        """
        self.delete_topics(one_name(topic, "topic"))

    def delete_topics(self, topics: Names, *, on_error: OnError[str] | None = None) -> list[str]:
        """Delete several topics with one request, and return the names of those that were deleted.

        A RuntimeWarning names the topics that still have their delayed jobs, and what is lost
        with a topic such as `_schemas`.

        Args:
            topics: The names of the topics. They are never treated as patterns.
            on_error: Called with the name of each topic that fails, and its error. Without it, the
                first error is raised after all have been tried.

        Raises:
            NotFound: A topic does not exist.
        """
        topics = names_of(topics, "topic")
        for warning in filter(None, map(deletion_warning, BY_NAME.keys() & topics)):
            warn_program(warning)
        return delete_topics(self._brokers, topics, on_error=on_error, warn=warn_program)


def wanted_topic(
    partitions: int | None,
    replication_factor: int | None,
    configs: Mapping[str, ConfigValue] | None,
    assignment: Sequence[Sequence[int]] | None,
) -> WantedTopic:
    """Check the arguments of `Admin.create_topic`. Raises InvalidArgument."""
    if assignment is not None and (partitions is not None or replication_factor is not None):
        raise InvalidArgument("assignment excludes partitions and replication_factor")
    if partitions is not None:
        partitions = whole_number(partitions, "partitions", minimum=1)
    if replication_factor is not None:
        replication_factor = whole_number(replication_factor, "replication_factor", minimum=1)
    return WantedTopic(
        partitions, replication_factor, config_texts(configs), checked_assignment(assignment)
    )


def create_topics(
    brokers: Brokers,
    names: Sequence[str],
    wanted: WantedTopic,
    *,
    on_difference: Callable[[str], None] | None,
    validate_only: bool = False,
    on_error: OnError[str] | None = None,
) -> list[str]:
    """Do what `Admin.create_topics` does. With `on_difference`, a topic may exist already."""
    outcomes = requests.create_topics(
        brokers, names, **wanted._asdict(), validate_only=validate_only
    )
    if on_difference is not None:
        existing = [name for name, error in outcomes.items() if isinstance(error, AlreadyExists)]
        for name in existing:
            del outcomes[name]
        for difference in differences(brokers, existing, wanted):
            on_difference(difference)
    return list(successes(outcomes, on_error, subject="topic {}"))


def limits_of_new(brokers: Brokers, topic: str) -> retention.Limits | None:
    """Return how long a new topic keeps its records, or None if the cluster does not tell."""
    with suppress(ClientError):  # The creation has succeeded, and must not seem to have failed.
        if configs := visible_configs(brokers, TOPIC, [topic], retention.CONFIGS)[topic]:
            return retention.Limits.of(configs)
    return None


def delete_topics(
    brokers: Brokers,
    topics: Names,
    *,
    on_error: OnError[str] | None = None,
    warn: Callable[[str], None],
) -> list[str]:
    """Do what `Admin.delete_topics` does, and pass its warning to `warn`."""
    outcomes = requests.delete_topics(brokers, names_of(topics, "topic"))
    if deleted := {name for name, error in outcomes.items() if error is None}:
        with suppress(ClientError):  # The deletion has succeeded, and must not seem to have failed.
            remaining = {topic.name for topic in brokers.metadata().topics} - deleted
            if warning := left_jobs_warning(deleted, remaining):
                warn(warning)
    return list(successes(outcomes, on_error, subject="topic {}"))


def _raise(_name: str, error: ClientError) -> None:
    """Raise an error as it is, because it names its topic already."""
    raise error


def checked_assignment(assignment: object) -> list[list[int]] | None:
    if assignment is None:
        return None
    if (
        not isinstance(assignment, Sequence)
        or not assignment
        or not all(isinstance(nodes, list | tuple) for nodes in assignment)
    ):
        raise InvalidArgument(
            "assignment must list the brokers of each partition, such as [[1, 2], [2, 3]], "
            f"not {assignment!r}"
        )
    return [list(broker_ids(nodes)) for nodes in assignment]


def _summary_of(topic: Fields, added: Mapping[TopicPartition, int]) -> TopicSummary:
    replicas = max((len(partition.replica_nodes) for partition in topic.partitions), default=0)
    return TopicSummary(
        name=topic.name,
        partition_count=len(topic.partitions),
        replication_factor=replicas,
        **health_of([topic], added),
    )


def _describe(brokers: Brokers, names: Sequence[str]) -> dict[str, TopicDescription | ClientError]:
    """Return each topic or its error, with one request of each kind for all of them."""
    metadata = brokers.retry(lambda: brokers.metadata(sorted(names)))

    def ask_any_broker() -> tuple[
        dict[str, Fields | ClientError], dict[Resource, list[Fields] | ClientError]
    ]:
        found = requests.describe_topics(brokers, names)
        existing = [name for name, topic in found.items() if not isinstance(topic, ClientError)]
        resources = [Resource(TOPIC, name) for name in existing]
        return found, describe_several(brokers, resources) if resources else {}

    answers, offsets = both(ask_any_broker, lambda: _offsets_of(brokers, metadata))
    found, configs = answers
    topics = [topic for topic in found.values() if not isinstance(topic, ClientError)]
    added = count_added(brokers, topics)

    def description_of(topic: Fields) -> TopicDescription | ClientError:
        own = configs[Resource(TOPIC, topic.name)]
        if isinstance(own, NotAuthorized):
            return NotAuthorized(own.code, f"this also needs the right describe-configs: {own}")
        if isinstance(own, ClientError):
            return own
        return TopicDescription(
            **vars(_summary_of(topic, added)),
            topic_id=format_uuid(topic.topic_id) if topic.topic_id.int else None,
            internal=is_internal(topic),
            configs={
                config.name: config.value
                for config in own
                if SOURCES.get(config.config_source) == TOPIC_SOURCE
                # A topic stores this even if it is reported as the default of the brokers.
                or (config.name, config.value) == (TIERED, "true")
            },
            **retention.Limits.of({config.name: config.value for config in own})._asdict(),
            partitions=tuple(_partitions_of(topic, offsets)),
        )

    return {
        name: topic if isinstance(topic, ClientError) else description_of(topic)
        for name, topic in found.items()
    }


def _offsets_of(brokers: Brokers, metadata: Fields) -> _Offsets:
    """Ask the leaders, and then all replicas. In this order, no replica in sync seems to lag."""
    leaders = leaders_or_errors(metadata)
    led = {key: leader for key, leader in leaders.items() if not isinstance(leader, ClientError)}
    hosted = grouped(
        (node_id, key)
        for key, partition in partitions_in(metadata.topics)
        for node_id in partition.replica_nodes
    )
    followers = (hosted.keys() & addresses_in(metadata).keys()) - set(led.values())
    bounds, connected = both(
        lambda: known_bounds(brokers, list(led), leaders=leaders),
        lambda: connected_among(brokers, followers),
    )
    starts, ends = bounds
    answering = connected | {led[key] for key in ends}
    asked = {node_id: keys for node_id, keys in hosted.items() if node_id in answering}
    return _Offsets(starts, ends, replica_ends(brokers, asked))


def _position_of(
    node_id: int, key: TopicPartition, offsets: _Offsets, *, in_sync: bool
) -> ReplicaPosition:
    log_end = offsets.log_ends.get(node_id, {}).get(key)
    if log_end is None:
        return ReplicaPosition(broker=node_id, end_offset=None, lag=None, in_sync=in_sync)
    end = log_end.end_offset
    lag = max(0, offsets.ends[key] - end) if key in offsets.ends else None
    return ReplicaPosition(broker=node_id, end_offset=end, lag=lag, in_sync=in_sync)


def _partitions_of(topic: Fields, offsets: _Offsets) -> Iterable[PartitionDescription]:
    for partition in sorted(topic.partitions, key=lambda partition: partition.partition_index):
        key = TopicPartition(topic.name, partition.partition_index)
        yield PartitionDescription(
            partition=key.partition,
            leader=partition.leader_id if partition.leader_id >= 0 else None,
            leader_epoch=partition.leader_epoch,
            replicas=tuple(partition.replica_nodes),
            isr=tuple(partition.isr_nodes),
            offline=tuple(partition.offline_replicas),
            elr=tuple(getattr(partition, "eligible_leader_replicas", None) or ()),
            last_known_elr=tuple(getattr(partition, "last_known_elr", None) or ()),
            start_offset=offsets.starts.get(key),
            end_offset=offsets.ends.get(key),
            positions=tuple(
                _position_of(node_id, key, offsets, in_sync=node_id in partition.isr_nodes)
                for node_id in partition.replica_nodes
            ),
        )
