"""Where interactive queries find the data of a partition: the endpoints of the members, with the
partitions that each processes or copies.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from raftlog.core.coordinators.groups.streams.group import StreamsGroup, StreamsMember
from raftlog.core.coordinators.groups.streams.records import Task, by_subtopology
from raftlog.core.coordinators.groups.streams.topology import Topology
from raftlog.core.metadata.image import MetadataImage


def endpoints_of(group: StreamsGroup, image: MetadataImage) -> list[Mapping[str, Any]]:
    """Return an entry for each member that has an endpoint, in the form of the response.

    Entries are kept until their member changes.
    """
    topology = group.topology
    kept = group.memory.endpoints
    found = list[Mapping[str, Any]]()
    if topology is None:
        return found
    for member_id, member in group.members.items():
        if member.metadata.endpoint is not None:
            if member_id not in kept or kept[member_id][0] is not member:
                kept[member_id] = member, _entry(member, topology, image)
            found.append(kept[member_id][1])
    return found


def _entry(member: StreamsMember, topology: Topology, image: MetadataImage) -> Mapping[str, Any]:
    current = member.current
    endpoint = member.metadata.endpoint
    assert endpoint is not None
    return {
        "user_endpoint": {"host": endpoint.host, "port": endpoint.port},
        "active_partitions": _partitions(current.active, topology, image),
        "standby_partitions": _partitions(current.standby | current.warmup, topology, image),
    }


def _partitions(
    tasks: Iterable[Task], topology: Topology, image: MetadataImage
) -> list[Mapping[str, Any]]:
    """Return the partitions that tasks read.

    A topic may have fewer partitions than its subtopology has tasks.
    """
    numbers = by_subtopology(tasks)
    found = list[Mapping[str, Any]]()
    for subtopology in topology.subtopologies if numbers else ():
        for name in (
            sorted(set(subtopology.sources())) if subtopology.subtopology_id in numbers else ()
        ):
            count = len(image.topics[name].partitions) if name in image.topics else 0
            partitions = [
                number for number in numbers[subtopology.subtopology_id] if number < count
            ]
            if partitions:
                found.append({"topic": name, "partitions": partitions})
    return found
