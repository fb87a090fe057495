"""One request for each API and each way to be allowed to send it.

Every case has a topic, a group and a transactional id of its own, so that no request changes the
answer to another.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raftlog.base.protocol.acls import CLUSTER_NAME, Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch

TOPIC = ResourceType.TOPIC
GROUP = ResourceType.GROUP
CLUSTER = ResourceType.CLUSTER
TRANSACTION = ResourceType.TRANSACTIONAL_ID
O = Operation  # noqa: E741


class Names(NamedTuple):
    """The resources of a case. The topic `missing` does not exist."""

    topic: str
    topic_id: uuid.UUID
    group: str
    transaction: str
    missing: str


class Case(NamedTuple):
    """`needs` are the permissions that the request needs together.

    With `for_all_topics`, those for topics count for all topics.
    """

    name: str
    api_key: ApiKey
    version: int
    fields: Callable[[Names], dict[str, Any]]
    needs: tuple[tuple[ResourceType, Operation], ...]
    is_for_controller: bool = False
    for_all_topics: bool = False


def records() -> bytes:
    return encode_batch([Record(0, 1_700_000_000_000, b"key", b"value", ())])


def produce(**topic: Any) -> dict[str, Any]:
    data = {**topic, "partition_data": [{"index": 0, "records": records()}]}
    return {"transactional_id": None, "acks": 1, "timeout": 5000, "topic_data": [data]}


def fetch(**topic: Any) -> dict[str, Any]:
    partition = {
        "partition": 0,
        "fetch_offset": 0,
        "partition_max_bytes": 1000,
        "current_leader_epoch": -1,
        "log_start_offset": -1,
    }
    limits = {
        "max_wait": 0,
        "min_bytes": 0,
        "max_bytes": 1000,
        "isolation_level": 0,
        "session_id": 0,
        "session_epoch": -1,
    }
    return {
        **limits,
        "topics": [{**topic, "partitions": [partition]}],
        "forgotten_topics_data": [],
        "rack_id": "",
    }


def commit(**topic: Any) -> dict[str, Any]:
    partition = {
        "partition_index": 0,
        "committed_offset": 1,
        "committed_leader_epoch": -1,
        "committed_metadata": "",
    }
    return {**topic, "partitions": [partition]}


def join_streams(group: str, source: str, *changelogs: str) -> dict[str, Any]:
    """Let a member with an application of one part join a streams group."""
    nothing = {
        "source_topic_regex": [],
        "repartition_sink_topics": [],
        "repartition_source_topics": [],
        "copartition_groups": [],
    }
    internal = [
        {"name": name, "partitions": 0, "replication_factor": 1, "topic_configs": []}
        for name in changelogs
    ]
    topology = {
        "epoch": 0,
        "subtopologies": [
            {
                "subtopology_id": "0",
                "source_topics": [source],
                "state_changelog_topics": internal,
                **nothing,
            }
        ],
    }
    tasks = {
        "active_tasks": [],
        "standby_tasks": [],
        "warmup_tasks": [],
        "client_tags": [],
        "task_offsets": None,
        "task_end_offsets": None,
    }
    member = {
        "member_id": "kafka-member",
        "member_epoch": 0,
        "process_id": "p",
        "endpoint_information_epoch": 0,
        "rebalance_timeout": 300_000,
    }
    return {"group_id": group, "topology": topology, **member, **tasks}


def config(kind: int, name: str, key: str, value: str, **operation: int) -> dict[str, Any]:
    changes = [{"name": key, "value": value, **operation}]
    return {
        "resources": [{"resource_type": kind, "resource_name": name, "configs": changes}],
        "validate_only": False,
    }


def described(kind: int, name: str, *keys: str) -> dict[str, Any]:
    return {
        "resources": [
            {"resource_type": kind, "resource_name": name, "configuration_keys": list(keys)}
        ]
    }


def new_topic(name: str) -> dict[str, Any]:
    topic = {
        "name": name,
        "num_partitions": 1,
        "replication_factor": 1,
        "assignments": [],
        "configs": [],
    }
    return {"topics": [topic], "timeout": 10_000, "validate_only": False}


ANY_ACL: Final = {
    "resource_type_filter": 3,
    "resource_name_filter": "nobody",
    "pattern_type_filter": 3,
    "operation": 1,
    "permission_type": 1,
}
ACL: Final = {
    "resource_type": 3,
    "resource_name": "g",
    "resource_pattern_type": 3,
    "principal": "User:nobody",
    "host": "*",
    "operation": 3,
}
NO_BROKER: Final = 77
NO_DESCRIPTION: Final[dict[str, Any]] = {"subtopologies": [], "global_stores": []}

CASES: Final = (
    # Records
    Case("produce", ApiKey.PRODUCE, 12, lambda n: produce(name=n.topic), ((TOPIC, O.WRITE),)),
    Case(
        "produce-by-id",
        ApiKey.PRODUCE,
        13,
        lambda n: produce(topic_id=n.topic_id),
        ((TOPIC, O.WRITE),),
    ),
    Case(
        "produce-to-missing",
        ApiKey.PRODUCE,
        12,
        lambda n: produce(name=n.missing),
        ((TOPIC, O.WRITE),),
    ),
    Case(
        "fetch",
        ApiKey.FETCH,
        12,
        lambda n: fetch(topic=n.topic) | {"replica_id": -1},
        ((TOPIC, O.READ),),
    ),
    Case("fetch-by-id", ApiKey.FETCH, 17, lambda n: fetch(topic_id=n.topic_id), ((TOPIC, O.READ),)),
    Case(
        "fetch-as-follower",
        ApiKey.FETCH,
        12,
        lambda n: fetch(topic=n.topic) | {"replica_id": NO_BROKER},
        ((CLUSTER, O.CLUSTER_ACTION),),
    ),
    Case(
        "list-offsets",
        ApiKey.LIST_OFFSETS,
        9,
        lambda n: {
            "replica_id": -1,
            "isolation_level": 0,
            "topics": [
                {
                    "name": n.topic,
                    "partitions": [
                        {"partition_index": 0, "current_leader_epoch": -1, "timestamp": -1}
                    ],
                }
            ],
        },
        ((TOPIC, O.DESCRIBE),),
    ),
    Case(
        "delete-records",
        ApiKey.DELETE_RECORDS,
        2,
        lambda n: {
            "topics": [{"name": n.topic, "partitions": [{"partition_index": 0, "offset": 0}]}],
            "timeout": 5000,
        },
        ((TOPIC, O.DELETE),),
    ),
    Case(
        "offset-for-leader-epoch",
        ApiKey.OFFSET_FOR_LEADER_EPOCH,
        4,
        lambda n: {
            "replica_id": -1,
            "topics": [
                {
                    "topic": n.topic,
                    "partitions": [{"partition": 0, "current_leader_epoch": -1, "leader_epoch": 0}],
                }
            ],
        },
        ((TOPIC, O.DESCRIBE),),
    ),
    Case(
        "offset-for-leader-epoch-as-follower",
        ApiKey.OFFSET_FOR_LEADER_EPOCH,
        4,
        lambda n: {
            "replica_id": NO_BROKER,
            "topics": [
                {
                    "topic": n.topic,
                    "partitions": [{"partition": 0, "current_leader_epoch": -1, "leader_epoch": 0}],
                }
            ],
        },
        ((CLUSTER, O.CLUSTER_ACTION),),
    ),
    Case(
        "describe-producers",
        ApiKey.DESCRIBE_PRODUCERS,
        0,
        lambda n: {"topics": [{"name": n.topic, "partition_indexes": [0]}]},
        ((TOPIC, O.READ),),
    ),
    # Metadata
    Case(
        "metadata",
        ApiKey.METADATA,
        12,
        lambda n: {
            "topics": [{"name": n.topic}],
            "allow_auto_topic_creation": False,
            "include_topic_authorized_operations": True,
        },
        ((TOPIC, O.DESCRIBE),),
    ),
    Case(
        "metadata-by-id",
        ApiKey.METADATA,
        12,
        lambda n: {
            "topics": [{"topic_id": n.topic_id, "name": None}],
            "allow_auto_topic_creation": False,
            "include_topic_authorized_operations": True,
        },
        ((TOPIC, O.DESCRIBE),),
    ),
    Case(
        "metadata-of-all",
        ApiKey.METADATA,
        12,
        lambda n: {"topics": None, "include_topic_authorized_operations": True},
        ((TOPIC, O.DESCRIBE),),
    ),
    Case(
        "metadata-of-all-v0", ApiKey.METADATA, 0, lambda n: {"topics": []}, ((TOPIC, O.DESCRIBE),)
    ),
    Case(
        "metadata-v0",
        ApiKey.METADATA,
        0,
        lambda n: {"topics": [{"name": n.topic}]},
        ((TOPIC, O.DESCRIBE),),
    ),
    Case(
        "metadata-of-missing",
        ApiKey.METADATA,
        12,
        lambda n: {"topics": [{"name": n.missing}], "allow_auto_topic_creation": False},
        ((TOPIC, O.DESCRIBE),),
    ),
    Case(
        "metadata-that-creates",
        ApiKey.METADATA,
        12,
        lambda n: {"topics": [{"name": n.missing}], "allow_auto_topic_creation": True},
        ((TOPIC, O.DESCRIBE), (TOPIC, O.CREATE)),
    ),
    Case(
        "metadata-with-cluster-operations",
        ApiKey.METADATA,
        9,
        lambda n: {"topics": [], "include_cluster_authorized_operations": True},
        ((CLUSTER, O.DESCRIBE),),
    ),
    Case(
        "describe-cluster",
        ApiKey.DESCRIBE_CLUSTER,
        1,
        lambda n: {"include_cluster_authorized_operations": True},
        ((CLUSTER, O.DESCRIBE),),
    ),
    Case(
        "describe-topic-partitions",
        ApiKey.DESCRIBE_TOPIC_PARTITIONS,
        0,
        lambda n: {
            "topics": [{"name": n.topic}, {"name": n.missing}],
            "response_partition_limit": 2000,
            "cursor": None,
        },
        ((TOPIC, O.DESCRIBE),),
    ),
    Case(
        "describe-all-topic-partitions",
        ApiKey.DESCRIBE_TOPIC_PARTITIONS,
        0,
        lambda n: {"topics": [], "response_partition_limit": 2000, "cursor": None},
        ((TOPIC, O.DESCRIBE),),
    ),
    # Groups
    Case(
        "find-coordinator",
        ApiKey.FIND_COORDINATOR,
        4,
        lambda n: {"key_type": 0, "coordinator_keys": [n.group]},
        ((GROUP, O.DESCRIBE),),
    ),
    Case(
        "find-coordinator-v3",
        ApiKey.FIND_COORDINATOR,
        3,
        lambda n: {"key_type": 0, "key": n.group},
        ((GROUP, O.DESCRIBE),),
    ),
    Case(
        "find-transaction-coordinator",
        ApiKey.FIND_COORDINATOR,
        4,
        lambda n: {"key_type": 1, "coordinator_keys": [n.transaction]},
        ((TRANSACTION, O.DESCRIBE),),
    ),
    Case(
        "join-group",
        ApiKey.JOIN_GROUP,
        9,
        lambda n: {
            "group_id": n.group,
            "session_timeout": 10_000,
            "rebalance_timeout": 10_000,
            "member_id": "",
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": b""}],
        },
        ((GROUP, O.READ),),
    ),
    Case(
        "sync-group",
        ApiKey.SYNC_GROUP,
        5,
        lambda n: {
            "group_id": n.group,
            "generation_id": 1,
            "member_id": "m",
            "protocol_type": "consumer",
            "protocol_name": "range",
            "assignments": [],
        },
        ((GROUP, O.READ),),
    ),
    Case(
        "heartbeat",
        ApiKey.HEARTBEAT,
        4,
        lambda n: {"group_id": n.group, "generation_id": 1, "member_id": "m"},
        ((GROUP, O.READ),),
    ),
    Case(
        "leave-group",
        ApiKey.LEAVE_GROUP,
        5,
        lambda n: {"group_id": n.group, "members": [{"member_id": "m"}]},
        ((GROUP, O.READ),),
    ),
    Case(
        "offset-commit",
        ApiKey.OFFSET_COMMIT,
        9,
        lambda n: {
            "group_id": n.group,
            "member_id": "",
            "generation_id_or_member_epoch": -1,
            "topics": [commit(name=n.topic)],
        },
        ((GROUP, O.READ), (TOPIC, O.READ)),
    ),
    Case(
        "offset-commit-by-id",
        ApiKey.OFFSET_COMMIT,
        10,
        lambda n: {
            "group_id": n.group,
            "member_id": "",
            "generation_id_or_member_epoch": -1,
            "topics": [commit(topic_id=n.topic_id)],
        },
        ((GROUP, O.READ), (TOPIC, O.READ)),
    ),
    Case(
        "offset-fetch",
        ApiKey.OFFSET_FETCH,
        9,
        lambda n: {
            "groups": [
                {"group_id": n.group, "topics": [{"name": n.topic, "partition_indexes": [0]}]}
            ],
            "require_stable": False,
        },
        ((GROUP, O.DESCRIBE), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "offset-fetch-by-id",
        ApiKey.OFFSET_FETCH,
        10,
        lambda n: {
            "groups": [
                {
                    "group_id": n.group,
                    "topics": [{"topic_id": n.topic_id, "partition_indexes": [0]}],
                }
            ],
            "require_stable": False,
        },
        ((GROUP, O.DESCRIBE), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "offset-fetch-v7",
        ApiKey.OFFSET_FETCH,
        7,
        lambda n: {
            "group_id": n.group,
            "topics": [{"name": n.topic, "partition_indexes": [0]}],
            "require_stable": False,
        },
        ((GROUP, O.DESCRIBE), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "offset-fetch-v1",
        ApiKey.OFFSET_FETCH,
        1,
        lambda n: {"group_id": n.group, "topics": [{"name": n.topic, "partition_indexes": [0]}]},
        ((GROUP, O.DESCRIBE), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "offset-fetch-of-all",
        ApiKey.OFFSET_FETCH,
        9,
        lambda n: {"groups": [{"group_id": n.group, "topics": None}], "require_stable": False},
        ((GROUP, O.DESCRIBE), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "offset-delete",
        ApiKey.OFFSET_DELETE,
        0,
        lambda n: {
            "group_id": n.group,
            "topics": [{"name": n.topic, "partitions": [{"partition_index": 0}]}],
        },
        ((GROUP, O.DELETE), (TOPIC, O.READ)),
    ),
    Case(
        "describe-groups",
        ApiKey.DESCRIBE_GROUPS,
        5,
        lambda n: {"groups": [n.group], "include_authorized_operations": True},
        ((GROUP, O.DESCRIBE),),
    ),
    Case(
        "list-groups",
        ApiKey.LIST_GROUPS,
        5,
        lambda n: {"states_filter": [], "types_filter": []},
        ((GROUP, O.DESCRIBE),),
    ),
    Case(
        "delete-groups",
        ApiKey.DELETE_GROUPS,
        2,
        lambda n: {"groups_names": [n.group]},
        ((GROUP, O.DELETE),),
    ),
    Case(
        "consumer-group-heartbeat",
        ApiKey.CONSUMER_GROUP_HEARTBEAT,
        1,
        lambda n: {
            "group_id": n.group,
            "member_id": "kafka-member",
            "member_epoch": 5,
            "subscribed_topic_names": [n.topic],
            "topic_partitions": [],
        },
        ((GROUP, O.READ), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "consumer-group-describe",
        ApiKey.CONSUMER_GROUP_DESCRIBE,
        1,
        lambda n: {"group_ids": [n.group], "include_authorized_operations": True},
        ((GROUP, O.DESCRIBE), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "share-group-heartbeat",
        ApiKey.SHARE_GROUP_HEARTBEAT,
        1,
        lambda n: {
            "group_id": n.group,
            "member_id": "kafka-member",
            "member_epoch": 5,
            "rack_id": None,
            "subscribed_topic_names": [n.topic],
        },
        ((GROUP, O.READ), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "share-group-describe",
        ApiKey.SHARE_GROUP_DESCRIBE,
        1,
        lambda n: {"group_ids": [n.group], "include_authorized_operations": True},
        ((GROUP, O.DESCRIBE),),
    ),
    Case(
        "streams-group-heartbeat",
        ApiKey.STREAMS_GROUP_HEARTBEAT,
        1,
        lambda n: join_streams(n.group, n.topic),
        ((GROUP, O.READ), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "streams-group-heartbeat-that-creates",
        ApiKey.STREAMS_GROUP_HEARTBEAT,
        1,
        lambda n: join_streams(n.group, n.topic, n.missing),
        ((GROUP, O.READ), (TOPIC, O.DESCRIBE), (CLUSTER, O.CREATE)),
        for_all_topics=True,
    ),
    Case(
        "streams-group-describe",
        ApiKey.STREAMS_GROUP_DESCRIBE,
        1,
        lambda n: {
            "group_ids": [n.group],
            "include_authorized_operations": True,
            "include_topology_description": False,
        },
        ((GROUP, O.DESCRIBE), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "streams-group-topology-description-update",
        ApiKey.STREAMS_GROUP_TOPOLOGY_DESCRIPTION_UPDATE,
        0,
        lambda n: {
            "group_id": n.group,
            "member_id": "kafka-member",
            "topology_epoch": 0,
            "topology_description": NO_DESCRIPTION,
        },
        ((GROUP, O.READ),),
    ),
    Case(
        "describe-share-group-offsets",
        ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS,
        1,
        lambda n: {
            "groups": [
                {"group_id": n.group, "topics": [{"topic_name": n.topic, "partitions": [0]}]}
            ]
        },
        ((GROUP, O.DESCRIBE), (TOPIC, O.DESCRIBE)),
    ),
    Case(
        "alter-share-group-offsets",
        ApiKey.ALTER_SHARE_GROUP_OFFSETS,
        0,
        lambda n: {
            "group_id": n.group,
            "topics": [
                {"topic_name": n.topic, "partitions": [{"partition_index": 0, "start_offset": 0}]}
            ],
        },
        ((GROUP, O.READ), (TOPIC, O.READ)),
    ),
    Case(
        "delete-share-group-offsets",
        ApiKey.DELETE_SHARE_GROUP_OFFSETS,
        0,
        lambda n: {"group_id": n.group, "topics": [{"topic_name": n.topic}]},
        ((GROUP, O.DELETE), (TOPIC, O.READ)),
    ),
    Case(
        "read-share-group-state-summary",
        ApiKey.READ_SHARE_GROUP_STATE_SUMMARY,
        1,
        lambda n: {
            "group_id": n.group,
            "topics": [
                {
                    "topic_id": uuid.UUID(int=1234),
                    "partitions": [{"partition": 0, "leader_epoch": 0}],
                }
            ],
        },
        ((CLUSTER, O.CLUSTER_ACTION),),
    ),
    Case(
        "find-share-coordinator",
        ApiKey.FIND_COORDINATOR,
        6,
        lambda n: {"key_type": 2, "coordinator_keys": ["not a key"]},
        ((CLUSTER, O.CLUSTER_ACTION),),
    ),
    # Producers and transactions
    Case(
        "init-producer-id",
        ApiKey.INIT_PRODUCER_ID,
        5,
        lambda n: {
            "transactional_id": None,
            "transaction_timeout": 1000,
            "producer_id": -1,
            "producer_epoch": -1,
        },
        ((TOPIC, O.WRITE),),
    ),
    Case(
        "init-producer-id-by-cluster",
        ApiKey.INIT_PRODUCER_ID,
        5,
        lambda n: {
            "transactional_id": None,
            "transaction_timeout": 1000,
            "producer_id": -1,
            "producer_epoch": -1,
        },
        ((CLUSTER, O.IDEMPOTENT_WRITE),),
    ),
    Case(
        "init-transactional-producer",
        ApiKey.INIT_PRODUCER_ID,
        5,
        lambda n: {
            "transactional_id": n.transaction,
            "transaction_timeout": 1000,
            "producer_id": -1,
            "producer_epoch": -1,
        },
        ((TRANSACTION, O.WRITE),),
    ),
    Case(
        "add-partitions-to-txn",
        ApiKey.ADD_PARTITIONS_TO_TXN,
        3,
        lambda n: {
            "v3_and_below_transactional_id": n.transaction,
            "v3_and_below_producer_id": 12345,
            "v3_and_below_producer_epoch": 0,
            "v3_and_below_topics": [{"name": n.topic, "partitions": [0]}],
        },
        ((TRANSACTION, O.WRITE), (TOPIC, O.WRITE)),
    ),
    Case(
        "add-offsets-to-txn",
        ApiKey.ADD_OFFSETS_TO_TXN,
        4,
        lambda n: {
            "transactional_id": n.transaction,
            "producer_id": 12345,
            "producer_epoch": 0,
            "group_id": n.group,
        },
        ((TRANSACTION, O.WRITE), (GROUP, O.READ)),
    ),
    Case(
        "end-txn",
        ApiKey.END_TXN,
        4,
        lambda n: {
            "transactional_id": n.transaction,
            "producer_id": 12345,
            "producer_epoch": 0,
            "committed": False,
        },
        ((TRANSACTION, O.WRITE),),
    ),
    Case(
        "txn-offset-commit",
        ApiKey.TXN_OFFSET_COMMIT,
        3,
        lambda n: {
            "transactional_id": n.transaction,
            "group_id": n.group,
            "producer_id": 12345,
            "producer_epoch": 0,
            "generation_id_or_member_epoch": 5,
            "member_id": "m",
            "topics": [commit(name=n.topic)],
        },
        ((TRANSACTION, O.WRITE), (GROUP, O.READ), (TOPIC, O.READ)),
    ),
    Case(
        "write-txn-markers",
        ApiKey.WRITE_TXN_MARKERS,
        1,
        lambda n: {
            "markers": [
                {
                    "producer_id": 12345,
                    "producer_epoch": 0,
                    "transaction_result": False,
                    "coordinator_epoch": 0,
                    "topics": [{"name": n.missing, "partition_indexes": [0]}],
                }
            ]
        },
        ((CLUSTER, O.CLUSTER_ACTION),),
    ),
    Case(
        "describe-transactions",
        ApiKey.DESCRIBE_TRANSACTIONS,
        0,
        lambda n: {"transactional_ids": [n.transaction]},
        ((TRANSACTION, O.DESCRIBE),),
    ),
    Case(
        "list-transactions",
        ApiKey.LIST_TRANSACTIONS,
        0,
        lambda n: {"state_filters": [], "producer_id_filters": []},
        ((TRANSACTION, O.DESCRIBE),),
    ),
    # Topics
    Case(
        "create-topic",
        ApiKey.CREATE_TOPICS,
        7,
        lambda n: new_topic(n.missing),
        ((TOPIC, O.CREATE),),
    ),
    Case(
        "create-topic-by-cluster",
        ApiKey.CREATE_TOPICS,
        7,
        lambda n: new_topic(n.missing),
        ((CLUSTER, O.CREATE),),
    ),
    Case(
        "create-topic-and-see-it",
        ApiKey.CREATE_TOPICS,
        7,
        lambda n: new_topic(n.missing),
        ((TOPIC, O.CREATE), (TOPIC, O.DESCRIBE_CONFIGS)),
    ),
    Case(
        "create-existing-topic",
        ApiKey.CREATE_TOPICS,
        7,
        lambda n: new_topic(n.topic),
        ((TOPIC, O.CREATE),),
    ),
    Case(
        "create-partitions",
        ApiKey.CREATE_PARTITIONS,
        3,
        lambda n: {
            "topics": [{"name": n.topic, "count": 2, "assignments": None}],
            "timeout": 10_000,
            "validate_only": False,
        },
        ((TOPIC, O.ALTER),),
    ),
    Case(
        "delete-topic",
        ApiKey.DELETE_TOPICS,
        6,
        lambda n: {"topics": [{"name": n.topic}], "timeout": 10_000},
        ((TOPIC, O.DELETE),),
    ),
    Case(
        "delete-topic-by-id",
        ApiKey.DELETE_TOPICS,
        6,
        lambda n: {"topics": [{"name": None, "topic_id": n.topic_id}], "timeout": 10_000},
        ((TOPIC, O.DELETE),),
    ),
    Case(
        "delete-missing-topic",
        ApiKey.DELETE_TOPICS,
        5,
        lambda n: {"topic_names": [n.missing], "timeout": 10_000},
        ((TOPIC, O.DELETE),),
    ),
    Case(
        "delete-topic-by-cluster",
        ApiKey.DELETE_TOPICS,
        5,
        lambda n: {"topic_names": [n.topic], "timeout": 10_000},
        ((CLUSTER, O.DELETE),),
    ),
    # Configs
    Case(
        "describe-topic-configs",
        ApiKey.DESCRIBE_CONFIGS,
        4,
        lambda n: described(2, n.topic, "retention.ms"),
        ((TOPIC, O.DESCRIBE_CONFIGS),),
    ),
    Case(
        "describe-group-configs",
        ApiKey.DESCRIBE_CONFIGS,
        4,
        lambda n: described(32, n.group, "consumer.session.timeout.ms"),
        ((GROUP, O.DESCRIBE_CONFIGS),),
    ),
    Case(
        "describe-broker-configs",
        ApiKey.DESCRIBE_CONFIGS,
        4,
        lambda n: described(4, "1", "node.id"),
        ((CLUSTER, O.DESCRIBE_CONFIGS),),
    ),
    Case(
        "describe-loggers",
        ApiKey.DESCRIBE_CONFIGS,
        4,
        lambda n: described(8, "1", "root"),
        ((CLUSTER, O.DESCRIBE_CONFIGS),),
    ),
    Case(
        "alter-topic-configs",
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
        1,
        lambda n: config(2, n.topic, "retention.ms", "1000000", config_operation=0),
        ((TOPIC, O.ALTER_CONFIGS),),
    ),
    Case(
        "alter-topic-configs-old",
        ApiKey.ALTER_CONFIGS,
        2,
        lambda n: config(2, n.topic, "retention.ms", "1000000"),
        ((TOPIC, O.ALTER_CONFIGS),),
    ),
    Case(
        "alter-group-configs",
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
        1,
        lambda n: config(32, n.group, "consumer.session.timeout.ms", "50000", config_operation=0),
        ((GROUP, O.ALTER_CONFIGS),),
    ),
    Case(
        "alter-broker-configs",
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
        1,
        lambda n: config(4, "1", "log.retention.ms", "1000000", config_operation=0),
        ((CLUSTER, O.ALTER_CONFIGS),),
    ),
    Case(
        "alter-loggers",
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
        1,
        lambda n: config(8, "1", "root", "INFO", config_operation=0),
        ((CLUSTER, O.ALTER_CONFIGS),),
    ),
    Case(
        "list-config-resources",
        ApiKey.LIST_CONFIG_RESOURCES,
        0,
        lambda n: {},
        ((CLUSTER, O.DESCRIBE_CONFIGS),),
    ),
    # The cluster
    Case(
        "describe-log-dirs",
        ApiKey.DESCRIBE_LOG_DIRS,
        4,
        lambda n: {"topics": [{"topic": n.topic, "partitions": [0]}]},
        ((CLUSTER, O.DESCRIBE),),
    ),
    Case(
        "describe-log-dirs-v1",
        ApiKey.DESCRIBE_LOG_DIRS,
        1,
        lambda n: {"topics": [{"topic": n.topic, "partitions": [0]}]},
        ((CLUSTER, O.DESCRIBE),),
    ),
    Case(
        "elect-leaders",
        ApiKey.ELECT_LEADERS,
        2,
        lambda n: {
            "election_type": 0,
            "topic_partitions": [{"topic": n.topic, "partitions": [0]}],
            "timeout": 5000,
        },
        ((CLUSTER, O.ALTER),),
    ),
    Case(
        "alter-partition-reassignments",
        ApiKey.ALTER_PARTITION_REASSIGNMENTS,
        0,
        lambda n: {
            "timeout": 5000,
            "topics": [{"name": n.topic, "partitions": [{"partition_index": 0, "replicas": None}]}],
        },
        ((CLUSTER, O.ALTER),),
    ),
    Case(
        "list-partition-reassignments",
        ApiKey.LIST_PARTITION_REASSIGNMENTS,
        0,
        lambda n: {"timeout": 5000, "topics": None},
        ((CLUSTER, O.DESCRIBE),),
    ),
    Case(
        "describe-quorum",
        ApiKey.DESCRIBE_QUORUM,
        2,
        lambda n: {
            "topics": [{"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}]
        },
        ((CLUSTER, O.DESCRIBE),),
    ),
    Case(
        "update-features",
        ApiKey.UPDATE_FEATURES,
        1,
        lambda n: {"timeout": 5000, "feature_updates": [], "validate_only": True},
        ((CLUSTER, O.ALTER),),
    ),
    Case(
        "unregister-broker",
        ApiKey.UNREGISTER_BROKER,
        0,
        lambda n: {"broker_id": NO_BROKER},
        ((CLUSTER, O.ALTER),),
    ),
    # Security
    Case("describe-acls", ApiKey.DESCRIBE_ACLS, 3, lambda n: ANY_ACL, ((CLUSTER, O.DESCRIBE),)),
    Case(
        "create-acls",
        ApiKey.CREATE_ACLS,
        3,
        lambda n: {"creations": [ACL | {"permission_type": 3}]},
        ((CLUSTER, O.ALTER),),
    ),
    Case(
        "delete-acls",
        ApiKey.DELETE_ACLS,
        3,
        lambda n: {"filters": [ANY_ACL]},
        ((CLUSTER, O.ALTER),),
    ),
    Case(
        "describe-client-quotas",
        ApiKey.DESCRIBE_CLIENT_QUOTAS,
        1,
        lambda n: {
            "components": [{"entity_type": "user", "match_type": 0, "match": "nobody"}],
            "strict": False,
        },
        ((CLUSTER, O.DESCRIBE_CONFIGS),),
    ),
    Case(
        "alter-client-quotas",
        ApiKey.ALTER_CLIENT_QUOTAS,
        1,
        lambda n: {
            "entries": [
                {
                    "entity": [{"entity_type": "user", "entity_name": "nobody"}],
                    "ops": [{"key": "producer_byte_rate", "value": 1e9, "remove": False}],
                }
            ],
            "validate_only": False,
        },
        ((CLUSTER, O.ALTER_CONFIGS),),
    ),
    Case(
        "describe-user-scram-credentials",
        ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS,
        0,
        lambda n: {"users": [{"name": "nobody"}]},
        ((CLUSTER, O.DESCRIBE),),
    ),
    Case(
        "alter-user-scram-credentials",
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
        0,
        lambda n: {"deletions": [{"name": "nobody", "mechanism": 1}], "upsertions": []},
        ((CLUSTER, O.ALTER),),
    ),
    # Requests to the controller
    Case(
        "controller-describe-cluster",
        ApiKey.DESCRIBE_CLUSTER,
        1,
        lambda n: {"endpoint_type": 2},
        ((CLUSTER, O.ALTER),),
        is_for_controller=True,
    ),
    Case(
        "controller-fetch",
        ApiKey.FETCH,
        17,
        lambda n: (
            fetch(topic_id=uuid.UUID(int=1))
            | {
                "cluster_id": "another",
                "replica_state": {"replica_id": NO_BROKER, "replica_epoch": -1},
            }
        ),
        ((CLUSTER, O.CLUSTER_ACTION),),
        is_for_controller=True,
    ),
    Case(
        "broker-heartbeat",
        ApiKey.BROKER_HEARTBEAT,
        1,
        lambda n: {
            "broker_id": NO_BROKER,
            "broker_epoch": 1,
            "current_metadata_offset": 1,
            "want_fence": False,
            "want_shut_down": False,
        },
        ((CLUSTER, O.CLUSTER_ACTION),),
        is_for_controller=True,
    ),
    Case(
        "allocate-producer-ids",
        ApiKey.ALLOCATE_PRODUCER_IDS,
        0,
        lambda n: {"broker_id": NO_BROKER, "broker_epoch": 1},
        ((CLUSTER, O.CLUSTER_ACTION),),
        is_for_controller=True,
    ),
    Case(
        "alter-partition",
        ApiKey.ALTER_PARTITION,
        3,
        lambda n: {"broker_id": NO_BROKER, "broker_epoch": 1, "topics": []},
        ((CLUSTER, O.CLUSTER_ACTION),),
        is_for_controller=True,
    ),
    Case(
        "envelope",
        ApiKey.ENVELOPE,
        0,
        lambda n: {
            "request_data": b"\0\x03\0\0\0\0\0\0\0\0\0\0",
            "request_principal": b"\xff\xff",
            "client_host_address": bytes(4),
        },
        ((CLUSTER, O.CLUSTER_ACTION),),
        is_for_controller=True,
    ),
)


def resource_of(kind: ResourceType, names: Names, case: Case) -> str:
    """Return the name of the resource of a case for which a permission counts."""
    if kind is TOPIC and case.for_all_topics:
        return "*"
    if kind is TOPIC:
        uses_missing = names.missing in repr(case.fields(names)) and names.topic not in repr(
            case.fields(names)
        )
        return names.missing if uses_missing else names.topic
    return {GROUP: names.group, TRANSACTION: names.transaction, CLUSTER: CLUSTER_NAME}[kind]
