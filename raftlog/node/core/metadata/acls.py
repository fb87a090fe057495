"""The ACL filters of DescribeAcls and DeleteAcls, and the matching of an ACL's host.

Source: Kafka's AclBindingFilter.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from raftlog.base.errors import InvalidRequest
from raftlog.base.protocol.acls import WILDCARD, Operation, PatternType, Permission, ResourceType
from raftlog.node.core.metadata.records import AccessControlEntryRecord

if TYPE_CHECKING:
    # Its import costs 3 ms, and few clusters have ACLs for networks.
    from ipaddress import IPv4Network, IPv6Network

# The fields that tell two ACLs apart: (resource type, pattern type, resource name, principal, host,
# operation, permission).
type AclKey = tuple[int, int, str, str, str, int, int]

_EXACT: Final = (PatternType.LITERAL, PatternType.PREFIXED)


def acl_key(acl: Any, pattern_type: int) -> AclKey:
    """Return the key of an ACL in a record, a request or a response.

    The pattern type is passed separately, because its field has different names in them.
    """
    return (
        acl.resource_type,
        pattern_type,
        acl.resource_name,
        acl.principal,
        acl.host,
        acl.operation,
        acl.permission_type,
    )


@lru_cache(maxsize=1_000)
def network(host: str) -> IPv4Network | IPv6Network | None:
    """Return the network that an ACL's host names, such as 10.0.0.0/8, or None if it names none.

    Bits after the prefix are ignored.
    """
    from ipaddress import ip_network

    address, slash, length = host.partition("/")
    if not (slash and length.isascii() and length.isdigit()):
        return None
    try:
        return ip_network((address, int(length)), strict=False)
    except ValueError:
        return None


def matches_host(acl: AccessControlEntryRecord, host: str) -> bool:
    """Return whether an ACL is for clients with this IP address."""
    if acl.host in (WILDCARD, host):
        return True
    hosts = network(acl.host) if "/" in acl.host else None
    if hosts is None:
        return False
    from ipaddress import ip_address

    try:
        return ip_address(host) in hosts
    except ValueError:
        return False


class AclFilter(NamedTuple):
    """Matches ACLs by their fields. None and ANY match everything."""

    resource_type: int
    pattern_type: int
    resource_name: str | None
    principal: str | None
    host: str | None
    operation: int
    permission_type: int

    @classmethod
    def of(cls, request: Any) -> AclFilter:
        """Return the filter in a request. Raises InvalidRequest if it has an unknown type."""
        for kind, value in (
            (ResourceType, request.resource_type_filter),
            (PatternType, request.pattern_type_filter),
            (Operation, request.operation),
            (Permission, request.permission_type),
        ):
            if value <= 0 or value not in kind.__members__.values():
                raise InvalidRequest(f"the filter has an unknown {kind.__name__}: {value}")
        return cls(
            request.resource_type_filter,
            request.pattern_type_filter,
            request.resource_name_filter,
            request.principal_filter,
            request.host_filter,
            request.operation,
            request.permission_type,
        )

    def candidates(
        self, acls: Mapping[UUID, AccessControlEntryRecord], ids: Mapping[AclKey, UUID]
    ) -> Collection[AccessControlEntryRecord]:
        """Return the ACLs that may match: all, or at most one if the filter has no wildcard.

        `ids` has the id of each ACL.
        """
        # ANY has the same code for resource types, operations and permissions.
        if (
            None not in self
            and self.pattern_type in _EXACT
            and Operation.ANY not in (self.resource_type, self.operation, self.permission_type)
        ):
            acl_id = ids.get(tuple(self))  # type: ignore[arg-type]
            return () if acl_id is None else (acls[acl_id],)
        return acls.values()

    @property
    def only_name(self) -> str | None:
        """The resource name of all matching ACLs, or None if they may have different ones."""
        return None if self.pattern_type == PatternType.MATCH else self.resource_name

    def matches(self, acl: AccessControlEntryRecord) -> bool:
        return (
            self.resource_type in (ResourceType.ANY, acl.resource_type)
            and self.operation in (Operation.ANY, acl.operation)
            and self.permission_type in (Permission.ANY, acl.permission_type)
            and self.principal in (None, acl.principal)
            and self.host in (None, acl.host)
            and self._matches_name(acl)
        )

    def _matches_name(self, acl: AccessControlEntryRecord) -> bool:
        if self.pattern_type not in (PatternType.ANY, PatternType.MATCH, acl.pattern_type):
            return False
        if self.resource_name in (None, acl.resource_name):
            return True
        if self.pattern_type != PatternType.MATCH or self.resource_name is None:
            return False
        if acl.pattern_type == PatternType.PREFIXED:
            return self.resource_name.startswith(acl.resource_name)
        return acl.resource_name == WILDCARD
