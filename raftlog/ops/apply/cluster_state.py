"""Reads the topics, users, rights and quotas of a cluster. All functions raise ClientError."""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import batched
from typing import TYPE_CHECKING, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.config.node import super_users_of
from raftlog.base.protocol.acls import Operation, PatternType, Permission, ResourceType
from raftlog.base.text.jaas import user_in
from raftlog.clients.admin import acls
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.grants import may_allow_everyone
from raftlog.clients.admin.queries.cluster import is_raftlog, registered_brokers
from raftlog.clients.admin.queries.configs import (
    BROKER,
    SOURCES,
    TOPIC,
    TOPIC_SOURCE,
    VALUE_TYPES,
    Resource,
    config_values,
    describe_several,
)
from raftlog.clients.admin.queries.partitions import is_internal, topics_of
from raftlog.clients.admin.queries.reassignments import count_added
from raftlog.clients.admin.queries.topics import default_replication_factor
from raftlog.clients.admin.quotas import QuotaAdmin
from raftlog.clients.admin.topics import TOPICS_PER_REQUEST_MAX
from raftlog.clients.admin.users import MECHANISM_DEFAULT, UserAdmin, offered_mechanisms
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.wire import check

from .definition import (
    MANAGED_CONFIGS,
    USER_PREFIX,
    Definition,
    Owner,
    Right,
    Topic,
    User,
    is_own_topic,
)
from .diff import ClusterState

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

PROBE_TOPIC: Final = "raftlog-default-replicas"  # It is only validated, and never created.
SUPER_USERS: Final = "super.users"


def read_state(brokers: Brokers, wanted: Definition) -> ClusterState:
    """Read what a file is about. So a file with only topics needs no rights on the cluster."""
    visible = topics_of(brokers.retry(brokers.metadata), internal=True)
    if missing := sorted(wanted.topics.keys() - visible.keys()):
        for topic in brokers.retry(lambda: brokers.metadata(missing)).topics:
            if topic.error_code == Code.TOPIC_AUTHORIZATION_FAILED:
                check(topic.error_code, about=f"topic {topic.name}")
    named = {name: topic for name, topic in visible.items() if name in wanted.topics}
    topics, types = _read_topics(brokers, named)
    quotas = _read_quotas(brokers) if wanted.users or wanted.quotas else {}
    has_factors = any(topic.replication_factor for topic in wanted.topics.values())
    state = ClusterState(
        definition=Definition(topics=topics, quotas=quotas),
        topic_names=visible.keys(),
        config_types=types,
        local_broker_count=_local_broker_count(brokers) if has_factors else None,
    )
    return _with_security(brokers, state) if wanted.users else state


def read_definition(brokers: Brokers) -> Definition:
    """Read all that a file can have. A replication factor is left out if it is the default."""
    visible = topics_of(brokers.retry(brokers.metadata), internal=True)
    ordinary = {
        name: topic
        for name, topic in visible.items()
        if not (is_internal(topic) or is_own_topic(name))
    }
    topics, _ = _read_topics(brokers, ordinary)
    with suppress(Refused):
        usual = default_replication_factor(brokers, PROBE_TOPIC)
        for name, topic in topics.items():
            if topic.replication_factor == usual:
                topics[name] = topic._replace(replication_factor=None)
    rights = _read_rights(brokers) or frozenset()
    quotas = _read_quotas(brokers)
    principals = [
        *(right.principal for right in rights),
        *(USER_PREFIX + owner.user for owner in quotas if owner.user is not None),
    ]
    users = dict.fromkeys(principals, User(has_password=False))
    # The file must not create logins of nodes and other super users on another cluster.
    credentials = _read_credentials(brokers)
    for principal in credentials.keys() & (_read_super_users(brokers) or ()):
        del credentials[principal]
    users |= _users_with(credentials)
    return Definition(topics=topics, users=users, rights=rights, quotas=quotas)


