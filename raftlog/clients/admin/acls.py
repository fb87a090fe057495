"""`Admin`'s methods for ACLs, which say what each user may do."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import astuple, dataclass
from fnmatch import fnmatchcase
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from raftlog.base.codes import ApiKey
from raftlog.base.protocol.acls import (
    CLUSTER_NAME,
    WILDCARD,
    Operation,
    PatternType,
    Permission,
    ResourceType,
)
from raftlog.base.text.resemblance import resembled
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.wire import check, error_of

from . import acl_checks
from .arguments import Names, OnError, names_of, one_name, successes
from .connected import Connected
from .queries.cluster import is_raftlog
from .queries.partitions import topics_of
from .users import doubtful_user, known_users

if TYPE_CHECKING:
    from enum import Enum

    from raftlog.base.protocol.messages import Fields


def word_of(member: Enum) -> str:
    """Return the word that users write, such as `describe-configs`."""
    return member.name.lower().replace("_", "-")


OPERATIONS: Final = {word_of(each): each for each in Operation if each > Operation.ANY}
PERMISSIONS: Final = {word_of(each): each for each in (Permission.ALLOW, Permission.DENY)}


@dataclass(frozen=True, kw_only=True)
class Acl:
    """A rule that allows or denies one operation, such as `read` or `describe-configs`.

    `permission` is `allow` or `deny`.

    `resource_type` is `topic`, `group`, `transactional-id`, `cluster`, `delegation-token` or
    `user`. A `resource_name` that ends with `*` is a prefix. `*` as the user, the resource name or
    the host means all.
    """

    user: str
    permission: str
    operation: str
    resource_type: str
    resource_name: str
    host: str

    def __str__(self) -> str:
        return (
            f"{self.permission} {self.user} to {self.operation} "
            f"{resource_text(self.resource_type, self.resource_name)}"
        )


class Resource(NamedTuple):
    """The resources to which an ACL applies."""

    kind: ResourceType
    pattern: PatternType
    name: str

    def __str__(self) -> str:
        return resource_text(word_of(self.kind), self.name_text)

    @property
    def name_text(self) -> str:
        """The name, or the prefix with a `*`."""
        return self.name + (WILDCARD if self.pattern is PatternType.PREFIXED else "")


class AclAdmin(Connected):
    """Shows and changes what each user may do."""

    def list_acls(
        self,
        user: str | None = None,
        *,
        topics: Names | None = None,
        groups: Names | None = None,
        transactional_ids: Names | None = None,
        cluster: bool = False,
    ) -> list[Acl]:
        """Return the ACLs, sorted.

        If resources are given, return only the ACLs that apply to one of them, also through a
        prefix or `*`. Users and resources are named as for `create_acls`.

        Args:
            user: Return only the ACLs that name this user.
            topics: The topics to which the ACLs must apply.
            groups: The same for groups.
            transactional_ids: The same for transactional ids.
            cluster: Return the ACLs that apply to the cluster itself.

        Raises:
            Refused: The cluster has no authorizer.
        """
        found: set[Acl] = set()
        has_resources = cluster or any(
            names is not None for names in (topics, groups, transactional_ids)
        )
        resources = (
            resources_of(topics, groups, transactional_ids, cluster) if has_resources else (None,)
        )
        for resource in resources:
            wanted = filter_of(user, resource, finds_patterns=True)
            answer = self._brokers.retry(partial(self._brokers.ask, ApiKey.DESCRIBE_ACLS, wanted))
            check(answer.error_code, answer.error_message)
            found.update(_found(each, acl) for each in answer.resources for acl in each.acls)
        return sorted(found, key=astuple)

    def create_acls(
        self,
        user: str,
        *,
        operations: Names,
        topics: Names = (),
        groups: Names = (),
        transactional_ids: Names = (),
        cluster: bool = False,
        permission: Literal["allow", "deny"] = "allow",
        host: str | None = None,
        force: bool = False,
        on_error: OnError[Acl] | None = None,
    ) -> list[Acl]:
        """Allow or deny a user each operation on each resource, and return the ACLs.

        It is no error if an ACL already exists. A RuntimeWarning names a user or a topic that does
        not exist, but is close to one that does. A denial for such a topic is refused.

        Args:
            user: A name, a principal such as `"User:alice"`, or `"*"` for everybody.
            operations: One or more operations, such as `"read"` or `"describe-configs"`.
            topics: Names, prefixes such as `"orders-*"`, or `"*"` for all topics.
            groups: The same for groups.
            transactional_ids: The same for transactional ids.
            cluster: Create ACLs for the cluster itself.
            permission: `"allow"` or `"deny"`. A denial overrides a permission.
            host: Apply the ACLs only to connections from this IP address or network.
            force: Accept a topic that looks misspelt, because the rule is for a later topic.
            on_error: Called with each ACL that fails, and its error. Without it, the first error is
                raised after all have been tried.

        Raises:
            InvalidArgument: No operation or no resource is given, an operation is unknown, or no
                request can match the rule. Also for a denial whose topic looks misspelt.
            Refused: The cluster rejects an ACL.
        """
        resources = resources_of(topics, groups, transactional_ids, cluster)
        wanted = list(product(resources, map(parse_operation, names_of(operations, "operation"))))
        if not wanted:
            raise InvalidArgument(
                "name at least one operation, and a resource with topics, groups, "
                "transactional_ids or cluster"
            )
        principal = principal_of(user)
        kind = _parse_permission(permission)
        address = WILDCARD if host is None else one_name(host, "host")
        acl_checks.check_principal(principal)
        acl_checks.check_host(address)
        check_rules(wanted)
        # The cluster itself refuses an empty kind of principal.
        if not principal.startswith(("User:", ":")) and is_raftlog(self._brokers):
            raise InvalidArgument(no_login_text(principal))
        names = [each.name_text for each in resources if each.kind is ResourceType.TOPIC]
        doubts = [] if force else doubtful_topics(self._brokers, names)
        if doubts and kind is Permission.DENY:
            raise InvalidArgument(missed_denial(doubts, consent="pass force=True"))
        if user not in (principal, WILDCARD):
            users = known_users(self._brokers)
            if kind is Permission.DENY:
                acl_checks.check_denied_user(user, users)
            doubts += filter(None, [doubtful_user(user, users)])

        creations = [
            creation_of(principal, kind, operation, resource, address)
            for resource, operation in wanted
        ]
        answer = self._brokers.ask_controller(
            ApiKey.CREATE_ACLS, {"creations": creations}, at_bootstrap=True
        )
        outcomes: dict[Acl, ClientError | None] = {
            _acl(principal, kind, operation, resource, address): error_of(
                result.error_code, result.error_message
            )
            for (resource, operation), result in zip(wanted, answer.results, strict=True)
        }
        if None in outcomes.values():
            for doubt in doubts:
                self._warn(doubt)
        return list(successes(outcomes, on_error))

    def delete_acls(
        self,
        user: str | None = None,
        *,
        operations: Names | None = None,
        topics: Names | None = None,
        groups: Names | None = None,
        transactional_ids: Names | None = None,
        cluster: bool = False,
        permission: Literal["allow", "deny"] | None = None,
        host: str | None = None,
    ) -> list[Acl]:
        """Delete the ACLs that match all given arguments, and return them.

        Names must match exactly: `topics="orders"` does not delete an ACL for `"*"`, and
        `operations="read"` does not delete one for `all`. An empty list matches nothing.

        Args:
            user: Delete only the ACLs of this user.
            operations: Delete only the ACLs for these operations.
            topics: Delete the ACLs for these topic names or prefixes.
            groups: The same for groups.
            transactional_ids: The same for transactional ids.
            cluster: Delete the ACLs for the cluster itself.
            permission: Delete only the ACLs that allow, or only those that deny.
            host: Delete only the ACLs for this host.

        Raises:
            InvalidArgument: Neither a user nor a resource is given.
            Refused: The cluster rejects the deletion.
        """
        has_resources = cluster or any(
            names is not None for names in (topics, groups, transactional_ids)
        )
        if user is None and not has_resources:
            raise InvalidArgument("name a user, a resource, or both")
        resources = (
            resources_of(topics, groups, transactional_ids, cluster) if has_resources else (None,)
        )
        chosen = (
            [Operation.ANY]
            if operations is None
            else [parse_operation(name) for name in names_of(operations, "operation")]
        )
        host_filter = None if host is None else one_name(host, "host")
        permission_type = Permission.ANY if permission is None else _parse_permission(permission)
        common = {"host_filter": host_filter, "permission_type": permission_type}
        filters = [
            filter_of(user, resource) | common | {"operation": operation}
            for resource in resources
            for operation in chosen
        ]
        if not filters:
            return []

        # A repeated request would match nothing, and so would not report what was deleted.
        results = self._brokers.ask_controller(
            ApiKey.DELETE_ACLS, {"filters": filters}, repeatable=False, at_bootstrap=True
        ).filter_results
        for result in results:
            for each in (result, *result.matching_acls):
                check(each.error_code, each.error_message)
        return [_found(acl, acl) for result in results for acl in result.matching_acls]


def doubtful_topics(brokers: Brokers, topics: Sequence[str]) -> list[str]:
    """Return a line for each name or prefix that matches no topic, but is close to one.

    Such a rule may be meant for a later topic. Raises ClientError.
    """
    for text in topics:
        acl_checks.check_topic(text)
    if not set(topics) - {WILDCARD}:
        return []
    return close_topics(topics, topics_of(brokers.retry(brokers.metadata), internal=True))


def close_topics(topics: Sequence[str], names: Collection[str]) -> list[str]:
    """Return the lines of `doubtful_topics`, for a cluster whose topics have these `names`."""
    return [
        f"{text!r} matches no topic, but is close to {', '.join(similar[: acl_checks.NAMED_MAX])}"
        for text in topics
        if text != WILDCARD
        and not any(fnmatchcase(name, text) for name in names)
        and (similar := resembled(text, names))
    ]


def no_login_text(principal: str) -> str:
    return (
        f"no login can match {principal!r}: raftlog knows only users, so name each user. "
        f"If this is the name of one, write {f'User:{principal}'!r}"
    )


def missed_denial(doubts: Sequence[str], *, consent: str) -> str:
    """Return the refusal of a denial with `doubtful_topics`. `consent` says how to override it."""
    return f"nothing was denied: {'; '.join(doubts)}. If the denial is for a later topic, {consent}"


def check_rules(rules: Sequence[tuple[Resource, Operation]]) -> None:
    """Raise InvalidArgument for a topic or an operation that no request can match."""
    kinds = dict.fromkeys(resource.kind for resource, _ in rules)
    for resource, operation in rules:
        if resource.kind is ResourceType.TOPIC:
            acl_checks.check_topic(resource.name_text)
        if not acl_checks.is_asked_for(operation, kinds):
            others = ", ".join(map(word_of, sorted(acl_checks.OPERATIONS_OF[resource.kind])))
            raise InvalidArgument(
                f"no request needs {word_of(operation)} on {resource}; its operations are {others}"
            )


def resource_text(resource_type: str, resource_name: str) -> str:
    return "the cluster" if resource_type == "cluster" else f"{resource_type} {resource_name}"


def resources_of(
    topics: Names | None = None,
    groups: Names | None = None,
    transactional_ids: Names | None = None,
    cluster: bool = False,
) -> list[Resource]:
    """Parse names, prefixes that end with `*`, and `*` for all. Raises InvalidArgument."""
    given = (
        (ResourceType.TOPIC, topics),
        (ResourceType.GROUP, groups),
        (ResourceType.TRANSACTIONAL_ID, transactional_ids),
    )
    found = [
        parse_resource(kind, name)
        for kind, names in given
        if names is not None
        for name in names_of(names, word_of(kind))
    ]
    if cluster:
        found.append(Resource(ResourceType.CLUSTER, PatternType.LITERAL, CLUSTER_NAME))
    return found


def parse_resource(kind: ResourceType, text: str) -> Resource:
    if not text:
        raise InvalidArgument(f"the name of the {kind.name.lower()} is empty")
    if text != WILDCARD and text.endswith(WILDCARD):
        return Resource(kind, PatternType.PREFIXED, text.removesuffix(WILDCARD))
    return Resource(kind, PatternType.LITERAL, text)


def parse_operation(text: str) -> Operation:
    if text.lower() not in OPERATIONS:
        raise InvalidArgument(f"operation {text!r} is none of {', '.join(OPERATIONS)}")
    return OPERATIONS[text.lower()]


def _parse_permission(text: str) -> Permission:
    if one_name(text, "permission") not in PERMISSIONS:
        raise InvalidArgument(f"permission {text!r} is neither 'allow' nor 'deny'")
    return PERMISSIONS[text]


def principal_of(user: str) -> str:
    return user if ":" in one_name(user, "user") else f"User:{user}"


def user_of(principal: str) -> str:
    name = principal.removeprefix("User:")
    # Without `User:`, a name with a colon would be taken for a principal of another type.
    return principal if ":" in name else name


def creation_of(
    principal: str, permission: Permission, operation: Operation, resource: Resource, host: str
) -> dict[str, Any]:
    """Return one item of a CreateAcls request."""
    return {
        "resource_type": resource.kind,
        "resource_name": resource.name,
        "resource_pattern_type": resource.pattern,
        "principal": principal,
        "host": host,
        "operation": operation,
        "permission_type": permission,
    }


def filter_of(
    user: str | None, resource: Resource | None, *, finds_patterns: bool = False
) -> dict[str, Any]:
    """Return a filter for ACLs.

    With `finds_patterns`, it also finds the ACLs that apply to the resource by a prefix or by `*`.
    """
    pattern = PatternType.ANY if resource is None else resource.pattern
    if (
        finds_patterns
        and resource is not None
        and resource.pattern is PatternType.LITERAL
        and resource.name != WILDCARD
    ):
        pattern = PatternType.MATCH
    return {
        "resource_type_filter": ResourceType.ANY if resource is None else resource.kind,
        "resource_name_filter": None if resource is None else resource.name,
        "pattern_type_filter": pattern,
        "principal_filter": None if user is None else principal_of(user),
        "host_filter": None,
        "operation": Operation.ANY,
        "permission_type": Permission.ANY,
    }


def _found(resource: Fields, acl: Fields) -> Acl:
    named = Resource(
        ResourceType(resource.resource_type),
        PatternType(resource.pattern_type),
        resource.resource_name,
    )
    return _acl(
        acl.principal, Permission(acl.permission_type), Operation(acl.operation), named, acl.host
    )


def _acl(
    principal: str, permission: Permission, operation: Operation, resource: Resource, host: str
) -> Acl:
    return Acl(
        user=user_of(principal),
        permission=word_of(permission),
        operation=word_of(operation),
        resource_type=word_of(resource.kind),
        resource_name=resource.name_text,
        host=host,
    )
