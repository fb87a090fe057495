"""The sweep's requests about nodes, users and the quorum."""

from __future__ import annotations

from typing import Any, Final
from uuid import UUID, uuid4

from benchmarks.sweep_node import NODE_ID, SweptNode
from benchmarks.sweep_topics import creation_requests
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import METADATA_TOPIC
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields, encode_request
from raftlog.base.protocol.principals import ANONYMOUS, encode_principal

OTHER_ID: Final = 2  # A broker that the sweep pretends to be.
SCRAM_SHA_256: Final = 1
LOOPBACK: Final = bytes((127, 0, 0, 1))
_SOFTWARE: Final = {"client_software_name": "sweep", "client_software_version": "1"}


def other_broker(node: SweptNode) -> None:
    """Register a broker that leads as many partitions as the real one, and let it fail."""
    cluster_id = node.ask(ApiKey.DESCRIBE_CLUSTER, {}).cluster_id
    directory_id = uuid4()
    features = [
        {
            "name": feature.name,
            "min_supported_version": feature.min_version,
            "max_supported_version": feature.max_version,
        }
        for feature in node.ask(ApiKey.API_VERSIONS, _SOFTWARE).supported_features
    ]
    registration = {
        "broker_id": OTHER_ID,
        "cluster_id": cluster_id,
        "incarnation_id": uuid4(),
        # No listener, so that the real broker tries no address.
        "listeners": [],
        "features": features,
        "log_dirs": [directory_id],
    }
    epoch = node.measure(ApiKey.BROKER_REGISTRATION, "", registration).broker_epoch
    broker = {"broker_id": OTHER_ID, "broker_epoch": epoch}
    heartbeat = broker | {"current_metadata_offset": epoch}
    node.ask(ApiKey.BROKER_HEARTBEAT, heartbeat)

    partitions = _create_topics_of_other_broker(node)
    _report_partitions(node, broker, partitions, directory_id=directory_id)
    node.measure(ApiKey.BROKER_HEARTBEAT, "a fencing", heartbeat | {"want_fence": True})
    node.measure(ApiKey.RAFTLOG_READ_HISTORY, "after that", {})
    node.measure(ApiKey.UNREGISTER_BROKER, "", {"broker_id": OTHER_ID})


def _create_topics_of_other_broker(node: SweptNode) -> dict[UUID, range]:
    """Create them in an envelope, as that broker would. Return their partitions by topic id."""
    counts = node.size.partition_counts("other")
    topics = [
        {
            "name": name,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": [
                {"partition_index": index, "broker_ids": [OTHER_ID]} for index in range(count)
            ],
        }
        for name, count in counts.items()
    ]
    sender = {"request_principal": encode_principal(ANONYMOUS), "client_host_address": LOOPBACK}
    with node.measuring(ApiKey.ENVELOPE, "CreateTopics with assignments, twice"):
        for request in creation_requests(topics):
            inner = encode_request(ApiKey.CREATE_TOPICS, 7, 1, "sweep", request)
            node.ask(ApiKey.ENVELOPE, sender | {"request_data": inner})
    described: Fields = node.insist(
        ApiKey.METADATA,
        {"topics": [{"name": name} for name in counts], "allow_auto_topic_creation": False},
        expected=[ErrorCode.listener_not_found],
    )
    return {topic.topic_id: range(counts[topic.name]) for topic in described.topics}


