"""Removes the ACLs that allow a deleted user something, without opening a resource to others."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.protocol.acls import WILDCARD, Operation, PatternType, Permission, ResourceType
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import check

from .queries.configs import BROKER, Resource, config_values

ALLOW_EVERYONE: Final = "allow.everyone.if.no.acl.found"
# The type of a placeholder's principal. Clients log in with the type `User`, so it matches nobody.
DELETED: Final = "Deleted"


class Grant(NamedTuple):
    """An ACL that allows something, in the protocol's terms."""

    resource_type: int
    pattern_type: int
    resource_name: str
    host: str
    operation: int


def grants_of(brokers: Brokers, user: str) -> list[Grant]:
    """Return the ACLs that allow something to this very user. Raises ClientError."""
    if user == WILDCARD:  # The ACLs of `User:*` are for everybody.
        return []
    wanted = _filter(user, ResourceType.ANY, PatternType.ANY, None, None, Operation.ANY)
    answer = brokers.retry(lambda: brokers.ask(ApiKey.DESCRIBE_ACLS, wanted))
    if answer.error_code == Code.SECURITY_DISABLED:
        return []
    check(answer.error_code, answer.error_message)
    return [
        Grant(each.resource_type, each.pattern_type, each.resource_name, acl.host, acl.operation)
        for each in answer.resources
        for acl in each.acls
    ]


def remove_grants(brokers: Brokers, user: str, grants: Sequence[Grant]) -> None:
    """Remove these ACLs of a user. Raises ClientError.

    If the cluster allows everybody to use a resource without ACLs, each resource first gets a
    placeholder. It gets one even if it has other ACLs, because those may be removed meanwhile.
    """
    if not grants:
        return
    if may_allow_everyone(brokers):
        _create_placeholders(brokers, user, grants)
    filters = [_filter(user, *grant) for grant in grants]
    answer = brokers.ask_controller(ApiKey.DELETE_ACLS, {"filters": filters}, at_bootstrap=True)
    for result in answer.filter_results:
        for each in (result, *result.matching_acls):
            check(each.error_code, each.error_message)


def may_allow_everyone(brokers: Brokers) -> bool:
    """True unless each broker says that it refuses access to resources without ACLs."""
    try:
        values = [
            config_values(brokers, Resource(BROKER, str(node_id)), [ALLOW_EVERYONE])
            for node_id in brokers.node_ids()
        ]
    except ClientError:
        return True
    # Apache Kafka leaves the setting out if it is not set, and hides its value if it is.
    return not values or any(
        each.get(ALLOW_EVERYONE, "false").lower() != "false" for each in values
    )


def _create_placeholders(brokers: Brokers, user: str, grants: Sequence[Grant]) -> None:
    resources = {(each.resource_type, each.pattern_type, each.resource_name) for each in grants}
    creations = [
        {
            "resource_type": resource_type,
            "resource_pattern_type": pattern_type,
            "resource_name": name,
            "principal": f"{DELETED}:{user}",
            "host": WILDCARD,
            "operation": Operation.ALL,
            "permission_type": Permission.DENY,
        }
        for resource_type, pattern_type, name in sorted(resources)
    ]
    answer = brokers.ask_controller(ApiKey.CREATE_ACLS, {"creations": creations}, at_bootstrap=True)
    for result in answer.results:
        check(result.error_code, result.error_message)


def _filter(
    user: str,
    resource_type: int,
    pattern_type: int,
    resource_name: str | None,
    host: str | None,
    operation: int,
) -> dict[str, Any]:
    return {
        "resource_type_filter": resource_type,
        "pattern_type_filter": pattern_type,
        "resource_name_filter": resource_name,
        "principal_filter": f"User:{user}",
        "host_filter": host,
        "operation": operation,
        "permission_type": Permission.ALLOW,
    }
