"""Tells interactive queries which member has the data of a partition.

Each member with an endpoint is listed with the partitions of its active and standby tasks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from raftlog.node.core.coordinators.groups.streams.group import StreamsGroup, StreamsMember
from raftlog.node.core.coordinators.groups.streams.records import Task, by_subtopology
from raftlog.node.core.coordinators.groups.streams.topology import Topology
from raftlog.node.core.coordinators.steps import Steps
from raftlog.node.core.metadata.image import MetadataImage


def endpoints_of(group: StreamsGroup, image: MetadataImage) -> Steps[list[Mapping[str, Any]]]:
    """Return an entry for each member that has an endpoint, in the form of the response.

    An entry is cached until its member changes.
    """
    topology = group.topology
    cache = group.memory.endpoints
    found = list[Mapping[str, Any]]()
    if topology is None:
        return found
    for member_id, member in group.members.items():
        if member.metadata.endpoint is None:
            continue
        # Members are immutable, so a member that has changed is another object.
        cached_member, entry = cache.get(member_id, (None, {}))
        if cached_member is not member:
            entry = yield from _entry(member, topology, image)
            cache[member_id] = member, entry
        found.append(entry)
    return found


def _entry(
    member: StreamsMember, topology: Topology, image: MetadataImage
) -> Steps[Mapping[str, Any]]:
    current = member.current
    endpoint = member.metadata.endpoint
    assert endpoint is not None
    active = yield from _partitions(current.active, topology, image)
    standby = yield from _partitions(current.standby | current.warmup, topology, image)
    return {
        "user_endpoint": {"host": endpoint.host, "port": endpoint.port},
        "active_partitions": active,
        "standby_partitions": standby,
    }


def _partitions(
    tasks: Iterable[Task], topology: Topology, image: MetadataImage
) -> Steps[list[Mapping[str, Any]]]:
    """Return the partitions that tasks read.

    A topic may have fewer partitions than its subtopology has tasks.
    """
    numbers = by_subtopology(tasks)
    found = list[Mapping[str, Any]]()
    if not numbers:
        return found
    for subtopology in topology.subtopologies:
        if subtopology.subtopology_id not in numbers:
            continue
        for name in sorted(set(subtopology.sources())):
            count = len(image.topics[name].partitions) if name in image.topics else 0
            partitions = [
                number for number in numbers[subtopology.subtopology_id] if number < count
            ]
            if partitions:
                found.append({"topic": name, "partitions": partitions})
            yield 1
    return found
