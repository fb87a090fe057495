"""PURE: compares a file with a cluster, and returns the steps that make them equal.

The order of the steps is safe after each of them. Nobody has a right that neither the old nor the
new state gives, and nobody lacks a right that both give. A new user can log in only when its
denials and quotas are in place.

With `allow.everyone.if.no.acl.found`, the first ACL of a resource closes it to all others, also to
this login. So the new ACLs then come after the topics and quotas, and take effect together.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from itertools import batched
from typing import Final

from raftlog.base.protocol.acls import ANY_USER, WILDCARD, Operation, Permission, ResourceType
from raftlog.base.text.display import counted
from raftlog.clients.admin.acl_checks import check_denied_user
from raftlog.clients.admin.acls import close_topics, no_login_text, user_of
from raftlog.clients.admin.grants import ALLOW_EVERYONE, DELETED
from raftlog.clients.admin.topic_differences import (
    meaning,
    partitions_difference,
    replicas_difference,
)
from raftlog.clients.admin.users import MECHANISM_DEFAULT, MECHANISMS, check_among, doubtful_user
from raftlog.clients.connection.errors import InvalidArgument

from .definition import USER_PREFIX, ClusterFile, Definition, Owner, Right, Topic, login_of
from .steps import (
    AddPartitions,
    AddRights,
    AlterConfigs,
    AlterQuotas,
    CreateTopic,
    CreateUser,
    RemoveRights,
    Step,
)

RIGHTS_PER_REQUEST_MAX: Final = 1000


@dataclass(frozen=True, kw_only=True)
class ClusterState:
    """What a cluster has, and what it can do."""

    definition: Definition
    topic_names: Collection[str] = ()  # Also of the topics that `definition` leaves out.
    config_types: Mapping[str, str] = field(default_factory=dict)
    has_authorizer: bool = True
    has_logins: bool = True
    mechanisms: Collection[str] = ()  # Those that listeners offer. It is empty if that is unknown.
    credentials: Mapping[str, Collection[str]] = field(default_factory=dict)  # Users' mechanisms.
    opens_without_acls: bool = False
    is_raftlog: bool = True
    own_user: str | None = None
    super_users: Collection[str] | None = None  # None if the cluster does not tell them.
    local_broker_count: int | None = None  # None unless only this machine can reach the brokers.


@dataclass
class Diff:
    """`refusals` prevent all steps, `risks` need consent, and `notes` are only shown."""

    steps: list[Step] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    risks: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def compare(file: ClusterFile, cluster: ClusterState) -> Diff:
    diff = Diff()
    added, removed = _changed_rights(file, cluster, diff)
    denials = {each for each in added if each.permission is Permission.DENY}
    first = set() if cluster.opens_without_acls else denials
    diff.steps += map(AddRights, _batches(first))
    _compare_topics(file, cluster, diff)
    _compare_quotas(file.definition, cluster.definition, diff)
    diff.steps += map(AddRights, _batches(set(added) - first))
    _compare_users(file, cluster, diff)
    for permission in (Permission.ALLOW, Permission.DENY):
        diff.steps += map(RemoveRights, _batches(r for r in removed if r.permission is permission))
    return diff


def _batches(rights: Iterable[Right]) -> Iterator[tuple[Right, ...]]:
    """Split rights into requests. Those on the cluster come first, and then denials."""

    def position(right: Right) -> tuple[object, ...]:
        is_allowed = right.permission is Permission.ALLOW
        return not _is_on_cluster(right), is_allowed, right.resource, right

    return batched(sorted(rights, key=position), RIGHTS_PER_REQUEST_MAX, strict=False)


def _is_on_cluster(right: Right) -> bool:
    return right.resource.kind is ResourceType.CLUSTER


def _compare_topics(file: ClusterFile, cluster: ClusterState, diff: Diff) -> None:
    limit = cluster.local_broker_count
    reduced = []
    for name, wanted in file.definition.topics.items():
        present = cluster.definition.topics.get(name)
        if limit is not None and (wanted.replication_factor or 0) > limit:
            reduced.append(name)
            wanted = wanted._replace(replication_factor=None if present else limit)
        if present is None:
            diff.steps.append(CreateTopic(name, wanted))
            continue
        if values := _changed_configs(wanted, present, cluster.config_types):
            diff.steps.append(AlterConfigs(name, values, present.configs))
        _compare_counts(file, name, wanted, present, diff)
    if reduced and limit:
        diff.notes.append(
            f"skipped the replication-factor of {counted(len(reduced), 'topic')}, "
            f"because this local cluster has only {counted(limit, 'broker')}"
        )


def _changed_configs(
    wanted: Topic, present: Topic, types: Mapping[str, str]
) -> dict[str, str | None]:
    changed = {
        name: text
        for name, text in wanted.configs.items()
        if name not in present.configs
        or meaning(name, types.get(name), text)
        != meaning(name, types.get(name), present.configs[name])
    }
    return changed | dict.fromkeys(sorted(present.configs.keys() - wanted.configs.keys()))


def _compare_counts(
    file: ClusterFile, name: str, wanted: Topic, present: Topic, diff: Diff
) -> None:
    total, count = wanted.partitions, present.partitions
    if total and count and total > count:
        diff.steps.append(AddPartitions(name, total, count))
    elif total and count and total < count:
        text = f"topic {name} {partitions_difference(name, count, total)}, so write {count}"
        diff.refusals.append(file.at((name, "partitions"), text))
    factor, replicas = wanted.replication_factor, present.replication_factor
    if factor and replicas and factor != replicas:
        text = f"topic {name} {replicas_difference(name, replicas, factor)}"
        diff.refusals.append(file.at((name, "replication-factor"), text))


def _compare_quotas(wanted: Definition, present: Definition, diff: Diff) -> None:
    def is_of_named_user(owner: Owner) -> bool:
        return owner.user is not None and USER_PREFIX + owner.user in wanted.users

    for owner in dict.fromkeys([*wanted.quotas, *filter(is_of_named_user, present.quotas)]):
        before = present.quotas.get(owner, {})
        after = wanted.quotas.get(owner, {})
        names = sorted(name for name in {*before, *after} if before.get(name) != after.get(name))
        if names:
            diff.steps.append(AlterQuotas(owner, {name: after.get(name) for name in names}, before))


def _compare_users(file: ClusterFile, cluster: ClusterState, diff: Diff) -> None:
    users = {key: user for key, user in file.definition.users.items() if user.has_password}
    if users and not cluster.has_logins:
        diff.notes.append(
            f"skipped the passwords of {counted(len(users), 'user')}, "
            "because this cluster has no logins"
        )
        return
    offered = [each for each in MECHANISMS if each in cluster.mechanisms]
    usual = offered[0] if offered and MECHANISM_DEFAULT not in offered else MECHANISM_DEFAULT
    for principal, user in users.items():
        present = cluster.definition.users.get(principal)
        if present is not None and present.has_password:
            if user.mechanism not in (None, *cluster.credentials.get(principal, ())):
                text = (
                    f"user {user_of(principal)} exists, and has no password for {user.mechanism}. "
                    "`apply` gives passwords only to new users; `raftlog users set` adds one"
                )
                diff.notes.append(file.at(principal, text))
            continue
        mechanism = user.mechanism or usual
        try:
            check_among(cluster.mechanisms, mechanism, choice='mechanism = "{}"')
        except InvalidArgument as error:
            other_way = "If the user logs in without SCRAM, write `password = false`"
            diff.refusals.append(file.at(principal, f"{error}. {other_way}"))
        diff.steps.append(CreateUser(principal.removeprefix(USER_PREFIX), mechanism))


def _changed_rights(
    file: ClusterFile, cluster: ClusterState, diff: Diff
) -> tuple[list[Right], list[Right]]:
    """Return the rights to add and those to remove, and note what is doubtful about them."""
    wanted = file.definition
    before = cluster.definition.rights
    if not cluster.has_authorizer:
        if wanted.rights:
            diff.notes.append(
                f"skipped {counted(len(wanted.rights), 'right')}, because this cluster has no "
                "authorizer: every client may do everything"
            )
        return [], []
    added = sorted(wanted.rights - before)
    removed = sorted(
        each
        for each in before - wanted.rights
        if each.principal in wanted.users and not each.principal.startswith(f"{DELETED}:")
    )
    after = (before | wanted.rights).difference(removed)
    _check_added(file, cluster, [each for each in added if each not in file.unchecked], diff)
    _check_own_rights(file, cluster, after, diff)
    if removed:
        diff.risks.append(_removal_text(removed))
    if cluster.opens_without_acls:
        added += _placeholders(removed, after)
    return added, removed


def _check_added(
    file: ClusterFile, cluster: ClusterState, added: Collection[Right], diff: Diff
) -> None:
    """Make the checks of `acls allow` and `acls deny`, as if the file were applied already."""
    topics = {*cluster.topic_names, *file.definition.topics}
    users = [
        principal.removeprefix(USER_PREFIX)
        for definition in (cluster.definition, file.definition)
        for principal, user in definition.users.items()
        if user.has_password
    ]
    # Many rights share a topic or a user, and the search for similar names is slow.
    doubts_of_topic = cache(lambda text: [] if text in topics else close_topics([text], topics))
    doubt_of_user = cache(lambda name: doubtful_user(name, sorted(set(users))))
    for right in added:
        name = login_of(right.principal)
        is_denial = right.permission is Permission.DENY
        if right.resource.kind is ResourceType.TOPIC:
            for doubt in doubts_of_topic(right.resource.name_text):
                (diff.risks if is_denial else diff.notes).append(file.at(right, doubt))
        if name is None and cluster.is_raftlog:
            diff.refusals.append(file.at(right.principal, no_login_text(right.principal)))
        if name is None or name == WILDCARD:
            continue
        try:
            if is_denial:
                check_denied_user(name, users)
        except InvalidArgument as error:
            # The command's way to insist on the name is no key of the file.
            reason, _, _ = str(error).partition(". If you do mean")
            insist = 'If you do mean this name, add `pattern = "literal"` to the rule'
            diff.refusals.append(file.at(right, f"{reason}. {insist}"))
        if unknown := doubt_of_user(name):
            diff.notes.append(file.at(right.principal, unknown))


def _check_own_rights(
    file: ClusterFile, cluster: ClusterState, after: Collection[Right], diff: Diff
) -> None:
    """Refuse to lock this login out. It could neither finish the changes, nor undo them."""
    before = cluster.definition.rights
    was_open = cluster.opens_without_acls and not any(map(_is_on_cluster, before))
    closes = was_open and any(map(_is_on_cluster, after))
    if closes:
        diff.risks.append(
            f"this adds the first right on the cluster itself. If {ALLOW_EVERYONE} is true, "
            "nodes and administrators then need such rights, too, unless they are super users"
        )
    principal = f"{USER_PREFIX}{cluster.own_user}"
    if cluster.own_user is None or principal in (cluster.super_users or ()):
        return
    former_hosts, hosts = (_managing_hosts(principal, each) for each in (before, after))
    if not (former_hosts or (closes and cluster.super_users is not None)):
        return
    if not hosts:
        text = (
            f"user {cluster.own_user}, as which you have logged in, would lose the right to change "
            "rights. Give it `allow.alter = { cluster = true }` and no denial of that, "
            "or log in as another administrator"
        )
        diff.refusals.append(file.at(principal, text))
    elif WILDCARD not in hosts and not (former_hosts and former_hosts <= hosts):
        # A client can't know the address that the cluster sees.
        text = (
            f"user {cluster.own_user}, as which you have logged in, could then change rights "
            f"only from {', '.join(sorted(hosts))}"
        )
        diff.risks.append(file.at(principal, text))


def _managing_hosts(principal: str, rights: Collection[Right]) -> set[str]:
    """Return the hosts from which these ACLs let a user read and change ACLs."""
    own = [r for r in rights if r.principal in (principal, ANY_USER) and _is_on_cluster(r)]
    granting = (Operation.ALL, Operation.ALTER)
    denied = {each.operation for each in own if each.permission is Permission.DENY}
    if not denied.isdisjoint((*granting, Operation.DESCRIBE)):
        return set()
    return {each.host for each in own if each.operation in granting}


def _removal_text(removed: Collection[Right]) -> str:
    users = ", ".join(dict.fromkeys(user_of(each.principal) for each in removed))
    text = f"this removes {counted(len(removed), 'right')} of {users}, which the file does not have"
    if any(each.operation is Operation.CLUSTER_ACTION for each in removed):
        return f"{text}. Nodes that log in as such a user stop working without cluster-action"
    return text


def _placeholders(removed: Collection[Right], after: Collection[Right]) -> list[Right]:
    """Return denials for nobody, so that no resource opens to everybody with its last ACL."""
    guarded = {each.resource for each in after}
    principals = {
        each.resource: f"{DELETED}:{user_of(each.principal)}"
        for each in removed
        if each.permission is Permission.ALLOW and each.resource not in guarded
    }
    return [
        Right(principal, Permission.DENY, Operation.ALL, resource)
        for resource, principal in principals.items()
    ]
