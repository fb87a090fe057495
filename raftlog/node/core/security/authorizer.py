"""Decides by the cluster's ACLs what a principal may do.

The rules are those of Kafka's StandardAuthorizer. An ACL that denies overrides any that allow. A
principal without a matching ACL may do nothing, except on resources without any ACL if
`allow.everyone.if.no.acl.found` is set. Super users may do everything. Decisions are cached until
an ACL changes, so that most of them need two look-ups, however many ACLs there are.
Source: KIP-11, KIP-290, KIP-679; Kafka's StandardAuthorizerData.
"""

from __future__ import annotations

import sys
import uuid
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final

from raftlog.base.protocol.acls import ANY_USER, WILDCARD, Operation, PatternType, Permission
from raftlog.base.protocol.principals import Principal
from raftlog.node.core.metadata.acls import matches_host
from raftlog.node.core.metadata.records import AccessControlEntryRecord

PRINCIPALS_MAX: Final = 1_000  # Pairs of a principal and an address with cached decisions.
DECISIONS_MAX: Final = 10_000  # Cached decisions for each such pair.

# An ACL that allows one of these operations also allows the key.
IMPLIED_BY: Final[Mapping[int, frozenset[int]]] = {
    Operation.DESCRIBE: frozenset(
        {Operation.DESCRIBE, Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER}
    ),
    Operation.DESCRIBE_CONFIGS: frozenset({Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS}),
}

type _Pattern = tuple[int, int, str]  # (resource type, pattern type, name)
# (operation, resource type, resource name or None for any)
type _Action = tuple[int, int, str | None]


