"""Describes changed configs, ACLs, quotas, users and tokens for events.py, without secrets."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum
from itertools import batched
from operator import attrgetter
from typing import Any, Final
from uuid import UUID

from raftlog.base.config import client_metrics, group, topic
from raftlog.base.config.node import key_of
from raftlog.base.config.types import ConfigKey
from raftlog.base.protocol.acls import WILDCARD, Operation, PatternType, Permission, ResourceType
from raftlog.base.protocol.history import ChangedValue
from raftlog.base.protocol.history_text import HIDDEN, bounded, user_of
from raftlog.base.text.display import iso_time
from raftlog.base.text.passwords import without_passwords
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.configs import UNCHOSEN
from raftlog.node.core.metadata.entities import ConfigResource, QuotaEntity

ACLS_SORTED_MAX: Final = 200  # Sorting thousands at once would block the event loop.

_KEY_OF: Final[Mapping[int, Callable[[str], ConfigKey | None]]] = {
    r.RESOURCE_BROKER: key_of,
    r.RESOURCE_TOPIC: topic.KEYS.get,
    r.RESOURCE_GROUP: group.KEYS.get,
    r.RESOURCE_CLIENT_METRICS: client_metrics.KEYS.get,
}
_MECHANISMS: Final = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}


def changed_keys(before: Mapping[Any, Any], after: Mapping[Any, Any]) -> tuple[Any, ...]:
    """Return the sorted keys whose values differ."""
    if before is after:
        return ()
    keys = before.keys() | after.keys()
    return tuple(sorted(key for key in keys if before.get(key) != after.get(key)))


def changed_value[Key, Value](
    name: str,
    key: Key,
    before: Mapping[Key, Value],
    after: Mapping[Key, Value],
    text_of: Callable[[Value], str | None] = str,
) -> ChangedValue:
    """Return the change of one key. `text_of` returns what may be shown of a value."""
    values = before.get(key), after.get(key)
    return ChangedValue(name, *(None if value is None else text_of(value) for value in values))


def config_change(
    resource: ConfigResource, name: str, before: Mapping[str, str], after: Mapping[str, str]
) -> ChangedValue:
    """Return the change of a config. As in Kafka, one with an unknown name counts as a secret."""
    resource_type, _ = resource
    key = _KEY_OF[resource_type](name) if resource_type in _KEY_OF else None

    def text_of(value: str) -> str | None:
        if key is None or key.is_sensitive:
            return HIDDEN
        if resource == (r.RESOURCE_BROKER, "") and UNCHOSEN.get(name) == value:
            return None
        if name.endswith(".url"):
            return bounded(without_passwords(value, value))
        return bounded(value)

    return changed_value(bounded(name), name, before, after, text_of)


def acl_changes(
    ids: set[UUID],
    before: Mapping[UUID, r.AccessControlEntryRecord],
    after: Mapping[UUID, r.AccessControlEntryRecord],
) -> Iterator[ChangedValue]:
    """Yield the ACLs that were added or removed. The value of an ACL is `allow` or `deny`."""
    for part in batched(sorted(ids, key=attrgetter("int")), ACLS_SORTED_MAX, strict=False):
        changes = [
            changed_value(_acl_name(acl), acl_id, before, after, _permission_of)
            for acl_id in part
            if (acl := after.get(acl_id) or before.get(acl_id)) is not None
        ]
        yield from sorted(changes, key=attrgetter("name"))


def quota_changes(
    entity: QuotaEntity, before: Mapping[str, float], after: Mapping[str, float]
) -> tuple[ChangedValue, ...]:
    owner = " and ".join(
        f"the default {kind}" if name is None else f"{kind} {bounded(name)}"
        for kind, name in entity
    )
    return tuple(
        changed_value(f"{key} of {owner}", key, before, after, "{:.15g}".format)
        for key in changed_keys(before, after)
    )


def password_change(
    key: tuple[str, int], before: Mapping[Any, Any], after: Mapping[Any, Any]
) -> ChangedValue:
    user, mechanism = key
    name = f"the {_MECHANISMS.get(mechanism, 'SCRAM')} password of {bounded(user)}"
    return changed_value(name, key, before, after, lambda _: HIDDEN)


def token_change(
    token_id: str,
    before: Mapping[str, r.DelegationTokenRecord],
    after: Mapping[str, r.DelegationTokenRecord],
) -> ChangedValue:
    """Return the change of a token. Its id is no secret: a login also needs its HMAC."""
    owner = user_of((after.get(token_id) or before[token_id]).owner)
    name = f"the expiry of token {token_id} of {owner}"
    return changed_value(
        name, token_id, before, after, lambda token: iso_time(token.expiration_timestamp)
    )


def _acl_name(acl: r.AccessControlEntryRecord) -> str:
    """Return words such as `anna read on topic orders-* from 10.0.0.7`."""
    resource = _word(ResourceType, acl.resource_type)
    if acl.resource_type != ResourceType.CLUSTER:
        star = "*" if acl.pattern_type == PatternType.PREFIXED else ""
        resource += f" {bounded(acl.resource_name)}{star}"
    host = "" if acl.host == WILDCARD else f" from {bounded(acl.host)}"
    return f"{user_of(acl.principal)} {_word(Operation, acl.operation)} on {resource}{host}"


def _permission_of(acl: r.AccessControlEntryRecord) -> str:
    return _word(Permission, acl.permission_type)


def _word(kind: type[IntEnum], code: int) -> str:
    return kind(code).name.lower().replace("_", "-") if code in kind else str(code)
