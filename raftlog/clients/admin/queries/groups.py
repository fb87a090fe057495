"""Requests about groups of all types: their members, and committed offsets.

The offsets of share groups are in shares.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.grouping import grouped
from raftlog.base.ids import MIRROR_MARK, NO_LEADER_EPOCH, SINK_MARK, WORKER_MARK, TopicPartition
from raftlog.base.protocol.acls import Operation
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.parallel import in_parallel
from raftlog.clients.connection.wire import check, error_of

from ..group_results import GroupDescription, GroupSummary, Member
from .names import state_name
from .partitions import partitions_in, topics_with

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

SHARE: Final = "share"  # A type of group.

# Later versions of OffsetCommit and OffsetFetch have topic ids instead of names.
BY_NAME_VERSION_MAX: Final = 9
SEVERAL_VERSION_MIN: Final = 8  # From this version on, OffsetFetch can ask for several groups.
GROUPS_PER_REQUEST_MAX: Final = 500
MEMBERS_VERSION_MIN: Final = 3  # With earlier versions of LeaveGroup, a member removes only itself.
STATES_VERSION_MIN: Final = 4
TYPES_VERSION_MIN: Final = 5
WHY_NOT_DELETED: Final[Mapping[int, str]] = {
    Code.GROUP_ID_NOT_FOUND: "no such group",
    Code.NON_EMPTY_GROUP: "it has members: stop them first",
}
NO_GENERATION: Final = -1
LEAVE_EPOCH: Final = -1  # The member epoch in the last heartbeat of a member.
UNCHANGED_TASKS: Final = (
    "active_tasks",
    "standby_tasks",
    "warmup_tasks",
    "client_tags",
    "task_offsets",
    "task_end_offsets",
)
# The heartbeat API of each type of group, and its fields that have no default.
HEARTBEATS: Final[Mapping[str | None, tuple[int, Mapping[str, Any]]]] = {
    "consumer": (ApiKey.CONSUMER_GROUP_HEARTBEAT, {"topic_partitions": None}),
    SHARE: (ApiKey.SHARE_GROUP_HEARTBEAT, {}),
    "streams": (
        ApiKey.STREAMS_GROUP_HEARTBEAT,
        {"endpoint_information_epoch": 0, **dict.fromkeys(UNCHANGED_TASKS)},
    ),
}
CONSUMER_PROTOCOL: Final = "consumer"
DEAD: Final = "dead"
WITHOUT_MEMBERS: Final = ("empty", DEAD)  # States of a group.


def list_groups(
    brokers: Brokers, *, states: Iterable[str] = (), types: Iterable[str] = ()
) -> list[GroupSummary]:
    """Return the groups without their lag. Raises ClientError.

    `states` and `types` filter them, and have Kafka's spelling.
    """
    wanted = {"states_filter": list(states), "types_filter": list(types)}
    if wanted["types_filter"]:
        version_min = TYPES_VERSION_MIN
    elif wanted["states_filter"]:
        version_min = STATES_VERSION_MIN
    else:
        version_min = 0

    found: dict[str, GroupSummary] = {}
    answers = brokers.ask_all(ApiKey.LIST_GROUPS, wanted, version_min=version_min)
    for node_id, answer in answers.items():
        for group in answer.groups:
            state = state_name(group.group_state or "") or None
            kind = (group.group_type or "").lower() or None
            found[group.group_id] = GroupSummary(
                group.group_id, state, kind, group.protocol_type or None, node_id
            )
    return [found[name] for name in sorted(found)]


def may_list_all_groups(brokers: Brokers) -> bool:
    """True unless ListGroups may silently leave out groups for this user. Raises ClientError.

    The user needs Describe on the cluster, or on all groups.
    """
    # This comes first, because DescribeGroups waits for seconds if there has never been a group.
    if ApiKey.DESCRIBE_CLUSTER in brokers.client().supported_versions():
        answer = brokers.ask(
            ApiKey.DESCRIBE_CLUSTER, {"include_cluster_authorized_operations": True}
        )
        if answer.cluster_authorized_operations & 1 << Operation.DESCRIBE:
            return True
    # Only an ACL for all groups is likely to match this name. Any broker checks the ACLs, so skip
    # FindCoordinator, which would create `__consumer_offsets`.
    (group,) = brokers.ask(ApiKey.DESCRIBE_GROUPS, {"groups": ["~any"]}).groups
    return bool(group.error_code != Code.GROUP_AUTHORIZATION_FAILED)


def describe_group(brokers: Brokers, name: str) -> GroupDescription | None:
    """Return a group as `describe_groups` does, or None if it does not exist.

    Raises ClientError.
    """
    return describe_groups(brokers, [name]).get(name)


def describe_groups(
    brokers: Brokers, names: Sequence[str], types: Mapping[str, str | None] = {}
) -> dict[str, GroupDescription]:
    """Return the groups that exist, with their members but without their partitions.

    `types` saves requests for the groups that were just listed. Raises ClientError for the first
    problem.
    """

    def ask() -> dict[str, GroupDescription]:
        groups = by_coordinator(brokers.coordinators(names))
        found = in_parallel(lambda node: _described_by(brokers, node, groups[node], types), groups)
        return {name: group for each in found.values() for name, group in each.items()}

    return brokers.retry(ask)


def _described_by(
    brokers: Brokers, node_id: int, chosen: Sequence[str], types: Mapping[str, str | None]
) -> dict[str, GroupDescription]:
    found: dict[str, GroupDescription] = {}
    coordinator = node_id, brokers.client(node_id).address
    # If the type of a group is not known, try the API of each type, the classic one last.
    # Only a classic group can have the empty name, which old Java clients use by default.
    named = [name for name in chosen if name]
    described = (
        ("consumer", ApiKey.CONSUMER_GROUP_DESCRIBE, _consumer_group),
        (SHARE, ApiKey.SHARE_GROUP_DESCRIBE, _share_group),
        ("streams", ApiKey.STREAMS_GROUP_DESCRIBE, _streams_group),
    )
    for kind, api_key, read in described:
        rest = [name for name in named if name not in found and types.get(name) in (None, kind)]
        if rest and api_key in brokers.client(node_id).supported_versions():
            answer = brokers.ask(api_key, {"group_ids": rest}, node_id=node_id)
            found |= {
                group.group_id: read(group, coordinator)
                for group in answer.groups
                if _is_described(group)
            }
    if rest := [name for name in chosen if name not in found]:
        answer = brokers.ask(ApiKey.DESCRIBE_GROUPS, {"groups": rest}, node_id=node_id)
        found |= {
            group.group_id: classic
            for group in answer.groups
            if (classic := _classic_group(group, coordinator)) is not None
        }
    return found


def by_coordinator(coordinators: Mapping[str, int]) -> dict[int, list[str]]:
    """Return the groups of each coordinator, from the coordinator of each group."""
    return grouped((node_id, name) for name, node_id in coordinators.items())


def _is_described(group: Fields) -> bool:
    """Return False for a group that does not exist, or has another type. Raises ClientError."""
    if group.error_code in (Code.GROUP_ID_NOT_FOUND, Code.UNSUPPORTED_VERSION):
        return False
    check(group.error_code, group.error_message)
    return True


def _with_epochs(
    group: Fields, kind: str, members: tuple[Member, ...], coordinator: tuple[int, str]
) -> GroupDescription:
    """Return a group whose coordinator assigns the partitions."""
    node_id, address = coordinator
    return GroupDescription(
        name=group.group_id,
        state=state_name(group.group_state),
        type=kind,
        assignor=group.assignor_name or None,
        members=members,
        coordinator=node_id,
        coordinator_address=address,
        epoch=group.group_epoch,
        assignment_epoch=group.assignment_epoch,
    )


def _member(member: Fields, **assignment: Any) -> Member:
    """Return a member of a consumer, share or streams group.

    Those of share groups have no instance id.
    """
    return Member(
        member_id=member.member_id,
        client_id=member.client_id,
        host=member.client_host,
        instance_id=getattr(member, "instance_id", None),
        rack=member.rack_id,
        epoch=member.member_epoch,
        **assignment,
    )


def _share_group(group: Fields, coordinator: tuple[int, str]) -> GroupDescription:
    members = tuple(
        _member(
            member,
            assigned=_owned(member.assignment),
            subscribed=tuple(member.subscribed_topic_names or ()),
        )
        for member in group.members
    )
    return _with_epochs(group, "share", members, coordinator)


def _streams_group(group: Fields, coordinator: tuple[int, str]) -> GroupDescription:
    subtopologies = () if group.topology is None else group.topology.subtopologies or ()
    sources = {
        each.subtopology_id: [
            *each.source_topics,
            *(topic.name for topic in each.repartition_source_topics),
        ]
        for each in subtopologies
    }

    def read_by(tasks: Fields) -> tuple[TopicPartition, ...]:
        topics = [
            (topic, item.partitions)
            for item in tasks.active_tasks
            for topic in sources.get(item.subtopology_id, ())
        ]
        return tuple(
            sorted(TopicPartition(topic, number) for topic, numbers in topics for number in numbers)
        )

    members = tuple(
        _member(
            member,
            assigned=read_by(member.assignment),
            target=read_by(member.target_assignment),
        )
        for member in group.members
    )
    return _with_epochs(group, "streams", members, coordinator)


def _consumer_group(group: Fields, coordinator: tuple[int, str]) -> GroupDescription:
    members = tuple(
        _member(
            member,
            assigned=_owned(member.assignment),
            target=_owned(member.target_assignment),
            subscribed=tuple(member.subscribed_topic_names or ()),
            regex=member.subscribed_topic_regex or None,
        )
        for member in group.members
    )
    return _with_epochs(group, "consumer", members, coordinator)


def _owned(assignment: Fields) -> tuple[TopicPartition, ...]:
    return tuple(
        sorted(
            TopicPartition(item.topic_name, number)
            for item in assignment.topic_partitions
            for number in item.partitions
        )
    )


def _classic_group(group: Fields, coordinator: tuple[int, str]) -> GroupDescription | None:
    if group.error_code == Code.GROUP_ID_NOT_FOUND:
        return None
    check(group.error_code, group.error_message)
    state = state_name(group.group_state)
    if state == DEAD:
        return None
    is_consumer = group.protocol_type == CONSUMER_PROTOCOL
    members = tuple(
        Member(
            member_id=member.member_id,
            client_id=member.client_id,
            host=member.client_host,
            instance_id=member.group_instance_id,
            assigned=parse_assignment(member.member_assignment) if is_consumer else (),
        )
        for member in group.members
    )
    return GroupDescription(
        group.group_id, state, "classic", group.protocol_data or None, members, (), *coordinator
    )


def parse_assignment(data: bytes) -> tuple[TopicPartition, ...]:
    """Return the partitions of a classic consumer, or none if the bytes have another format."""
    from raftlog.base.protocol.consumer_protocol import read_assignment

    try:
        return tuple(
            sorted(
                TopicPartition(topic, number)
                for topic, numbers in read_assignment(data).items()
                for number in numbers
            )
        )
    except ValueError:
        return ()


class Commit(NamedTuple):
    """A committed offset, and what its consumer has stored with it."""

    offset: int
    metadata: str
    leader_epoch: int = NO_LEADER_EPOCH

    @property
    def has_mirror_mark(self) -> bool:
        """True for a mirror's mark. The metadata of a waiting ordered worker may follow it."""
        metadata = self.metadata
        return metadata == MIRROR_MARK or metadata.startswith(f"{MIRROR_MARK} {WORKER_MARK} ")

    @property
    def unmarked_metadata(self) -> str:
        """The metadata without a mirror's mark."""
        if self.has_mirror_mark:
            return self.metadata.removeprefix(MIRROR_MARK).lstrip()
        return self.metadata


