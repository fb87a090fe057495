"""The initial users of a new cluster, like those of `kafka-storage format --add-scram`.

They are in `bootstrap.checkpoint`, which the first active controller copies to the metadata log.
Any controller may be the first, so all need the same users.
"""

from __future__ import annotations

import secrets
import time
import uuid
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftlog.base.ids import RETRY_TOPIC_PREFIX, SCHEMAS_TOPIC
from raftlog.base.protocol.acls import WILDCARD, Operation, PatternType, Permission, ResourceType
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import bootstrap_records
from raftlog.node.core.metadata.records import RESOURCE_BROKER
from raftlog.node.core.security import scram
from raftlog.node.quorum.disk.snapshots import write_bootstrap_checkpoint
from raftlog.node.storage.disk.files import OsFiles

PROGRAM_PERMISSIONS: Final = (
    (ResourceType.TOPIC, Operation.CREATE),
    (ResourceType.TOPIC, Operation.READ),
    (ResourceType.TOPIC, Operation.WRITE),
    (ResourceType.TOPIC, Operation.DESCRIBE_CONFIGS),  # For continuous queries and mirrors.
    (ResourceType.GROUP, Operation.READ),
    (ResourceType.GROUP, Operation.ALTER_CONFIGS),  # For `raftlog.work`. It implies describing.
    (ResourceType.TRANSACTIONAL_ID, Operation.WRITE),
)


class FirstUser(NamedTuple):
    """A user that logs in with SCRAM."""

    name: str
    password: str
    mechanism: str = "SCRAM-SHA-512"
    iterations: int = scram.ITERATIONS_MIN
    # An application's user. It may create, write and read topics, and use all groups and
    # transactions.
    is_program: bool = False


def write_first_users(
    metadata_directory: str, users: Iterable[FirstUser], settings: Iterable[tuple[str, str]] = ()
) -> None:
    """Write `bootstrap.checkpoint` of a controller that has not been started yet.

    `settings` are for all brokers. Raises StorageError.
    """
    records_to_write: list[r.MetadataRecord] = [*bootstrap_records()[1:-1], *user_records(users)]
    records_to_write += [
        r.ConfigRecord(resource_type=RESOURCE_BROKER, resource_name="", name=name, value=value)
        for name, value in settings
    ]
    write_bootstrap_checkpoint(
        OsFiles(),
        metadata_directory,
        [r.encode(record) for record in records_to_write],
        now_ms=time.time_ns() // 1_000_000,
    )


def user_records(users: Iterable[FirstUser]) -> list[r.MetadataRecord]:
    """Return the credentials of the users, and the ACLs of the programs among them."""
    users = tuple(users)
    acls = (
        _acl(user.name, resource_type, operation)
        for user in users
        if user.is_program
        for resource_type, operation in PROGRAM_PERMISSIONS
    )
    # The topics of delayed jobs have no retention, so workers delete the finished jobs.
    deletions = (
        _acl(user.name, ResourceType.TOPIC, Operation.DELETE, RETRY_TOPIC_PREFIX, is_prefix=True)
        for user in users
        if user.is_program
    )
    # A program that writes to this topic could delete all schemas, whatever the registry allows.
    denials = (
        _acl(user.name, ResourceType.TOPIC, Operation.WRITE, SCHEMAS_TOPIC, Permission.DENY)
        for user in users
        if user.is_program
    )
    return [*map(_credential, users), *acls, *deletions, *denials]


def _credential(user: FirstUser) -> r.MetadataRecord:
    kind = scram.MECHANISMS[user.mechanism]
    salt = secrets.token_bytes()
    salted = scram.salted_password(user.password, kind, salt=salt, iterations=user.iterations)
    return scram.credential(
        user.name, kind, salt=salt, iterations=user.iterations, salted_password=salted
    )


def _acl(
    user: str,
    resource_type: ResourceType,
    operation: Operation,
    name: str = WILDCARD,
    permission: Permission = Permission.ALLOW,
    *,
    is_prefix: bool = False,
) -> r.MetadataRecord:
    return r.AccessControlEntryRecord(
        id=uuid.uuid4(),
        resource_type=resource_type,
        resource_name=name,
        pattern_type=PatternType.PREFIXED if is_prefix else PatternType.LITERAL,
        principal=f"User:{user}",
        host=WILDCARD,
        operation=operation,
        permission_type=permission,
    )
