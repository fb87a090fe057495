"""Checks a topology against the cluster's topics.

The result tells how many tasks each subtopology has, and which internal topics are missing.

The number of partitions of a repartition topic follows from the subtopologies that write it, that
of a changelog from the sources of its subtopology. Sources that are joined must have equally many.
The messages are Kafka's.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.errors import StreamsInvalidTopology
from raftlog.node.core.coordinators.groups.streams.topology import Subtopology, TopicInfo, Topology
from raftlog.node.core.coordinators.steps import Steps
from raftlog.node.core.metadata.image import MetadataImage

# The most topic names in the message of a status.
NAMES_MAX: Final = 3


class StatusCode(enum.IntEnum):
    """The conditions that a heartbeat's reply reports in addition to the assignment."""

    STALE_TOPOLOGY = 0
    MISSING_SOURCE_TOPICS = 1
    INCORRECTLY_PARTITIONED_TOPICS = 2
    MISSING_INTERNAL_TOPICS = 3
    SHUTDOWN_APPLICATION = 4
    ASSIGNMENT_DELAYED = 5
    MISSING_CLIENT_TAGS = 6


class Status(NamedTuple):
    code: StatusCode
    detail: str


class ConfiguredTopology(Struct, frozen=True, kw_only=True):
    """A topology whose tasks can be assigned, unless it has a `problem`.

    `task_counts` has the subtopologies in order, and `internal` the internal topics with their
    numbers of partitions. Both are empty if these are not known. `missing` are the internal topics
    to create.
    """

    topology: Topology
    task_counts: Mapping[str, int]
    stateful: frozenset[str] = frozenset()  # The subtopologies with a changelog.
    internal: Mapping[str, TopicInfo]
    missing: tuple[TopicInfo, ...] = ()
    problem: Status | None = None


class _PartitionMismatch(Exception):
    """The topics of the cluster do not fit the topology."""


def configure(topology: Topology, image: MetadataImage) -> Steps[ConfiguredTopology]:
    """Return the topology with its task counts, or with the problem that prevents them.

    Raises StreamsInvalidTopology if no set of topics could satisfy the topology.
    """
    absent = sorted(
        {
            name
            for each in topology.subtopologies
            for name in each.source_topics
            if name not in image.topics
        }
    )
    yield len(topology.subtopologies)
    if absent:
        return _with_problem(
            topology,
            StatusCode.MISSING_SOURCE_TOPICS,
            f"Source topics {_summary(absent)} are missing.",
        )
    counts = _Counts(topology, image)
    yield from counts.derive()
    try:
        yield from counts.enforce_copartitioning()
        internal = yield from counts.internal_topics()
        for name, info in internal.items():
            yield 1
            topic = image.topics.get(name)
            if topic is not None and len(topic.partitions) != info.partitions:
                found = f"expected {info.partitions}, found {len(topic.partitions)}"
                raise _PartitionMismatch(
                    f"Existing topic {name} has different number of partitions: {found}"
                )
    except _PartitionMismatch as mismatch:
        return _with_problem(topology, StatusCode.INCORRECTLY_PARTITIONED_TOPICS, str(mismatch))
    missing = tuple(internal[name] for name in sorted(internal) if name not in image.topics)
    problem = None
    if missing:
        detail = f"Internal topics are missing: {_summary([info.name for info in missing])}"
        problem = Status(StatusCode.MISSING_INTERNAL_TOPICS, detail)
    task_counts = {}
    for each in topology.subtopologies:
        task_counts[each.subtopology_id] = counts.tasks_of(each)
        yield 1 + len(each.source_topics)
    return ConfiguredTopology(
        topology=topology,
        task_counts=task_counts,
        stateful=frozenset(
            each.subtopology_id for each in topology.subtopologies if each.changelogs
        ),
        internal=internal,
        missing=missing,
        problem=problem,
    )


def _with_problem(topology: Topology, code: StatusCode, detail: str) -> ConfiguredTopology:
    return ConfiguredTopology(
        topology=topology, task_counts={}, internal={}, problem=Status(code, detail)
    )


def _summary(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_MAX} additional topics" if len(names) > NAMES_MAX else ""
    return ", ".join(names[:NAMES_MAX]) + more