def is_ordered(commits: Mapping[TopicPartition, Commit]) -> bool:
    """True if ordered workers have made any of these commits."""
    return any(commit.metadata.startswith(f"{WORKER_MARK} ") for commit in commits.values())


def is_copy(commit: Commit, group: GroupSummary | None) -> bool:
    """True if a mirror has made this commit, as far as that can be told.

    A mirror replaces empty metadata by its mark, but programs need any other metadata. Such a copy
    differs from a consumer's commit: it has no leader epoch, and its group has never had a member.
    """
    if commit.has_mirror_mark:
        return True
    if not commit.metadata or commit.metadata.startswith(SINK_MARK):
        return False
    return commit.leader_epoch < 0 and (group is None or group.protocol is None)


def commits_of(brokers: Brokers, name: str) -> dict[TopicPartition, Commit]:
    """Return all committed offsets of a group, with their metadata. Raises ClientError."""
    return _commits(_fetched(brokers, name))


def stable_commits_of(brokers: Brokers, name: str) -> dict[TopicPartition, Commit]:
    """Like `commits_of`, but wait for the offsets of transactions that have just ended."""
    request = _all_offsets_of([name]) | {"require_stable": True}

    def ask() -> dict[TopicPartition, Commit]:
        answer = brokers.ask_coordinator(
            name, ApiKey.OFFSET_FETCH, request, version_max=BY_NAME_VERSION_MAX
        )
        group: Fields = answer.groups[0] if answer.groups else answer
        check(group.error_code, about=f"group {name}")
        if any(item.error_code for _, item in partitions_in(group.topics)):
            raise Unreachable(f"group {name}: a transaction with its offsets has not ended")
        return _commits(group)

    return brokers.retry(ask)


