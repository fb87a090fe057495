"""Refuses an ACL that no request can match. Brokers store such a rule, and it does nothing.

All functions raise InvalidArgument.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection
from fnmatch import fnmatchcase
from typing import Final

from raftlog.base.ids import TOPIC_NAME_CHARACTERS_MAX, TOPIC_NAME_PATTERN
from raftlog.base.protocol.acls import WILDCARD, Operation, ResourceType
from raftlog.clients.connection.errors import InvalidArgument

NAMED_MAX: Final = 5
_OF_ALL: Final = {Operation.ALL, Operation.DESCRIBE}
_CONFIGS: Final = {Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS}
_IMPLY_DESCRIBE: Final = {Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER}
# The operations that requests ask for.
OPERATIONS_OF: Final = {
    ResourceType.TOPIC: {*_OF_ALL, *_CONFIGS, *_IMPLY_DESCRIBE, Operation.CREATE},
    ResourceType.GROUP: {*_OF_ALL, *_CONFIGS, Operation.READ, Operation.DELETE},
    ResourceType.TRANSACTIONAL_ID: {*_OF_ALL, Operation.WRITE, Operation.TWO_PHASE_COMMIT},
    ResourceType.CLUSTER: {
        *_OF_ALL,
        *_CONFIGS,
        Operation.CREATE,
        Operation.DELETE,
        Operation.ALTER,
        Operation.CLUSTER_ACTION,
        Operation.IDEMPOTENT_WRITE,
    },
    ResourceType.DELEGATION_TOKEN: _OF_ALL,
    ResourceType.USER: {Operation.ALL, Operation.CREATE_TOKENS, Operation.DESCRIBE_TOKENS},
}


def check_topic(text: str) -> None:
    """Check a name, a prefix that ends with `*`, or `*`."""
    name = text.removesuffix(WILDCARD)
    if not name:
        return
    if WILDCARD in name:
        why = "`*` works only at the end, as in 'orders-*'"
    elif "," in name:
        why = "give each topic separately, and not as a list with commas"
    elif not re.fullmatch(TOPIC_NAME_PATTERN, name):
        why = "a name has only ASCII letters, digits, '.', '_' and '-'"
    elif len(name) > TOPIC_NAME_CHARACTERS_MAX:
        why = f"a name has at most {TOPIC_NAME_CHARACTERS_MAX} characters"
    elif text in (".", ".."):
        why = "Kafka does not allow this name"
    else:
        return
    raise InvalidArgument(f"no topic can match {text!r}: {why}")


def check_principal(principal: str) -> None:
    kind, _, name = principal.partition(":")
    if not name:
        raise InvalidArgument("the name of the user is empty; '*' means all users")
    meant = f"User:{name.strip()}"
    if kind.strip().lower() in ("user", "users") and principal != meant:
        raise InvalidArgument(f"no user can match {principal!r}; write {meant!r}")


def check_denied_user(name: str, users: Collection[str]) -> None:
    """Refuse a name that stands for known users only as a list, as a pattern or in another case.

    Brokers compare names exactly, so these users would keep their access.
    """
    if name == WILDCARD or name in users:
        return
    items = [item.strip().lower() for item in name.split(",")]
    meant = sorted(user for user in users if any(fnmatchcase(user.lower(), each) for each in items))
    if meant:
        raise InvalidArgument(
            f"no user is named {name!r}, so this would not deny {', '.join(meant[:NAMED_MAX])}: "
            f"give one exact name at a time. If you do mean this name, write {f'User:{name}'!r}"
        )


def check_host(host: str) -> None:
    """Check `*`, an IP address or a network. Brokers compare a single address as a string."""
    if not host:
        raise InvalidArgument("the host is empty; None means all hosts")
    if host == WILDCARD:
        return
    address, slash, length = host.partition("/")
    try:
        parsed = ipaddress.ip_address(address)
        if slash:
            ipaddress.ip_network((address, int(length)), strict=False)
    except ValueError:
        raise InvalidArgument(
            f"no connection can match the host {host!r}: give an IP address such as 127.0.0.1, "
            "or a network such as 10.0.0.0/8"
        ) from None
    if parsed.is_unspecified and not slash:
        raise InvalidArgument(f"no connection can match the host {host!r}; '*' means all hosts")
    if parsed.version == 6 and not slash:
        from raftlog.node.network.addresses import kafka_address

        if (spelling := kafka_address(parsed.packed)) != host:
            raise InvalidArgument(f"no connection can match the host {host!r}; write {spelling}")


def is_asked_for(operation: Operation, kinds: Collection[ResourceType]) -> bool:
    """True if requests ask for this operation on one of these kinds of resources."""
    return any(operation in OPERATIONS_OF[kind] for kind in kinds)
