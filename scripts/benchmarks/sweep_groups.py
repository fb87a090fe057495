"""The sweep's requests about groups of all types, and about transactions."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any, Final

from clusters.local_cluster import wait_until

from benchmarks.sweep_node import TIMEOUT_MS, SweptNode
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.consumer_protocol import encode_assignment
from raftlog.base.protocol.messages import Fields

GROUP_KEYS: Final = 0  # The key types of FindCoordinator.
TRANSACTION_KEYS: Final = 1
PIPELINED_COUNT: Final = 200
LEAVING: Final = -1  # The epoch in the last heartbeat, and in a share session's last request.
ACCEPT: Final = 1  # A type of acknowledgement.
JOIN_WITHOUT_ID_UNTIL: Final = 3  # Later versions of JoinGroup need two requests for a new member.


def commit_offsets(node: SweptNode) -> None:
    """Give each group offsets on one topic, and the group "all" offsets on all partitions."""
    keys = {"key_type": GROUP_KEYS, "coordinator_keys": node.groups}
    node.insist(ApiKey.FIND_COORDINATOR, keys)
    node.insist(ApiKey.LIST_GROUPS, {})
    node.measure(ApiKey.FIND_COORDINATOR, "all groups", keys)

    offsets = node.each_partition(_offset, key="topic_id")
    commits = [
        {"group_id": group_id, "topics": [offsets[1 + number % (len(offsets) - 1)]]}
        for number, group_id in enumerate(node.groups)
    ]
    _pipeline(node, ApiKey.OFFSET_COMMIT, commits)
    node.measure(ApiKey.OFFSET_COMMIT, "all partitions", {"group_id": "all", "topics": offsets})

    named = node.each_partition(array="partition_indexes", key="topic_id")
    for what, groups in (
        ("all partitions", [{"group_id": "all", "topics": named}]),
        ("all of one group", [{"group_id": "all", "topics": None}]),
        ("all groups", [{"group_id": group_id, "topics": None} for group_id in node.groups]),
    ):
        node.measure(ApiKey.OFFSET_FETCH, what, {"groups": groups, "require_stable": True})

    node.measure(ApiKey.LIST_GROUPS, "all", {})
    with_rights = {"include_authorized_operations": True}
    node.measure(ApiKey.DESCRIBE_GROUPS, "all groups", {"groups": node.groups, **with_rights})
    # Tools first ask for each group as one of the newer type.
    node.measure(
        ApiKey.CONSUMER_GROUP_DESCRIBE,
        "all groups",
        {"group_ids": node.groups, **with_rights},
        expected=[ErrorCode.group_id_not_found],
    )


def _offset(index: int) -> dict[str, int]:
    return {"partition_index": index, "committed_offset": 1}


def _pipeline(node: SweptNode, api: ApiKey, requests: list[dict[str, Any]]) -> None:
    for start in range(0, len(requests), PIPELINED_COUNT):
        node.broker.pipeline(api, requests[start : start + PIPELINED_COUNT])


def classic_group(node: SweptNode) -> None:
    topics = b"".join(struct.pack(">h", len(name)) + name.encode() for name in node.names)
    subscription = struct.pack(">hi", 0, len(node.names)) + topics + struct.pack(">i", -1)
    join = {
        "group_id": "classic",
        "session_timeout": TIMEOUT_MS,
        "rebalance_timeout": TIMEOUT_MS,
        "protocol_type": "consumer",
        "protocols": [{"name": "range", "metadata": subscription}],
    }
    joined = node.measure(ApiKey.JOIN_GROUP, "all topics", join, version=JOIN_WITHOUT_ID_UNTIL)

    member = {"group_id": "classic", "member_id": joined.member_id}
    generation = member | {"generation_id": joined.generation_id}
    owned = encode_assignment({topic.name: topic.partitions for topic in node.topics}, version=0)
    sync = {
        "protocol_type": "consumer",
        "protocol_name": "range",
        "assignments": [{"member_id": joined.member_id, "assignment": owned}],
    }
    node.measure(ApiKey.SYNC_GROUP, "all partitions", generation | sync)
    node.measure(ApiKey.HEARTBEAT, "", generation)
    leave = {"group_id": "classic", "members": [{"member_id": joined.member_id}]}
    node.measure(ApiKey.LEAVE_GROUP, "", leave)


class _Members:
    """The members of one group whose coordinator computes the assignment."""

    def __init__(self, node: SweptNode, api: ApiKey, group_id: str) -> None:
        self._node = node
        self._api = api
        self._group_id = group_id
        self._epochs: dict[str, int] = {}

    def join(self, member_id: str, fields: Mapping[str, Any]) -> None:
        """Join, and send heartbeats until the member has an assignment."""
        responses = [self.heartbeat(member_id, fields)]

        def is_assigned() -> bool:
            responses.append(self.heartbeat(member_id, {}))
            return any(map(_has_assignment, responses))

        wait_until(is_assigned, what=f"an assignment for {member_id}", timeout_s=60)

    def heartbeat(self, member_id: str, fields: Mapping[str, Any]) -> Fields:
        epoch = self._epochs.get(member_id, 0)
        member = {"group_id": self._group_id, "member_id": member_id, "member_epoch": epoch}
        response = self._node.ask(self._api, member | dict(fields))
        self._epochs[member_id] = response.member_epoch
        return response

    def leave(self) -> None:
        for member_id in self._epochs:
            self.heartbeat(member_id, {"member_epoch": LEAVING})


def _has_assignment(response: Fields) -> bool:
    fields = vars(response)
    assignment = fields.get("assignment")
    return bool(fields.get("active_tasks") or (assignment and assignment.topic_partitions))


def consumer_group(node: SweptNode) -> None:
    api = ApiKey.CONSUMER_GROUP_HEARTBEAT
    members = _Members(node, api, "consumer")
    join = {"rebalance_timeout": TIMEOUT_MS, "topic_partitions": []}
    with node.measuring(api, "a member joins with all topics"):
        members.join("first", join | {"subscribed_topic_names": node.names})
    with node.measuring(api, "one with another subscription"):
        members.heartbeat("second", join | {"subscribed_topic_names": node.names[1:]})
        members.heartbeat("first", {"topic_partitions": node.each_partition(key="topic_id")})
    with node.measuring(api, "one with a regular expression"):
        members.heartbeat("third", join | {"subscribed_topic_regex": "topic-.*"})
    node.measure(ApiKey.CONSUMER_GROUP_DESCRIBE, "that group", {"group_ids": ["consumer"]})
    with node.measuring(api, "all leave"):
        members.leave()


def share_group(node: SweptNode) -> None:
    api = ApiKey.SHARE_GROUP_HEARTBEAT
    group = {"group_id": "share"}
    starts = node.each_partition(
        lambda index: {"partition_index": index, "start_offset": 0}, key="topic_name"
    )
    node.insist(ApiKey.ALTER_SHARE_GROUP_OFFSETS, group | {"topics": starts[1:2]})
    node.measure(ApiKey.ALTER_SHARE_GROUP_OFFSETS, "all partitions", group | {"topics": starts})

    members = _Members(node, api, "share")
    with node.measuring(api, "a member joins with all topics"):
        members.join("first", {"subscribed_topic_names": node.names})
    with node.measuring(api, "one with another subscription"):
        members.join("second", {"subscribed_topic_names": node.names[1:]})
    node.measure(ApiKey.SHARE_GROUP_DESCRIBE, "that group", {"group_ids": ["share"]})
    _share_session(node, group | {"member_id": "first"})
    with node.measuring(api, "all leave"):
        members.leave()

    everything = {"groups": [group | {"topics": None}]}
    node.measure(ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS, "all partitions", everything)
    named = [{"topic_name": name} for name in node.names]
    node.measure(ApiKey.DELETE_SHARE_GROUP_OFFSETS, "all topics", group | {"topics": named})


def _share_session(node: SweptNode, member: dict[str, Any]) -> None:
    count = node.size.partitions // 20  # Java's consumer takes 500 records at a time.
    fetch = {
        "max_wait": TIMEOUT_MS,
        "min_bytes": 1,
        "max_bytes": 2**25,
        "max_records": count,
        "batch_size": count,
        "topics": node.each_partition(lambda index: {"partition_index": index}, key="topic_id"),
    }
    fetched = node.measure(ApiKey.SHARE_FETCH, "all partitions", member | fetch)

    def accepted(partition: Fields) -> dict[str, Any]:
        batches = [
            {
                "first_offset": acquired.first_offset,
                "last_offset": acquired.last_offset,
                "acknowledge_types": [ACCEPT],
            }
            for acquired in partition.acquired_records
        ]
        return {"partition_index": partition.partition_index, "acknowledgement_batches": batches}

    topics = [
        {
            "topic_id": topic.topic_id,
            "partitions": [accepted(each) for each in topic.partitions if each.acquired_records],
        }
        for topic in fetched.responses
    ]
    last = {"share_session_epoch": LEAVING, "topics": topics}
    node.measure(ApiKey.SHARE_ACKNOWLEDGE, "the end of that session", member | last)


def share_states(node: SweptNode) -> None:
    """Send what brokers send each other for a share group."""

    def request(**fields: Any) -> dict[str, Any]:
        topics = node.each_partition(lambda index: {"partition": index, **fields}, key="topic_id")
        return {"group_id": "states", "topics": topics}

    for api, fields in (
        (ApiKey.INITIALIZE_SHARE_GROUP_STATE, request(state_epoch=1, start_offset=0)),
        (ApiKey.READ_SHARE_GROUP_STATE, request()),
        (ApiKey.WRITE_SHARE_GROUP_STATE, request(state_epoch=1, start_offset=1)),
        (ApiKey.READ_SHARE_GROUP_STATE_SUMMARY, request()),
        (ApiKey.DELETE_SHARE_GROUP_STATE, request()),
    ):
        node.measure(api, "all partitions", fields)


def streams_group(node: SweptNode) -> None:
    """Run an application with a subtopology for every tenth topic, the wide one among them."""
    api = ApiKey.STREAMS_GROUP_HEARTBEAT
    subtopologies = [
        {"subtopology_id": str(number), "source_topics": [name]}
        for number, name in enumerate(node.names[::10])
    ]
    join = {
        "rebalance_timeout": TIMEOUT_MS,
        "topology": {"epoch": 0, "subtopologies": subtopologies},
        "active_tasks": [],
        "standby_tasks": [],
        "warmup_tasks": [],
    }
    members = _Members(node, api, "streams")
    with node.measuring(api, "a member joins"):
        members.join("first", join | {"process_id": "first"})
    with node.measuring(api, "a second one"):
        members.heartbeat("second", join | {"process_id": "second"})

    described = [
        {
            "subtopology_id": each["subtopology_id"],
            "nodes": [{"name": "source", "node_type": 1, "source_topics": each["source_topics"]}],
        }
        for each in subtopologies
    ]
    update = {"group_id": "streams", "member_id": "first", "topology_epoch": 0}
    node.measure(
        ApiKey.STREAMS_GROUP_TOPOLOGY_DESCRIPTION_UPDATE,
        "",
        update | {"topology_description": {"subtopologies": described}},
    )
    node.measure(ApiKey.STREAMS_GROUP_DESCRIBE, "that group", {"group_ids": ["streams"]})
    with node.measuring(api, "all leave"):
        members.leave()


def transactions(node: SweptNode) -> None:
    """Give each group's application a transactional id, and commit to all partitions at once."""
    node.insist(ApiKey.FIND_COORDINATOR, {"key_type": TRANSACTION_KEYS, "coordinator_keys": ["t"]})
    node.insist(ApiKey.LIST_TRANSACTIONS, {})
    begin = {"transaction_timeout": TIMEOUT_MS}
    _pipeline(
        node, ApiKey.INIT_PRODUCER_ID, [begin | {"transactional_id": name} for name in node.groups]
    )
    given = node.measure(ApiKey.INIT_PRODUCER_ID, "", begin | {"transactional_id": "all"})
    producer = {"producer_id": given.producer_id, "producer_epoch": given.producer_epoch}
    transaction = {"transactional_id": "all", **producer}

    added = transaction | {"topics": node.each_partition()}
    node.measure(ApiKey.ADD_PARTITIONS_TO_TXN, "all partitions", {"transactions": [added]})
    node.measure(ApiKey.ADD_OFFSETS_TO_TXN, "", transaction | {"group_id": "all"})
    offsets = {"group_id": "all", "topics": node.each_partition(_offset, key="topic_id")}
    node.measure(ApiKey.TXN_OFFSET_COMMIT, "all partitions", transaction | offsets)
    node.measure(ApiKey.LIST_TRANSACTIONS, "all", {})
    node.measure(ApiKey.DESCRIBE_TRANSACTIONS, "all", {"transactional_ids": ["all", *node.groups]})
    node.measure(ApiKey.END_TXN, "all partitions", transaction | {"committed": True})

    marker = {
        "producer_id": given.producer_id + 1,
        "topics": node.each_partition(array="partition_indexes"),
    }
    node.measure(
        ApiKey.WRITE_TXN_MARKERS,
        "all partitions",
        {"markers": [marker]},
        expected=[ErrorCode.request_timed_out],
    )


def delete_groups(node: SweptNode) -> None:
    partitions = node.each_partition(lambda index: {"partition_index": index})
    node.measure(ApiKey.OFFSET_DELETE, "all partitions", {"group_id": "all", "topics": partitions})
    # The other half loses its offsets when the topics are deleted.
    node.measure(ApiKey.DELETE_GROUPS, "half of all groups", {"groups_names": node.groups[::2]})
