"""The versions of each API that raftlog can encode, and its first flexible version (KIP-482).

`node/server/apis/` declares which of them a node serves.
Source: https://kafka.apache.org/protocol#protocol_api_keys
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from raftlog.base.codes import ApiKey as ApiKey
from raftlog.base.protocol.schema_index import API_NAMES, versions_of

_UNSTABLE: Final = {ApiKey.INIT_PRODUCER_ID: 6}  # Versions from here on are not final.

_NEVER: Final = 1 << 15  # Higher than any version.


def _stable_versions(api_key: int, name: str) -> tuple[int, int]:
    versions = versions_of(name)
    first_unstable = _UNSTABLE.get(ApiKey(api_key), _NEVER)
    return min(versions), min(max(versions), first_unstable - 1)


API_VERSIONS: Final[Mapping[int, tuple[int, int]]] = MappingProxyType(
    {key: _stable_versions(key, name) for key, name in API_NAMES.items()}
)
"""The lowest and highest version of each API that this process can read and write."""

_FLEXIBLE_FROM: Final[Mapping[int, int]] = {
    ApiKey.PRODUCE: 9,
    ApiKey.FETCH: 12,
    ApiKey.LIST_OFFSETS: 6,
    ApiKey.METADATA: 9,
    ApiKey.OFFSET_COMMIT: 8,
    ApiKey.OFFSET_FETCH: 6,
    ApiKey.FIND_COORDINATOR: 3,
    ApiKey.JOIN_GROUP: 6,
    ApiKey.HEARTBEAT: 4,
    ApiKey.LEAVE_GROUP: 4,
    ApiKey.SYNC_GROUP: 4,
    ApiKey.DESCRIBE_GROUPS: 5,
    ApiKey.LIST_GROUPS: 3,
    ApiKey.SASL_HANDSHAKE: _NEVER,
    ApiKey.API_VERSIONS: 3,
    ApiKey.CREATE_TOPICS: 5,
    ApiKey.DELETE_TOPICS: 4,
    ApiKey.DELETE_RECORDS: 2,
    ApiKey.INIT_PRODUCER_ID: 2,
    ApiKey.OFFSET_FOR_LEADER_EPOCH: 4,
    ApiKey.ADD_PARTITIONS_TO_TXN: 3,
    ApiKey.ADD_OFFSETS_TO_TXN: 3,
    ApiKey.END_TXN: 3,
    ApiKey.WRITE_TXN_MARKERS: 1,
    ApiKey.TXN_OFFSET_COMMIT: 3,
    ApiKey.DESCRIBE_ACLS: 2,
    ApiKey.CREATE_ACLS: 2,
    ApiKey.DELETE_ACLS: 2,
    ApiKey.DESCRIBE_CONFIGS: 4,
    ApiKey.ALTER_CONFIGS: 2,
    ApiKey.ALTER_REPLICA_LOG_DIRS: 2,
    ApiKey.DESCRIBE_LOG_DIRS: 2,
    ApiKey.SASL_AUTHENTICATE: 2,
    ApiKey.CREATE_PARTITIONS: 2,
    ApiKey.CREATE_DELEGATION_TOKEN: 2,
    ApiKey.RENEW_DELEGATION_TOKEN: 2,
    ApiKey.EXPIRE_DELEGATION_TOKEN: 2,
    ApiKey.DESCRIBE_DELEGATION_TOKEN: 2,
    ApiKey.DELETE_GROUPS: 2,
    ApiKey.ELECT_LEADERS: 2,
    ApiKey.INCREMENTAL_ALTER_CONFIGS: 1,
    ApiKey.OFFSET_DELETE: _NEVER,
    ApiKey.DESCRIBE_CLIENT_QUOTAS: 1,
    ApiKey.ALTER_CLIENT_QUOTAS: 1,
    ApiKey.BEGIN_QUORUM_EPOCH: 1,
    ApiKey.END_QUORUM_EPOCH: 1,
}

# The first flexible version of each API. APIs that are newer than KIP-482 are flexible from version
# 0 on.
FLEXIBLE_HEADER_FROM: Final[Mapping[int, int]] = {
    key: _FLEXIBLE_FROM.get(key, 0) for key in API_VERSIONS
}
NEVER_FLEXIBLE: Final = _NEVER
# Earlier versions have the field for a topic's id, but brokers refuse it.
METADATA_BY_ID_FROM: Final = 12


def api_name(api_key: int) -> str:
    """Return the API's name, or its number if it has none."""
    try:
        return "".join(part.capitalize() for part in ApiKey(api_key).name.split("_"))
    except ValueError:
        return f"api key {api_key}"
