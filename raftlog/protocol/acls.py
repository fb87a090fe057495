"""The values of the fields of an ACL.

Source: Kafka's `org.apache.kafka.common.acl` and `org.apache.kafka.common.resource`.
"""

from __future__ import annotations

import enum
from typing import Final

WILDCARD: Final = "*"  # As the name of a resource, or as a host: any.
ANY_USER: Final = "User:*"  # As the principal of an ACL.
CLUSTER_NAME: Final = "kafka-cluster"  # The only resource of the type CLUSTER.


class ResourceType(enum.IntEnum):
    """ANY is only valid in filters."""

    UNKNOWN = 0
    ANY = 1
    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5
    DELEGATION_TOKEN = 6
    USER = 7


class PatternType(enum.IntEnum):
    """ANY and MATCH are only valid in filters.

    MATCH finds all patterns that apply to the resource with this name.
    """

    UNKNOWN = 0
    ANY = 1
    MATCH = 2
    LITERAL = 3
    PREFIXED = 4


class Operation(enum.IntEnum):
    """ANY is only valid in filters."""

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
    """ANY is only valid in filters."""

    UNKNOWN = 0
    ANY = 1
    DENY = 2
    ALLOW = 3


# The authorized operations in responses: a bit for each operation that exists for the resource.
TOPIC_OPERATIONS: Final = sum(1 << operation for operation in (3, 4, 5, 6, 7, 8, 10, 11))
GROUP_OPERATIONS: Final = sum(1 << operation for operation in (3, 6, 8, 10, 11))
CLUSTER_OPERATIONS: Final = sum(1 << operation for operation in (5, 7, 8, 9, 10, 11, 12))
OPERATIONS_NOT_REQUESTED: Final = -(2**31)