class Authorizer:
    """The ACLs, ordered by resource and principal. Call `follow` with each change of them."""

    def __init__(
        self, *, super_users: Collection[str] = (), allow_without_acl: bool = False
    ) -> None:
        """`super_users` have the form `User:alice`."""
        self._super_users = frozenset(super_users)
        self._allow_without_acl = allow_without_acl
        self._is_loaded = False
        self._acls: dict[uuid.UUID, AccessControlEntryRecord] = {}
        self._newest: Mapping[uuid.UUID, AccessControlEntryRecord] = {}
        # The ids of the ACLs in `_newest` that are not indexed yet.
        self._changed: Iterator[uuid.UUID] | None = None
        # The ACLs of each pattern, by principal.
        self._patterns: dict[_Pattern, dict[str, list[AccessControlEntryRecord]]] = {}
        # How many prefixed ACLs there are of each length, by resource type.
        self._prefix_lengths: dict[int, Counter[int]] = {}
        self._decisions: dict[tuple[Principal, str], dict[_Action, bool]] = {}

    def follow(
        self, acls: Mapping[uuid.UUID, AccessControlEntryRecord], changed: Iterable[uuid.UUID]
    ) -> None:
        """Decide by `acls` from now on. `changed` has the ids of added and removed ACLs.

        Until the first call only super users may do anything.
        """
        self._is_loaded = True
        self._newest = acls
        self._changed = chain(self._changed or (), changed)
        self._decisions.clear()

    def take_over(self, count: int) -> bool:
        """Index up to `count` of the changed ACLs. Return True if there may be more.

        This takes 3 µs per ACL. The first decision that needs ACLs has to do the rest.
        """
        changed = list(islice(self._changed or (), count))
        for acl_id in changed:
            if (old := self._acls.pop(acl_id, None)) is not None:
                self._remove(old)
            if (new := self._newest.get(acl_id)) is not None:
                self._acls[acl_id] = new
                self._add(new)
        if len(changed) < count:
            self._changed = None
        return self._changed is not None

    def allows(
        self, principal: Principal, host: str, operation: int, resource_type: int, name: str | None
    ) -> bool:
        """Return whether the principal may do this from `host`, an IP address.

        The name None means any resource of the type.
        """
        decisions = self._decisions.get((principal, host))
        if decisions is None:
            decisions = self._remember(principal, host)
        action = (operation, resource_type, name)
        decision = decisions.get(action)
        if decision is None:
            if len(decisions) >= DECISIONS_MAX:
                decisions.clear()
            decision = decisions[action] = self._decide(
                principal, host, operation, resource_type, name
            )
        return decision

    def _remember(self, principal: Principal, host: str) -> dict[_Action, bool]:
        if len(self._decisions) >= PRINCIPALS_MAX:
            del self._decisions[next(iter(self._decisions))]
        decisions = self._decisions[principal, host] = {}
        return decisions

    def _decide(
        self, principal: Principal, host: str, operation: int, resource_type: int, name: str | None
    ) -> bool:
        user = f"{principal.kind}:{principal.name}"
        if user in self._super_users:
            return True
        if not self._is_loaded:
            return False
        # Never decide on a partly updated index: it could lack an ACL that denies.
        if self._changed is not None:
            self.take_over(sys.maxsize)
        if name is None:
            return self._allows_any(principal, user, host, operation, resource_type)

        has_acls = False
        allowed = False
        for pattern in self._patterns_of(resource_type, name):
            has_acls = True
            for acl in self._matching(pattern, user, host, operation):
                if acl.permission_type == Permission.DENY:
                    return False
                allowed = True
        return allowed or (self._allow_without_acl and not has_acls)

    def _patterns_of(self, resource_type: int, name: str) -> Iterator[_Pattern]:
        """Yield the patterns that have ACLs and apply to the resource."""
        candidates = [
            (resource_type, PatternType.LITERAL, name),
            (resource_type, PatternType.LITERAL, WILDCARD),
        ]
        lengths = self._prefix_lengths.get(resource_type, ())
        candidates += [
            (resource_type, PatternType.PREFIXED, name[:length])
            for length in lengths
            if length <= len(name)
        ]
        return (pattern for pattern in candidates if pattern in self._patterns)

    def _matching(
        self, pattern: _Pattern, user: str, host: str, operation: int
    ) -> Iterator[AccessControlEntryRecord]:
        """Yield the ACLs of a pattern that allow or deny the operation."""
        by_principal = self._patterns[pattern]
        implied_by = IMPLIED_BY.get(operation, frozenset())
        for acl in (*by_principal.get(user, ()), *by_principal.get(ANY_USER, ())):
            covers = acl.operation in (operation, Operation.ALL) or (
                acl.permission_type == Permission.ALLOW and acl.operation in implied_by
            )
            if covers and matches_host(acl, host):
                yield acl

    def _allows_any(
        self, principal: Principal, user: str, host: str, operation: int, resource_type: int
    ) -> bool:
        """Return whether the principal may do this to any resource of the type.

        Implied operations do not count.
        """
        # The empty name stands for a resource that only the patterns for all resources match.
        if self._decide(principal, host, operation, resource_type, ""):
            return True

        names: dict[tuple[int, int], set[str]] = {}  # By permission and pattern type.
        for pattern in self._patterns:
            pattern_resource_type, _, _ = pattern
            if pattern_resource_type != resource_type:
                continue
            for acl in self._matching(pattern, user, host, operation):
                if acl.operation in (operation, Operation.ALL):
                    key = (acl.permission_type, acl.pattern_type)
                    names.setdefault(key, set()).add(acl.resource_name)

        denied = names.get((Permission.DENY, PatternType.LITERAL), set())
        if WILDCARD in denied:
            return False
        denied_prefixes = tuple(names.get((Permission.DENY, PatternType.PREFIXED), ()))
        allowed = names.get((Permission.ALLOW, PatternType.LITERAL), set()) - denied
        allowed_prefixes = names.get((Permission.ALLOW, PatternType.PREFIXED), set())
        return any(not name.startswith(denied_prefixes) for name in allowed | allowed_prefixes)

    def _add(self, acl: AccessControlEntryRecord) -> None:
        pattern = (acl.resource_type, acl.pattern_type, acl.resource_name)
        self._patterns.setdefault(pattern, {}).setdefault(acl.principal, []).append(acl)
        if acl.pattern_type == PatternType.PREFIXED:
            lengths = self._prefix_lengths.setdefault(acl.resource_type, Counter())
            lengths[len(acl.resource_name)] += 1

    def _remove(self, acl: AccessControlEntryRecord) -> None:
        pattern = (acl.resource_type, acl.pattern_type, acl.resource_name)
        by_principal = self._patterns[pattern]
        by_principal[acl.principal].remove(acl)
        if not by_principal[acl.principal]:
            del by_principal[acl.principal]
        if not by_principal:
            del self._patterns[pattern]
        if acl.pattern_type == PatternType.PREFIXED:
            lengths = self._prefix_lengths[acl.resource_type]
            lengths[len(acl.resource_name)] -= 1
            if not lengths[len(acl.resource_name)]:
                del lengths[len(acl.resource_name)]
