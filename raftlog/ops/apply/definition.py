"""PURE: the topics, users, rights and quotas that a file asks for, or that a cluster has."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftlog.base.ids import METADATA_TOPIC, MIRROR_CONFIGS
from raftlog.base.protocol.acls import WILDCARD, Operation, PatternType, Permission, ResourceType
from raftlog.base.protocol.principals import ANONYMOUS
from raftlog.clients.admin.acls import Resource, word_of
from raftlog.clients.admin.bookkeeping import is_read_by

USER_PREFIX: Final = "User:"
# Mirrors and moves of replicas set these topic configs while they work.
MANAGED_CONFIGS: Final = frozenset(
    {
        *MIRROR_CONFIGS,
        "leader.replication.throttled.replicas",
        "follower.replication.throttled.replicas",
    }
)
RESOURCE_KINDS: Final = {word_of(each): each for each in ResourceType if each > ResourceType.ANY}


class Topic(NamedTuple):
    """None leaves a number to the cluster. `configs` has only those of the topic itself."""

    partitions: int | None
    replication_factor: int | None
    configs: Mapping[str, str]


class User(NamedTuple):
    """Without a `mechanism`, the password is for one that the cluster offers."""

    has_password: bool
    mechanism: str | None = None


class Right(NamedTuple):
    """One ACL, exactly as the cluster stores it."""

    principal: str
    permission: Permission
    operation: Operation
    resource: Resource
    host: str = WILDCARD

    def __str__(self) -> str:
        origin = "" if self.host == WILDCARD else f" from {self.host}"
        _, pattern, name = self.resource
        is_like_prefix = pattern is PatternType.LITERAL and name[1:].endswith(WILDCARD)
        target = f"{self.resource}{' (literal)' if is_like_prefix else ''}"
        return f"{word_of(self.permission)} {word_of(self.operation)} on {target}{origin}"


class Owner(NamedTuple):
    """Whose quotas these are. `*` stands for all that have none of their own."""

    user: str | None = None
    client_id: str | None = None
    ip: str | None = None

    def __str__(self) -> str:
        named = zip(("user", "client id", "ip"), self, strict=True)
        return ", ".join(f"{kind} {name}" for kind, name in named if name is not None)


@dataclass(frozen=True, kw_only=True)
class Definition:
    """The keys of `users` are principals, such as `User:anna`."""

    topics: Mapping[str, Topic] = field(default_factory=dict)
    users: Mapping[str, User] = field(default_factory=dict)
    rights: frozenset[Right] = frozenset()
    quotas: Mapping[Owner, Mapping[str, float]] = field(default_factory=dict)


# A topic, one config of a topic, the principal of a user, a right, or the owner of quotas.
type Item = str | tuple[str, str] | Right | Owner


@dataclass(frozen=True, kw_only=True)
class ClusterFile:
    """A file without mistakes. The rights in `unchecked` have the key `pattern`."""

    name: str
    definition: Definition
    lines: Mapping[Item, int] = field(default_factory=dict)
    unchecked: frozenset[Right] = frozenset()

    def at(self, item: Item | None, text: str) -> str:
        """Return the text, behind the place of the item in the file."""
        line = None if item is None else self.lines.get(item)
        return f"{self.name}: {text}" if line is None else f"{self.name}, line {line}: {text}"


def is_own_topic(name: str) -> bool:
    """True if brokers, the registry, jobs or workers keep their state in this topic."""
    return name == METADATA_TOPIC or not is_read_by(name, WILDCARD)


def login_of(principal: str) -> str | None:
    """Return the name of a user, or None for another kind of principal."""
    return principal.removeprefix(USER_PREFIX) if principal.startswith(USER_PREFIX) else None


def can_have_password(principal: str) -> bool:
    return login_of(principal) not in (None, WILDCARD, ANONYMOUS.name)
