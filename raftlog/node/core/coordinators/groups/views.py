"""Groups as the responses of ListGroups and of the Describe API of each type show them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, TypedDict

from raftlog.base.ids import GroupId
from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup, ClassicState
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.consumer.records import Partitions, partitions_of
from raftlog.node.core.coordinators.groups.members import Member
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.groups.share.assignor import SIMPLE
from raftlog.node.core.coordinators.groups.share.group import ShareGroup
from raftlog.node.core.coordinators.groups.streams.group import StreamsGroup, TaskOffsets
from raftlog.node.core.coordinators.groups.streams.records import Task, TaskSets, by_subtopology
from raftlog.node.core.coordinators.groups.streams.topology import TopicInfo
from raftlog.node.core.metadata.image import MetadataImage

CLASSIC_MEMBER: Final = 0  # ConsumerGroupDescribe's member types.
CONSUMER_MEMBER: Final = 1


class ListedGroup(TypedDict):
    group_id: str
    protocol_type: str
    group_state: str
    group_type: str


def list_groups(
    shard: GroupShard, *, states: frozenset[str], types: frozenset[str]
) -> Iterator[ListedGroup | None]:
    """Yield each group that matches the filters, and None for each one that does not.

    `states` and `types` are in lower case. An empty set matches every group.
    """
    for group_id in shard.group_ids:
        group = shard.find(group_id)
        if (
            group is None
            or (states and group.state.value.lower() not in states)
            or (types and group.TYPE not in types)
        ):
            yield None
        else:
            yield ListedGroup(
                group_id=group_id,
                protocol_type=group.protocol_type or "",
                group_state=group.state.value,
                group_type=group.TYPE,
            )


def describe_classic(shard: GroupShard, group_id: GroupId) -> dict[str, Any]:
    """Return a group for DescribeGroups.

    The protocol and the members' metadata are shown only for a stable group.

    Raises GroupIdNotFound, also for a group of another type.
    """
    group = shard.require_type(group_id, ClassicGroup)
    is_stable = group.state is ClassicState.STABLE
    members = [
        {
            "member_id": member.member_id,
            "group_instance_id": member.group_instance_id,
            "client_id": member.client_id,
            "client_host": member.client_host,
            "member_metadata": member.metadata(group.protocol) if is_stable else b"",
            "member_assignment": member.assignment,
        }
        for member in group.members.values()
    ]
    protocol = (group.protocol or "") if is_stable else ""
    return {
        "group_state": group.state.value,
        "protocol_type": group.protocol_type or "",
        "protocol_data": protocol,
        "members": members,
    }


def describe_consumers(
    shard: GroupShard, group_id: GroupId, image: MetadataImage, *, default_assignor: str
) -> dict[str, Any]:
    """Return a group for ConsumerGroupDescribe.

    Raises GroupIdNotFound, also for a group of another type.
    """
    group = shard.require_type(group_id, ConsumerGroup)
    members = [
        {
            **_member(member_id, member),
            "instance_id": member.metadata.instance_id,
            "subscribed_topic_names": member.metadata.topics,
            "subscribed_topic_regex": member.metadata.regex or None,
            "assignment": {
                "topic_partitions": _named(partitions_of(member.current.assigned), image)
            },
            "target_assignment": {
                "topic_partitions": _named(group.targets.get(member_id, {}), image)
            },
            "member_type": CLASSIC_MEMBER if member.is_classic else CONSUMER_MEMBER,
        }
        for member_id, member in group.members.items()
    ]
    return {
        **_epochs(group),
        "assignor_name": group.preferred_assignor(default_assignor),
        "members": members,
    }


def describe_share(shard: GroupShard, group_id: GroupId, image: MetadataImage) -> dict[str, Any]:
    """Return a group for ShareGroupDescribe.

    Raises GroupIdNotFound, also for a group of another type.
    """
    group = shard.require_type(group_id, ShareGroup)
    members = [
        {
            **_member(member_id, member),
            "subscribed_topic_names": member.metadata.topics,
            "assignment": {"topic_partitions": _named(member.current.assigned, image)},
        }
        for member_id, member in group.members.items()
    ]
    return {**_epochs(group), "assignor_name": SIMPLE, "members": members}


def _epochs(group: ConsumerGroup | ShareGroup | StreamsGroup) -> dict[str, Any]:
    return {
        "group_state": group.state.value,
        "group_epoch": group.epoch,
        "assignment_epoch": group.target_epoch,
    }


def _member(member_id: str, member: Member) -> dict[str, Any]:
    metadata = member.metadata
    return {
        "member_id": member_id,
        "member_epoch": member.current.epoch,
        "rack_id": metadata.rack_id,
        "client_id": metadata.client_id,
        "client_host": metadata.client_host,
    }


def _named(partitions: Partitions, image: MetadataImage) -> list[dict[str, Any]]:
    """Add the topics' names, and leave out topics that no longer exist."""
    names = image.topic_names
    return [
        {**topic, "topic_name": name}
        for topic in by_topic_id(partitions)
        if (name := names.get(topic["topic_id"])) is not None
    ]