def _fetched(brokers: Brokers, name: str) -> Fields:
    """Return a group's part of an OffsetFetch response with all its offsets."""

    def ask() -> Fields:
        answer = brokers.ask_coordinator(
            name, ApiKey.OFFSET_FETCH, _all_offsets_of([name]), version_max=BY_NAME_VERSION_MAX
        )
        group: Fields = answer.groups[0] if answer.groups else answer
        check(group.error_code)
        return group

    return brokers.retry(ask)


def committed_by_name(
    brokers: Brokers, names: Sequence[str]
) -> dict[str, dict[TopicPartition, int]]:
    """Return the committed offsets of each group, with as few requests as the cluster allows.

    Raises ClientError.
    """
    return {name: _offsets(group) for name, group in _fetched_by_name(brokers, names).items()}


def commits_by_name(
    brokers: Brokers, names: Sequence[str]
) -> dict[str, dict[TopicPartition, Commit]]:
    """Return what `committed_by_name` does, with the metadata. Raises ClientError."""
    return {name: _commits(group) for name, group in _fetched_by_name(brokers, names).items()}


def _fetched_by_name(brokers: Brokers, names: Sequence[str]) -> dict[str, Fields]:
    found = _fetched_together(brokers, brokers.coordinators(names)) if len(names) > 1 else {}
    return {name: found[name] if name in found else _fetched(brokers, name) for name in names}


