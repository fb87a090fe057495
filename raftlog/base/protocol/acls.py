"""The values of the fields of an ACL.

Source: Kafka's `org.apache.kafka.common.acl` and `org.apache.kafka.common.resource`.
"""

from __future__ import annotations

import enum
from typing import Final

WILDCARD: Final = "*"  # Matches any resource name, or any host.
ANY_USER: Final = "User:*"  # As the principal of an ACL.
CLUSTER_NAME: Final = "kafka-cluster"  # The only resource of the type CLUSTER.


class ResourceType(enum.IntEnum):
    """The kind of resource that an ACL applies to. ANY is only valid in filters."""

    UNKNOWN = 0
    ANY = 1
    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5
    DELEGATION_TOKEN = 6
    USER = 7


class PatternType(enum.IntEnum):
    """How an ACL matches the names of resources.

    ANY and MATCH are only valid in filters. MATCH finds all patterns that apply to the resource
    with this name.
    """

    UNKNOWN = 0
    ANY = 1
    MATCH = 2
    LITERAL = 3
    PREFIXED = 4


class Operation(enum.IntEnum):
    """The operation that an ACL allows or denies. ANY is only valid in filters."""

    UNKNOWN = 0
    ANY = 1
    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12
    CREATE_TOKENS = 13
    DESCRIBE_TOKENS = 14
    TWO_PHASE_COMMIT = 15


class Permission(enum.IntEnum):
    """Whether an ACL allows or denies. ANY is only valid in filters."""

    UNKNOWN = 0
    ANY = 1
    DENY = 2
    ALLOW = 3


def _bits(*operations: Operation) -> int:
    return sum(1 << operation for operation in operations)


# The authorized operations in responses: a bit for each operation that exists for the resource.
TOPIC_OPERATIONS: Final = _bits(
    Operation.READ,
    Operation.WRITE,
    Operation.CREATE,
    Operation.DELETE,
    Operation.ALTER,
    Operation.DESCRIBE,
    Operation.DESCRIBE_CONFIGS,
    Operation.ALTER_CONFIGS,
)
GROUP_OPERATIONS: Final = _bits(
    Operation.READ,
    Operation.DELETE,
    Operation.DESCRIBE,
    Operation.DESCRIBE_CONFIGS,
    Operation.ALTER_CONFIGS,
)
CLUSTER_OPERATIONS: Final = _bits(
    Operation.CREATE,
    Operation.ALTER,
    Operation.DESCRIBE,
    Operation.CLUSTER_ACTION,
    Operation.DESCRIBE_CONFIGS,
    Operation.ALTER_CONFIGS,
    Operation.IDEMPOTENT_WRITE,
)
OPERATIONS_NOT_REQUESTED: Final = -(2**31)
