"""`Admin`'s methods for topics: list, describe, create, extend and delete them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftlog.client.brokers import Brokers
from raftlog.client.errors import AlreadyExists, ClientError, InvalidArgument
from raftlog.ids import TopicPartition, format_uuid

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
from .queries.configs import SOURCES, TOPIC, TOPIC_SOURCE, Resource, describe_several
from .queries.offsets import EARLIEST, LATEST, known_offsets
from .queries.partitions import find_topics, health_of, is_internal, topics_of
from .queries.reassignments import count_added

if TYPE_CHECKING:
    from raftlog.protocol.messages import Fields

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
class PartitionDescription:
    """One partition of a topic.

    The offsets are None if there is no leader, or if it did not answer.

    `isr` are the in-sync replicas. `elr` are the eligible leader replicas: they left the ISR, but
    have all committed records.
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


@dataclass(frozen=True, kw_only=True)
class TopicDescription(TopicSummary):
    """A topic with its partitions, in the order of their numbers.

    `configs` has only the configs that are set for this topic.
    """

    topic_id: str | None
    internal: bool
    configs: Mapping[str, str | None]
    partitions: tuple[PartitionDescription, ...]


class TopicAdmin(Connected):
    """Lists, describes, creates and deletes topics."""

    def list_topics(self, *, internal: bool = False) -> list[TopicSummary]:
        """Return the topics, sorted by name.

        Internal topics, such as `__consumer_offsets`, are included only if `internal` is True.
        """
        found = topics_of(self._brokers.retry(self._brokers.metadata), internal=internal).values()
        added = count_added(self._brokers, found)
        return [_summary_of(topic, added) for topic in found]

    def describe_topic(self, topic: str) -> TopicDescription:
        """Return a topic with its configs, and the leader, replicas and offsets of each partition.

        Raises NotFound.
        """
        found = _describe(self._brokers, [one_name(topic, "topic")])[topic]
        if isinstance(found, ClientError):
            raise found
        return found

    def describe_topics(
        self, topics: Names, *, on_error: OnError[str] | None = None
    ) -> dict[str, TopicDescription]:
        """Describe many topics with few requests.

        A name may be a pattern such as `log*`, which does not match internal topics.

        Raises NotFound if a pattern matches nothing. A topic that can't be described raises too, or
        is passed to `on_error` with its error.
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

        Raises AlreadyExists, or returns False with `if_not_exists`.

        The cluster's defaults apply where `partitions` or `replication_factor` is None. Instead of
        both, `assignment` can list the brokers of each partition, the preferred leader first.
        Values of `configs` may have units, such as `"7d"` or `"1GiB"`. With `validate_only`, the
        cluster only checks whether it would create the topic.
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
        """Create several topics with one request, see `create_topic`.

        Returns the names of those that were created.

        All topics are tried. Then the first failure is raised, or each one is passed to `on_error`
        with the topic's name.
        """
        if assignment is not None and (partitions is not None or replication_factor is not None):
            raise InvalidArgument("assignment excludes partitions and replication_factor")
        outcomes = requests.create_topics(
            self._brokers,
            names_of(topics, "topic"),
            partitions=None
            if partitions is None
            else whole_number(partitions, "partitions", minimum=1),
            replication_factor=None
            if replication_factor is None
            else whole_number(replication_factor, "replication_factor", minimum=1),
            configs=config_texts(configs),
            assignment=_checked(assignment),
            validate_only=validate_only,
        )
        wanted = {
            name: problem
            for name, problem in outcomes.items()
            if not (if_not_exists and isinstance(problem, AlreadyExists))
        }
        return list(successes(wanted, on_error, subject="topic {}"))

    def add_partitions(
        self,
        topics: Names,
        *,
        total: int,
        assignment: Sequence[Sequence[int]] | None = None,
        validate_only: bool = False,
        on_error: OnError[str] | None = None,
    ) -> list[str]:
        """Add partitions to one topic or several, so that each has `total`.

        Returns the names of the topics that were changed.

        Existing records stay where they are, but new records with the same key may go to another
        partition. `assignment` lists the brokers of each new partition. Raises NotFound, or Refused
        if a topic already has that many partitions, unless `on_error` takes the errors.
        """
        names = names_of(topics, "topic")
        count = whole_number(total, "total", minimum=1)
        outcomes = requests.create_partitions(
            self._brokers,
            names,
            count,
            assignment=_checked(assignment),
            validate_only=validate_only,
        )
        return list(successes(outcomes, on_error, subject="topic {}"))

    def delete_topic(self, topic: str) -> None:
        """Delete a topic with all its records. Raises NotFound."""
        self.delete_topics(one_name(topic, "topic"))

    def delete_topics(self, topics: Names, *, on_error: OnError[str] | None = None) -> list[str]:
        """Delete several topics with one request, and return the names of those that were deleted.

        Names are never patterns.

        All topics are tried. Then the first failure is raised, or each one is passed to `on_error`
        with the topic's name.
        """
        return list(
            successes(
                requests.delete_topics(self._brokers, names_of(topics, "topic")),
                on_error,
                subject="topic {}",
            )
        )


def _raise(_name: str, error: ClientError) -> None:
    """Raise an error as it is, because it names its topic already."""
    raise error


def _checked(assignment: object) -> list[list[int]] | None:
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
    found = requests.describe_topics(brokers, names)
    topics = [topic for topic in found.values() if not isinstance(topic, ClientError)]
    led = [
        TopicPartition(topic.name, partition.partition_index)
        for topic in topics
        for partition in topic.partitions
        if partition.leader_id >= 0
    ]
    starts, ends = (known_offsets(brokers, led, when) for when in (EARLIEST, LATEST))
    configs = (
        describe_several(brokers, [Resource(TOPIC, topic.name) for topic in topics])
        if topics
        else {}
    )
    added = count_added(brokers, topics)

    def description_of(topic: Fields) -> TopicDescription | ClientError:
        own = configs[Resource(TOPIC, topic.name)]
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
            },
            partitions=tuple(_partitions_of(topic, starts, ends)),
        )

    return {
        name: topic if isinstance(topic, ClientError) else description_of(topic)
        for name, topic in found.items()
    }


def _partitions_of(
    topic: Fields, starts: Mapping[TopicPartition, int], ends: Mapping[TopicPartition, int]
) -> Iterable[PartitionDescription]:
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
            start_offset=starts.get(key),
            end_offset=ends.get(key),
        )