def committed_by_group(
    brokers: Brokers, coordinators: Mapping[str, int]
) -> dict[str, dict[TopicPartition, int]]:
    """Return the committed offsets of many groups. Raises ClientError.

    A group with an error is left out, for example if its coordinator has just changed.
    """
    groups = _fetched_together(brokers, coordinators)
    return {name: _offsets(group) for name, group in groups.items()}


def commits_by_group(
    brokers: Brokers, coordinators: Mapping[str, int]
) -> dict[str, dict[TopicPartition, Commit]]:
    """Return what `committed_by_group` does, with the metadata. Raises ClientError."""
    return {name: _commits(each) for name, each in _fetched_together(brokers, coordinators).items()}


def _fetched_together(brokers: Brokers, coordinators: Mapping[str, int]) -> dict[str, Fields]:
    by_node = by_coordinator(coordinators)

    def ask(node_id: int) -> dict[str, Fields]:
        found: dict[str, Fields] = {}
        coordinated = by_node[node_id]
        takes_several = brokers.client(node_id).supports(ApiKey.OFFSET_FETCH, SEVERAL_VERSION_MIN)
        count = GROUPS_PER_REQUEST_MAX if takes_several else 1
        for first in range(0, len(coordinated), count):
            names = coordinated[first : first + count]
            answer = brokers.ask(
                ApiKey.OFFSET_FETCH,
                _all_offsets_of(names),
                node_id=node_id,
                version_max=BY_NAME_VERSION_MAX,
            )
            groups = {group.group_id: group for group in answer.groups or ()} or {names[0]: answer}
            found |= {name: group for name, group in groups.items() if int(group.error_code) == 0}
        return found

    answers = in_parallel(ask, by_node).values()
    return {name: group for found in answers for name, group in found.items()}


def _all_offsets_of(names: Sequence[str]) -> dict[str, Any]:
    """Return the OffsetFetch for all offsets of groups. Older versions ask only for the first."""
    groups = [{"group_id": name, "topics": None, "member_epoch": -1} for name in names]
    return {"groups": groups, "group_id": names[0], "topics": None}


def _offsets(group: Fields) -> dict[TopicPartition, int]:
    return {key: commit.offset for key, commit in _commits(group).items()}


def _commits(group: Fields) -> dict[TopicPartition, Commit]:
    return {
        key: Commit(item.committed_offset, item.metadata or "", item.committed_leader_epoch)
        for key, item in partitions_in(group.topics)
        if int(item.error_code) == 0 and item.committed_offset >= 0
    }


