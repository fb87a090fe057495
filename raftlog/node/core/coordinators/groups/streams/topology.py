"""The topology of an application: its subtopologies and their topics.

A subtopology has one task for each partition of its sources. The classes are also the layout in
`__consumer_offsets`.
Source: group-coordinator/src/main/resources/common/message/StreamsGroupTopologyValue.json
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from msgspec import Struct

from raftlog.base.errors import InvalidRequest, StreamsInvalidTopology
from raftlog.base.protocol.declarations import Int16, Int32, String
from raftlog.node.core.coordinators.steps import Steps


class TopicConfig(NamedTuple):
    key: String
    value: String


class TopicInfo(NamedTuple):
    """An internal topic.

    If `partitions` is 0, the coordinator derives the number from the sources. A
    `replication_factor` of 0 means the default.
    """

    name: String
    partitions: Int32
    replication_factor: Int16
    configs: tuple[TopicConfig, ...]


class CopartitionGroup(NamedTuple):
    """Sources that must have equally many partitions, by their indexes in the subtopology."""

    source_topics: tuple[Int16, ...]
    source_topic_regex: tuple[Int16, ...]
    repartition_source_topics: tuple[Int16, ...]


class Subtopology(NamedTuple):
    subtopology_id: String
    source_topics: tuple[String, ...]
    source_topic_regex: tuple[String, ...]
    changelogs: tuple[TopicInfo, ...]
    repartition_sinks: tuple[String, ...]
    repartition_sources: tuple[TopicInfo, ...]
    copartition_groups: tuple[CopartitionGroup, ...]

    def sources(self) -> Iterator[str]:
        """Return all topics that it reads, internal ones included."""
        yield from self.source_topics
        yield from (topic.name for topic in self.repartition_sources)

    def copartitioned(self) -> Iterator[frozenset[str]]:
        """Return the sets of sources that must have equally many partitions."""
        for group in self.copartition_groups:
            names = [self.source_topics[index] for index in group.source_topics]
            names += [
                self.repartition_sources[index].name for index in group.repartition_source_topics
            ]
            yield frozenset(names)


class Topology(Struct, frozen=True):
    """The subtopologies are in the order of their ids."""

    epoch: Int32
    subtopologies: tuple[Subtopology, ...]

    def required_topics(self) -> frozenset[str]:
        changelogs = (topic.name for each in self.subtopologies for topic in each.changelogs)
        return frozenset(changelogs).union(*(each.sources() for each in self.subtopologies))

    def readers(self) -> Mapping[str, str]:
        """Return the subtopology that reads each topic, by id."""
        return {name: each.subtopology_id for each in self.subtopologies for name in each.sources()}

    def has_same_content(self, other: Topology) -> Steps[bool]:
        """True if only the epoch and the order of lists differ.

        The order depends on the client's hash tables.
        """
        if self.subtopologies == other.subtopologies:
            return True
        contents: tuple[set[object], set[object]] = (set(), set())
        for found, topology in zip(contents, (self, other), strict=True):
            for each in topology.subtopologies:
                found.add(_content(each))
                yield 1 + len(each.source_topics)
        return contents[0] == contents[1]


def _content(subtopology: Subtopology) -> tuple[object, ...]:
    """Return a value that compares equal for subtopologies that differ only in order."""
    topics = (
        frozenset(map(_topic_content, subtopology.changelogs)),
        frozenset(map(_topic_content, subtopology.repartition_sources)),
    )
    names = (
        subtopology.source_topics,
        subtopology.source_topic_regex,
        subtopology.repartition_sinks,
        subtopology.copartitioned(),
    )
    return subtopology.subtopology_id, *topics, *map(frozenset, names)


def _topic_content(topic: TopicInfo) -> tuple[object, ...]:
    return topic.name, topic.partitions, topic.replication_factor, frozenset(topic.configs)


def topology_of(fields: Any) -> Topology:
    """Return the topology of a heartbeat. Raises InvalidRequest, StreamsInvalidTopology."""
    subtopologies = sorted(
        map(_subtopology, fields.subtopologies), key=lambda each: each.subtopology_id
    )
    for former, each in itertools.pairwise(subtopologies):
        if former.subtopology_id == each.subtopology_id:
            raise StreamsInvalidTopology(f"Subtopology {each.subtopology_id} is given twice.")
    if fields.epoch < 0:
        raise InvalidRequest("Topology epoch must be non-negative.")
    return Topology(fields.epoch, tuple(subtopologies))


def _subtopology(fields: Any) -> Subtopology:
    if fields.source_topic_regex:
        raise InvalidRequest("Regular expressions for source topics are not supported yet.")
    subtopology = Subtopology(
        subtopology_id=fields.subtopology_id,
        source_topics=tuple(fields.source_topics),
        source_topic_regex=(),
        changelogs=tuple(map(_topic_info, fields.state_changelog_topics)),
        repartition_sinks=tuple(fields.repartition_sink_topics),
        repartition_sources=tuple(map(_topic_info, fields.repartition_source_topics)),
        copartition_groups=tuple(
            CopartitionGroup(tuple(group.source_topics), (), tuple(group.repartition_source_topics))
            for group in fields.copartition_groups
        ),
    )
    for topic in subtopology.changelogs:
        if topic.partitions != 0:
            raise StreamsInvalidTopology(
                f"Changelog topic {topic.name} must have an undefined partition count, "
                f"but it is set to {topic.partitions}."
            )
    if not any(subtopology.sources()):
        raise StreamsInvalidTopology(
            f"No source topics found for subtopology {subtopology.subtopology_id}"
        )
    for group in subtopology.copartition_groups:
        for indexes, topics in (
            (group.source_topics, subtopology.source_topics),
            (group.repartition_source_topics, subtopology.repartition_sources),
        ):
            if any(not 0 <= index < len(topics) for index in indexes):
                raise StreamsInvalidTopology(
                    f"A copartition group of subtopology {subtopology.subtopology_id} has a topic "
                    "that the subtopology lacks."
                )
    return subtopology


def _topic_info(topic: Any) -> TopicInfo:
    return TopicInfo(
        topic.name,
        topic.partitions,
        topic.replication_factor,
        tuple(TopicConfig(config.key, config.value) for config in topic.topic_configs),
    )