def by_topic_id(partitions: Partitions) -> list[dict[str, Any]]:
    return [
        {"topic_id": topic_id, "partitions": sorted(numbers)}
        for topic_id, numbers in sorted(partitions.items(), key=lambda item: item[0].bytes)
    ]


def describe_streams(shard: GroupShard, group_id: GroupId) -> dict[str, Any]:
    """Return a group for StreamsGroupDescribe.

    Raises GroupIdNotFound, also for a group of another type.
    """
    group = shard.require_type(group_id, StreamsGroup)
    members = []
    for member_id, member in group.members.items():
        metadata = member.metadata
        offsets = group.memory.task_offsets.get(member_id, TaskOffsets())
        members.append(
            {
                **_member(member_id, member),
                "instance_id": metadata.instance_id,
                "topology_epoch": metadata.topology_epoch,
                "process_id": metadata.process_id,
                "user_endpoint": None if metadata.endpoint is None else metadata.endpoint._asdict(),
                "client_tags": [tag._asdict() for tag in metadata.client_tags],
                "task_offsets": _task_offsets(offsets.offsets),
                "task_end_offsets": _task_offsets(offsets.end_offsets),
                "assignment": tasks_by_role(member.current.assigned),
                "target_assignment": tasks_by_role(group.targets.get(member_id, TaskSets())),
                "is_classic": False,
            }
        )
    return {**_epochs(group), "topology": _topology(group), "members": members}


def tasks_by_role(tasks: TaskSets) -> dict[str, list[dict[str, Any]]]:
    return {
        f"{role}_tasks": [
            {"subtopology_id": subtopology_id, "partitions": partitions}
            for subtopology_id, partitions in by_subtopology(chosen).items()
        ]
        for role, chosen in (
            ("active", tasks.active),
            ("standby", tasks.standby),
            ("warmup", tasks.warmup),
        )
    }


def _task_offsets(offsets: Mapping[Task, int]) -> list[dict[str, Any]]:
    return [{**task._asdict(), "offset": offset} for task, offset in sorted(offsets.items())]


def _topology(group: StreamsGroup) -> dict[str, Any] | None:
    """Return the topology, with the numbers of partitions if its topics exist."""
    if group.topology is None:
        return None
    configured = group.memory.configured
    known: Mapping[str, TopicInfo] = {}
    if configured is not None and configured.problem is None:
        is_current = configured.topology is group.topology
        known = configured.internal if is_current else {}

    def shown(topics: Sequence[TopicInfo]) -> list[dict[str, Any]]:
        infos = [known.get(topic.name, topic) for topic in sorted(topics)]
        return [
            {
                "name": info.name,
                "partitions": info.partitions,
                "replication_factor": info.replication_factor,
                "topic_configs": [config._asdict() for config in info.configs],
            }
            for info in infos
        ]

    subtopologies = [
        {
            "subtopology_id": each.subtopology_id,
            "source_topics": sorted(each.source_topics),
            "repartition_sink_topics": sorted(each.repartition_sinks),
            "state_changelog_topics": shown(each.changelogs),
            "repartition_source_topics": shown(each.repartition_sources),
        }
        for each in group.topology.subtopologies
    ]
    return {"epoch": group.topology.epoch, "subtopologies": subtopologies}