def commit_offsets(
    brokers: Brokers,
    name: str,
    offsets: Mapping[TopicPartition, int],
    metadata: str | Mapping[TopicPartition, str] = "",
) -> dict[TopicPartition, ClientError | None]:
    """Commit offsets for a group without members.

    Returns the error of each partition, None for success.
    """
    texts = dict.fromkeys(offsets, metadata) if isinstance(metadata, str) else metadata

    def fields_of(key: TopicPartition) -> dict[str, Any]:
        return {
            "committed_offset": offsets[key],
            "committed_leader_epoch": -1,
            "committed_metadata": texts[key],
        }

    topics = topics_with(sorted(offsets), fields_of)
    request = {
        "group_id": name,
        "generation_id_or_member_epoch": NO_GENERATION,
        "member_id": "",
        "topics": topics,
    }

    return brokers.retry(
        lambda: _by_partition(
            brokers.ask_coordinator(
                name, ApiKey.OFFSET_COMMIT, request, version_max=BY_NAME_VERSION_MAX
            )
        )
    )


def delete_offsets(
    brokers: Brokers, name: str, partitions: Sequence[TopicPartition]
) -> dict[TopicPartition, ClientError | None]:
    """Delete committed offsets of a group.

    Returns the error of each partition, None for success. Raises ClientError.
    """
    request = {"group_id": name, "topics": topics_with(partitions, lambda key: {})}

    def ask() -> dict[TopicPartition, ClientError | None]:
        answer = brokers.ask_coordinator(name, ApiKey.OFFSET_DELETE, request)
        check(answer.error_code)
        return _by_partition(answer)

    return brokers.retry(ask)


def _by_partition(answer: Fields) -> dict[TopicPartition, ClientError | None]:
    """Return the error of each partition.

    Raises Refused for an error that may go away by itself, such as a coordinator that has moved.
    """
    found = {key: error_of(item.error_code) for key, item in partitions_in(answer.topics)}
    temporary = next((problem for problem in found.values() if is_retriable(problem)), None)
    if temporary is not None:
        raise temporary
    return dict(found)


def delete_group(brokers: Brokers, name: str) -> None:
    """Delete a group. Raises ClientError."""

    def ask() -> None:
        (result,) = brokers.ask(
            ApiKey.DELETE_GROUPS,
            {"groups_names": [name]},
            node_id=brokers.coordinator(name)[0],
            repeatable=False,
        ).results
        check(result.error_code, WHY_NOT_DELETED.get(int(result.error_code)))

    brokers.retry(ask)


def remove_members(
    brokers: Brokers, group: GroupDescription, members: Sequence[Member]
) -> dict[Member, ClientError | None]:
    """Remove members from a group.

    Returns the error of each, None for success. Raises ClientError.
    """
    if group.type in HEARTBEATS:
        return {member: _leave(brokers, group, member) for member in members}
    leaving = [
        {
            "member_id": member.member_id,
            "group_instance_id": member.instance_id,
            "reason": "removed by an administrator",
        }
        for member in members
    ]

    def ask() -> dict[Member, ClientError | None]:
        answer = brokers.ask_coordinator(
            group.name,
            ApiKey.LEAVE_GROUP,
            {"group_id": group.name, "members": leaving},
            version_min=MEMBERS_VERSION_MIN,
        )
        check(answer.error_code)
        errors = {item.member_id: error_of(item.error_code) for item in answer.members}
        return {member: errors.get(member.member_id, errors.get("")) for member in members}

    return brokers.retry(ask)


def _leave(brokers: Brokers, group: GroupDescription, member: Member) -> ClientError | None:
    """Remove a member by sending the heartbeat with which it would leave.

    LeaveGroup does not know share and streams groups, and older coordinators refuse it for members
    of the consumer protocol.
    """
    api_key, unchanged = HEARTBEATS[group.type]
    fields = {
        "group_id": group.name,
        "member_id": member.member_id,
        "member_epoch": LEAVE_EPOCH,
        **unchanged,
    }

    def ask() -> None:
        answer = brokers.ask_coordinator(group.name, api_key, fields)
        check(answer.error_code, answer.error_message)

    try:
        brokers.retry(ask)
    except Refused as problem:
        return problem
    return None
