"""The releases of Apache Kafka that brought the requests which Kafka 2.1 lacks.

Source: the version comments in Kafka's message definitions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftlog.base.codes import ApiKey

OLDEST: Final = "2.1"
# For each API, the release of each version that a tool may need.
RELEASES: Final[Mapping[int, Mapping[int, str]]] = {
    ApiKey.ADD_RAFT_VOTER: {0: "3.9"},
    ApiKey.ALTER_CLIENT_QUOTAS: {0: "2.6"},
    ApiKey.ALTER_PARTITION_REASSIGNMENTS: {0: "2.4"},
    ApiKey.ALTER_SHARE_GROUP_OFFSETS: {0: "4.1"},
    ApiKey.ALTER_USER_SCRAM_CREDENTIALS: {0: "2.7"},
    ApiKey.DELETE_SHARE_GROUP_OFFSETS: {0: "4.1"},
    ApiKey.DESCRIBE_CLIENT_QUOTAS: {0: "2.6"},
    ApiKey.DESCRIBE_CLUSTER: {0: "2.8"},
    ApiKey.DESCRIBE_PRODUCERS: {0: "2.8"},
    ApiKey.DESCRIBE_QUORUM: {0: "3.3", 2: "3.9"},
    ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS: {0: "4.1"},
    ApiKey.DESCRIBE_TRANSACTIONS: {0: "3.0"},
    ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: {0: "2.7"},
    ApiKey.ELECT_LEADERS: {0: "2.2", 1: "2.4"},
    ApiKey.INCREMENTAL_ALTER_CONFIGS: {0: "2.3"},
    ApiKey.LEAVE_GROUP: {3: "2.4"},
    ApiKey.LIST_CONFIG_RESOURCES: {0: "3.7", 1: "4.1"},
    ApiKey.LIST_GROUPS: {4: "2.6", 5: "3.8"},
    ApiKey.LIST_OFFSETS: {7: "3.0", 8: "3.5", 9: "3.9", 11: "4.2"},
    ApiKey.LIST_PARTITION_REASSIGNMENTS: {0: "2.4"},
    ApiKey.LIST_TRANSACTIONS: {0: "3.0", 1: "3.8"},
    ApiKey.OFFSET_DELETE: {0: "2.4"},
    ApiKey.REMOVE_RAFT_VOTER: {0: "3.9"},
    ApiKey.SHARE_FETCH: {0: "4.1"},
    ApiKey.SHARE_GROUP_HEARTBEAT: {0: "4.1"},
    ApiKey.UNREGISTER_BROKER: {0: "3.3"},
    ApiKey.UPDATE_FEATURES: {0: "2.7", 1: "3.3"},
    ApiKey.WRITE_TXN_MARKERS: {1: "2.8"},
}
# Brokers with ZooKeeper have none of these.
KRAFT_ONLY: Final = frozenset(
    {
        ApiKey.ADD_RAFT_VOTER,
        ApiKey.DESCRIBE_QUORUM,
        ApiKey.REMOVE_RAFT_VOTER,
        ApiKey.UNREGISTER_BROKER,
    }
)


def needed_release(api_key: int, version: int) -> str | None:
    """Return a phrase that names the first release with this version, or None if all have it."""
    releases = RELEASES.get(api_key, {})
    first = max((each for each in releases if each <= version), default=None)
    if first is None:
        return None
    mode = ", without ZooKeeper" if api_key in KRAFT_ONLY else ""
    return f"Kafka {releases[first]} or later{mode}"