def _report_partitions(
    node: SweptNode,
    broker: dict[str, Any],
    partitions: dict[UUID, range],
    *,
    directory_id: UUID,
) -> None:
    def topics(**fields: Any) -> list[dict[str, Any]]:
        return [
            {
                "topic_id": topic_id,
                "partitions": [{"partition_index": index, **fields} for index in indexes],
            }
            for topic_id, indexes in partitions.items()
        ]

    logs = [
        {"topic_id": topic_id, "partition_index": index}
        for topic_id, indexes in partitions.items()
        for index in indexes
    ]
    first_id = next(iter(partitions))
    for api, what, fields in (
        (
            ApiKey.ALTER_PARTITION,
            "all partitions",
            {"topics": topics(new_isr_with_epochs=[broker])},
        ),
        (
            ApiKey.ASSIGN_REPLICAS_TO_DIRS,
            "all partitions",
            {"directories": [{"id_": directory_id, "topics": topics()}]},
        ),
        (ApiKey.RAFTLOG_REPORT_LOG_ENDS, "all partitions", {"logs": logs}),
        (ApiKey.RAFTLOG_REPORT_LINKS, "", {"links": [{"target_id": NODE_ID}]}),
        (ApiKey.ALLOCATE_PRODUCER_IDS, "", {}),
    ):
        node.measure(api, what, broker | fields)
    hand_over = {"topic_id": first_id, "successor_id": NODE_ID}
    node.measure(ApiKey.RAFTLOG_HAND_OVER, "", broker | hand_over, expected=ErrorCode)


def users(node: SweptNode) -> None:
    """Give each group's application a user with a quota."""
    credential = {
        "mechanism": SCRAM_SHA_256,
        "iterations": 4096,
        "salt": b"salt",
        "salted_password": bytes(32),
    }
    upsertions = [{"name": name, **credential} for name in node.groups]
    node.measure(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, "all users", {"upsertions": upsertions})
    node.measure(ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, "all users", {"users": None})
    entries = [
        {
            "entity": [{"entity_type": "user", "entity_name": name}],
            "ops": [{"key": "producer_byte_rate", "value": 1e6}],
        }
        for name in node.groups
    ]
    node.measure(ApiKey.ALTER_CLIENT_QUOTAS, "all users", {"entries": entries})
    node.measure(ApiKey.DESCRIBE_CLIENT_QUOTAS, "all users", {})


def requests_of_fixed_size(node: SweptNode) -> None:
    """Send the requests that name no topics, groups or producers.

    The node refuses some of them, because they need a login, a second voter or a snapshot.
    """
    quorum = [{"topic_name": METADATA_TOPIC, "partitions": [{"partition_index": 0}]}]
    voter = {"voter_id": OTHER_ID, "voter_directory_id": uuid4(), "cluster_id": "other"}
    requests: dict[ApiKey, dict[str, Any]] = {
        ApiKey.API_VERSIONS: _SOFTWARE,
        ApiKey.DESCRIBE_CLUSTER: {},
        ApiKey.DESCRIBE_QUORUM: {"topics": quorum},
        ApiKey.UPDATE_FEATURES: {"validate_only": True},
        ApiKey.GET_TELEMETRY_SUBSCRIPTIONS: {},
        ApiKey.PUSH_TELEMETRY: {},
        ApiKey.CREATE_DELEGATION_TOKEN: {},
        ApiKey.RENEW_DELEGATION_TOKEN: {},
        ApiKey.EXPIRE_DELEGATION_TOKEN: {},
        ApiKey.DESCRIBE_DELEGATION_TOKEN: {},
        ApiKey.ADD_RAFT_VOTER: voter,
        ApiKey.REMOVE_RAFT_VOTER: voter,
        ApiKey.UPDATE_RAFT_VOTER: voter,
        ApiKey.FETCH_SNAPSHOT: {},
        ApiKey.CONTROLLER_REGISTRATION: {"controller_id": OTHER_ID, "incarnation_id": uuid4()},
        ApiKey.UNREGISTER_CONTROLLER: {"controller_id": OTHER_ID},
        ApiKey.RAFTLOG_COMPARE_CLOCKS: {"node_id": OTHER_ID},
        ApiKey.SASL_HANDSHAKE: {"mechanism": "PLAIN"},
        ApiKey.SASL_AUTHENTICATE: {},
    }
    for api, fields in requests.items():
        node.measure(api, "", fields, expected=ErrorCode)