def _with_security(brokers: Brokers, state: ClusterState) -> ClusterState:
    rights = _read_rights(brokers)
    mechanisms = offered_mechanisms(brokers)
    properties = brokers.session.properties
    uses_sasl = "sasl" in properties.get("security.protocol", "").lower()
    has_logins = rights is not None or uses_sasl or bool(mechanisms)
    credentials = _read_credentials(brokers) if has_logins else {}
    users = _users_with(credentials)
    return replace(
        state,
        definition=replace(state.definition, users=users, rights=rights or frozenset()),
        has_authorizer=rights is not None,
        has_logins=has_logins,
        mechanisms=mechanisms,
        credentials=credentials,
        opens_without_acls=rights is not None and may_allow_everyone(brokers),
        is_raftlog=is_raftlog(brokers),
        own_user=user_in(properties),
        super_users=None if rights is None else _read_super_users(brokers),
    )


def _read_topics(
    brokers: Brokers, found: Mapping[str, Fields]
) -> tuple[dict[str, Topic], dict[str, str]]:
    """Return the topics, and the type of each of their configs.

    What a cluster stores on a topic by itself has another source than the topic, or is hidden.
    """
    moving = {key.topic for key in count_added(brokers, found.values())}
    topics = {}
    types: dict[str, str] = {}
    for names in batched(found, TOPICS_PER_REQUEST_MAX, strict=False):
        resources = [Resource(TOPIC, name) for name in names]
        for resource, configs in describe_several(brokers, resources, with_synonyms=False).items():
            if isinstance(configs, ClientError):
                raise configs
            own = [
                each
                for each in configs
                if SOURCES.get(each.config_source) == TOPIC_SOURCE
                and each.name not in MANAGED_CONFIGS
                and not each.is_sensitive
            ]
            types |= {each.name: VALUE_TYPES.get(each.config_type, "") for each in own}
            partitions = found[resource.name].partitions
            replicas = min((len(each.replica_nodes) for each in partitions), default=None)
            topics[resource.name] = Topic(
                len(partitions),
                None if resource.name in moving else replicas,
                {each.name: each.value or "" for each in own},
            )
    return topics, types


def _read_rights(brokers: Brokers) -> frozenset[Right] | None:
    """Return None if the cluster has no authorizer."""
    everything = acls.filter_of(None, None)
    answer = brokers.retry(lambda: brokers.ask(ApiKey.DESCRIBE_ACLS, everything))
    if answer.error_code == Code.SECURITY_DISABLED:
        return None
    check(answer.error_code, answer.error_message)
    return frozenset(
        Right(
            acl.principal,
            Permission(acl.permission_type),
            Operation(acl.operation),
            acls.Resource(
                ResourceType(each.resource_type), PatternType(each.pattern_type), each.resource_name
            ),
            acl.host,
        )
        for each in answer.resources
        for acl in each.acls
    )


def _read_super_users(brokers: Brokers) -> Collection[str] | None:
    """Return None if this user may not read them, and for Apache Kafka, which hides them."""
    with suppress(Refused):
        if is_raftlog(brokers):
            broker = Resource(BROKER, str(brokers.retry(brokers.node_ids)[0]))
            return super_users_of(config_values(brokers, broker, [SUPER_USERS])[SUPER_USERS])
    return None


def _read_credentials(brokers: Brokers) -> dict[str, list[str]]:
    """Return the mechanisms for which each principal has a password."""
    return {
        USER_PREFIX + user.name: [each.mechanism for each in user.credentials]
        for user in connect(UserAdmin, brokers).list_users()
    }


def _users_with(credentials: Mapping[str, Collection[str]]) -> dict[str, User]:
    users = {}
    for principal, mechanisms in credentials.items():
        other = None if MECHANISM_DEFAULT in mechanisms else next(iter(mechanisms), None)
        users[principal] = User(has_password=True, mechanism=other)
    return users


def _read_quotas(brokers: Brokers) -> dict[Owner, dict[str, float]]:
    quotas: dict[Owner, dict[str, float]] = {}
    for each in connect(QuotaAdmin, brokers).list_quotas():
        quotas.setdefault(Owner(each.user, each.client_id, each.ip), {})[each.name] = each.value
    return quotas


def _local_broker_count(brokers: Brokers) -> int | None:
    registered = registered_brokers(brokers)
    return len(registered) if _are_local([each.host for each in registered]) else None


def _are_local(hosts: Collection[str]) -> bool:
    try:
        return all(host == "localhost" or ipaddress.ip_address(host).is_loopback for host in hosts)
    except ValueError:
        return False