class _Counts:
    """The partition counts of a topology's topics. An existing topic keeps its own count."""

    def __init__(self, topology: Topology, image: MetadataImage) -> None:
        self._topology = topology
        self._image = image
        infos = [info for each in topology.subtopologies for info in each.repartition_sources]
        self._fixed = {info.name: info.partitions for info in infos if info.partitions}
        self._repartition = {info.name for info in infos}
        self._decided: dict[str, int] = {}

    def derive(self) -> Steps[None]:
        """Find the counts of the repartition topics. Raises StreamsInvalidTopology."""
        self._decided = yield from _derived(self._topology.subtopologies, self._fixed, self._image)
        if not self._repartition <= self._decided.keys():
            reason = "because a repartition source topic is never used as a sink topic."
            raise StreamsInvalidTopology(
                f"Failed to compute number of partitions for all repartition topics, {reason}"
            )

    def of(self, name: str) -> int:
        topic = self._image.topics.get(name)
        return self._decided[name] if topic is None else len(topic.partitions)

    def tasks_of(self, subtopology: Subtopology) -> int:
        return max(map(self.of, subtopology.sources()))

    def enforce_copartitioning(self) -> Steps[None]:
        """Give repartition topics as many partitions as the topics with which they are joined.

        Raises _PartitionMismatch.
        """
        joined: list[frozenset[str]] = []
        for each in self._topology.subtopologies:
            joined += [names for names in each.copartitioned() if names]
            yield 1
        for names in joined:
            yield len(names)
            internal = names & self._repartition
            # External topics decide the count. Without any, the internal topics decide whose count
            # the application has set.
            deciding = (names - internal) or (names & self._fixed.keys())
            counts = {name: self.of(name) for name in sorted(deciding)}
            if len(set(counts.values())) > 1:
                shown = ", ".join(f"{name}={count}" for name, count in counts.items())
                raise _PartitionMismatch(
                    f"Following topics do not have the same number of partitions: [{{{shown}}}]"
                )
            wanted = next(iter(counts.values())) if counts else max(map(self.of, internal))
            for name in sorted(internal & self._fixed.keys()):
                if self.of(name) != wanted:
                    text = f"Number of partitions [{self.of(name)}] of repartition topic [{name}]"
                    raise _PartitionMismatch(
                        f"{text} doesn't match number of partitions [{wanted}] of the source topic."
                    )
            self._decided.update(dict.fromkeys(internal, wanted))

    def internal_topics(self) -> Steps[Mapping[str, TopicInfo]]:
        """Return all internal topics, with their numbers of partitions."""
        found = {}
        for each in self._topology.subtopologies:
            for info in each.repartition_sources:
                count = info.partitions or self._decided[info.name]
                found[info.name] = info._replace(partitions=count)
            task_count = self.tasks_of(each)
            for info in each.changelogs:
                found[info.name] = info._replace(partitions=task_count)
            yield 1 + len(each.source_topics)
        return found


def _derived(
    subtopologies: Iterable[Subtopology], fixed: Mapping[str, int], image: MetadataImage
) -> Steps[dict[str, int]]:
    """Return the partition counts of the repartition topics.

    A topic without a `fixed` count gets one partition for each task of the subtopology that writes
    it. So a subtopology is handled after the counts of all topics that it reads are known. If the
    remaining subtopologies form a cycle, one of them uses only the counts that are known.
    """
    decided = dict(fixed)
    readers: dict[str, list[Subtopology]] = {}
    unknown: dict[str, int] = {}  # How many topics each subtopology waits for.
    for each in subtopologies:
        names = {info.name for info in each.repartition_sources if info.name not in decided}
        unknown[each.subtopology_id] = len(names)
        for name in names:
            readers.setdefault(name, []).append(each)
        yield 1

    ready = deque(each for each in subtopologies if not unknown[each.subtopology_id])
    partly = deque(
        each
        for each in subtopologies
        if 0 < unknown[each.subtopology_id] < len(set(each.sources()))
    )
    settled: set[str] = set()
    while ready or partly:
        each = ready.popleft() if ready else partly.popleft()
        if each.subtopology_id in settled:
            continue
        settled.add(each.subtopology_id)
        yield 1 + len(each.source_topics)
        known = [len(image.topics[name].partitions) for name in each.source_topics]
        known += [decided[info.name] for info in each.repartition_sources if info.name in decided]
        for name in each.repartition_sinks:
            if name in decided:
                continue
            decided[name] = max(known)
            for reader in readers.get(name, ()):
                unknown[reader.subtopology_id] -= 1
                (partly if unknown[reader.subtopology_id] else ready).append(reader)

    if any(name not in decided for each in subtopologies for name in each.repartition_sinks):
        reason = "There may be loops in the topology that cannot be resolved."
        raise StreamsInvalidTopology(
            f"Failed to compute number of partitions for all repartition topics. {reason}"
        )
    return decided
