"""Reads a cluster's file, and checks all that needs no cluster. `raftlog docs apply` has its form.

The parsers and checks are those of the commands. This module adds the lines of the mistakes.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from raftlog.base.config import ignored
from raftlog.base.config.topic import KEYS
from raftlog.base.errors import InvalidTopic
from raftlog.base.protocol.acls import (
    CLUSTER_NAME,
    WILDCARD,
    PatternType,
    Permission,
    ResourceType,
)
from raftlog.base.protocol.quotas import OF_CLIENTS, QuotaKey
from raftlog.base.text.decoding import NotText, read_text
from raftlog.base.text.names import nearest
from raftlog.base.text.toml_keys import KeyPath, lines_of_keys
from raftlog.clients.admin import acl_checks
from raftlog.clients.admin.acls import (
    OPERATIONS,
    PERMISSIONS,
    Resource,
    check_rules,
    parse_resource,
    principal_of,
    user_of,
    word_of,
)
from raftlog.clients.admin.arguments import config_texts, one_name
from raftlog.clients.admin.quotas import quota_value
from raftlog.clients.admin.users import MECHANISMS
from raftlog.clients.connection.errors import InvalidArgument, Mistakes, file_errors
from raftlog.node.core.controller.topics import check_topic_name

from .definition import (
    MANAGED_CONFIGS,
    RESOURCE_KINDS,
    ClusterFile,
    Definition,
    Item,
    Owner,
    Right,
    Topic,
    User,
    can_have_password,
    is_own_topic,
    login_of,
)

SECTIONS: Final = ("topics", "users", "client-ids", "ips")
# The numbers of a topic, with the largest values that the protocol can carry.
COUNTS_MAX: Final = {"partitions": 2**31 - 1, "replication-factor": 2**15 - 1}
TOPIC_KEYS: Final = (*COUNTS_MAX, *KEYS)
USER_KEYS: Final = (*PERMISSIONS, "quotas", "client-ids", "mechanism", "password")
RULE_KEYS: Final = (*RESOURCE_KINDS, "host", "pattern")
PATTERNS: Final = {word_of(each): each for each in (PatternType.LITERAL, PatternType.PREFIXED)}
LIKENESS_MIN: Final = 0.7  # The keys are few and short, so `raed` should find `read`.
MISTAKES_SHOWN_MAX: Final = 20
QUOTE_DOTS: Final = 'a name with a dot needs quotes, as in [{section}."{name}"]'


def read_file(path: str | os.PathLike[str]) -> ClusterFile:
    """Raises ClientError if the file can't be read, and InvalidArgument with all its mistakes."""
    name = os.fspath(path)
    with file_errors(name, NotText):
        text = read_text(name)
    return parse_file(text, name)


def parse_file(text: str, name: str) -> ClusterFile:
    """Raises InvalidArgument."""
    try:
        tables = tomllib.loads(text)
        lines = lines_of_keys(text)
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"{name} is not valid TOML: {error}") from None
    if not tables:  # A failed export leaves such a file, and no cluster would differ from it.
        raise InvalidArgument(f"{name} is empty; `raftlog docs apply` has an example")
    return _Parser(name, lines).parse(tables)


def check_rule(rights: Collection[Right]) -> None:
    """Raise InvalidArgument if `acls allow` would refuse the rights of one rule."""
    for right in rights:
        acl_checks.check_principal(right.principal)
        acl_checks.check_host(right.host)
    check_rules([(right.resource, right.operation) for right in rights])


class _Parser:
    """Collects the definition and the mistakes of one file."""

    def __init__(self, name: str, key_lines: Mapping[KeyPath, int]) -> None:
        self._name = name
        self._key_lines = key_lines
        self._mistakes: list[tuple[int, str]] = []
        self._lines: dict[Item, int] = {}
        self._topics: dict[str, Topic] = {}
        self._spellings: dict[str, str] = {}  # The topics by their names with `_` for `.`.
        self._users: dict[str, User] = {}
        self._rights: set[Right] = set()
        self._unchecked: set[Right] = set()
        self._quotas: dict[Owner, dict[str, float]] = {}

    def parse(self, tables: dict[str, Any]) -> ClusterFile:
        for section, entries, path in self._entries(tables, (), SECTIONS):
            for name, table, place in self._entries(entries, path):
                with self._checking(place):
                    if section == "topics":
                        self._topic(name, table, place)
                    elif section == "users":
                        self._user(name, table, place)
                    elif section == "ips":
                        self._owner(Owner(ip=name), table, place)
                    else:
                        self._owner(Owner(client_id=name), table, place)
        if self._mistakes:
            raise Mistakes(self._report())
        definition = Definition(
            topics=self._topics,
            users=self._users,
            rights=frozenset(self._rights),
            quotas=self._quotas,
        )
        return ClusterFile(
            name=self._name,
            definition=definition,
            lines=self._lines,
            unchecked=frozenset(self._unchecked),
        )

    def _report(self) -> str:
        found = [f"{self._name}, line {line}: {text}" for line, text in sorted(self._mistakes)]
        if len(found) > MISTAKES_SHOWN_MAX:
            found[MISTAKES_SHOWN_MAX:] = [f"and {len(found) - MISTAKES_SHOWN_MAX:,} more mistakes"]
        return "\n".join(found)

    @contextmanager
    def _checking(self, path: KeyPath) -> Iterator[None]:
        """Note a mistake at this key, and continue behind the block."""
        try:
            yield
        except (InvalidArgument, InvalidTopic) as error:
            self._mistakes.append((self._key_lines[path], str(error)))

    def _entries(
        self, table: object, path: KeyPath, known: Collection[str] | None = None
    ) -> list[tuple[str, Any, KeyPath]]:
        """Return the keys of a table with their values and paths. Unknown keys are mistakes."""
        entries = []
        if not isinstance(table, dict):
            with self._checking(path):
                raise InvalidArgument(_not_a_table(path))
            return []
        for key, value in table.items():
            with self._checking((*path, key)):
                if known is not None and key not in known:
                    raise InvalidArgument(_unknown_key(key, value, path, known))
                entries.append((key, value, (*path, key)))
        return entries

    def _topic(self, name: str, table: object, path: KeyPath) -> None:
        check_topic_name(name)
        if is_own_topic(name):
            raise InvalidArgument(
                f"topic {name} holds internal state, and its owner creates it; leave it out"
            )
        if (other := self._spellings.setdefault(name.replace(".", "_"), name)) != name:
            raise InvalidArgument(f"topic {name} collides with {other}: `.` and `_` count as equal")
        self._lines[name] = self._key_lines[path]

        counts: dict[str, int] = {}
        configs: dict[str, str] = {}
        for key, value, place in self._flattened(table, path):
            with self._checking(place):
                if (name, key) in self._lines:
                    raise InvalidArgument(f"{key} is given twice")
                self._lines[name, key] = self._key_lines[place]
                if key in COUNTS_MAX:
                    counts[key] = _count(key, value)
                else:
                    _check_config_name(key, value, topic=name)
                    self._check_section(name, table, place)
                    configs |= config_texts({key: value})
        self._topics[name] = Topic(
            counts.get("partitions"), counts.get("replication-factor"), configs
        )

    def _check_section(self, topic: str, table: Any, place: KeyPath) -> None:
        """`retention.ms` under `[topics.user.delete]` is not meant as `delete.retention.ms`."""
        outer = place[:3]
        if outer == place:
            return
        first = (*outer, next(iter(table[outer[-1]])))
        if self._key_lines[first] != self._key_lines[outer]:  # A dotted key is on one line.
            name = f"{topic}.{outer[-1]}"
            advice = QUOTE_DOTS.format(section="topics", name=name)
            raise InvalidArgument(f"the section {name} is ambiguous; {advice}")

    def _flattened(self, table: object, path: KeyPath) -> Iterator[tuple[str, Any, KeyPath]]:
        """For TOML, a name such as `retention.ms` is a table in a table."""
        for key, value, place in self._entries(table, path):
            if isinstance(value, dict) and value:
                inner = self._flattened(value, place)
                yield from ((f"{key}.{name}", each, at) for name, each, at in inner)
            else:
                yield key, value, place

    def _user(self, name: str, table: object, path: KeyPath) -> None:
        principal = principal_of(name)
        if not name:
            acl_checks.check_principal(principal)
        if user_of(principal) != name:
            raise InvalidArgument(f"write the name alone: {user_of(principal)!r}")
        self._lines[principal] = self._key_lines[path]
        has_password = can_have_password(principal)
        mechanism = None
        for key, value, place in self._entries(table, path, USER_KEYS):
            with self._checking(place):
                if key in PERMISSIONS:
                    self._rules(principal, PERMISSIONS[key], value, place)
                elif key == "password":
                    _check_no_password(value)
                    has_password = False
                elif key == "mechanism":
                    mechanism = _one_of("mechanism", value, MECHANISMS)
                else:
                    self._quotas_of_user(principal, value, place)
        if mechanism is not None and not has_password:
            raise InvalidArgument(f"user {name} has no password, so it can't have a mechanism")
        self._users[principal] = User(has_password, mechanism)

    def _rules(self, principal: str, permission: Permission, table: object, path: KeyPath) -> None:
        for operation, rules, place in self._entries(table, path, OPERATIONS):
            is_list = isinstance(rules, list)
            for position, rule in enumerate(rules if is_list else [rules]):
                at = (*place, position) if is_list else place
                with self._checking(at):
                    resources, host, is_checked = self._rule(rule, at)
                    rights = {
                        Right(principal, permission, OPERATIONS[operation], each, host)
                        for each in resources
                    }
                    if is_checked:
                        check_rule(rights)
                    else:
                        self._unchecked |= rights
                    self._rights |= rights
                    self._lines |= dict.fromkeys(rights, self._key_lines[at])

    def _rule(self, table: object, path: KeyPath) -> tuple[list[Resource], str, bool]:
        """Return the resources and the host of a rule, and whether it is to be checked."""
        given = {key: value for key, value, _ in self._entries(table, path, RULE_KEYS)}
        is_complete = given == table
        host = one_name(given.pop("host", WILDCARD), "host")
        pattern = None
        if "pattern" in given:
            pattern = PATTERNS[_one_of("pattern", given.pop("pattern"), PATTERNS)]
        if is_complete and not given:
            raise InvalidArgument("name a topic, group, transactional-id or the cluster")
        resources = [
            resource
            for key, value in given.items()
            for resource in _resources(RESOURCE_KINDS[key], value, pattern)
        ]
        return resources, host, pattern is None and is_complete

    def _quotas_of_user(self, principal: str, table: object, path: KeyPath) -> None:
        user = login_of(principal)
        if user is None:
            raise InvalidArgument(f"{principal} is not a user, so it can't have quotas")
        if path[-1] == "quotas":
            self._owner(Owner(user), table, path)
            return
        for client_id, quotas, place in self._entries(table, path):
            with self._checking(place):
                self._owner(Owner(user, client_id), quotas, place)

    def _owner(self, owner: Owner, table: object, path: KeyPath) -> None:
        if "" in owner:
            raise InvalidArgument("the name is empty; '*' means all that have no quota")
        self._lines[owner] = self._key_lines[path]
        self._quotas[owner] = {}
        known = OF_CLIENTS if owner.ip is None else (QuotaKey.CONNECTION,)
        for name, value, place in self._entries(table, path, [each.value for each in known]):
            with self._checking(place):
                self._quotas[owner][name] = quota_value(name, config_texts({name: value})[name])


def _not_a_table(path: KeyPath) -> str:
    key = next(each for each in reversed(path) if isinstance(each, str))
    if len(path) == 1:
        return f"{key} must be a table with names as its keys, as in [{key}.NAME]"
    if path[0] == "users" and path[2:3] in (("allow",), ("deny",)):
        return 'write a rule like this: allow.read = { topic = "orders", group = "billing" }'
    return f"{key} must be a table, as in {key} = {{ KEY = VALUE }}"


def _unknown_key(key: str, value: object, path: KeyPath, known: Collection[str]) -> str:
    meant = nearest(key, known, likeness_min=LIKENESS_MIN)
    if len(path) == 2 and isinstance(value, dict) and meant is None:
        parts = [str(path[1]), key]
        while (inner := next(iter(value), "")) not in known and type(value.get(inner)) is dict:
            parts.append(inner)
            value = value[inner]
        advice = QUOTE_DOTS.format(section=path[0], name=".".join(parts))
        return f"unknown key {key!r}; the keys here are {', '.join(known)}, and {advice}"
    hint = "" if meant is None else f" (did you mean {meant!r}?)"
    return f"unknown key {key!r}{hint}; the keys here are {', '.join(known)}"


def _count(key: str, value: object) -> int:
    if type(value) is not int or not 1 <= value <= COUNTS_MAX[key]:
        raise InvalidArgument(
            f"{key} must be a number from 1 to {COUNTS_MAX[key]:,} without quotes, not {value!r}"
        )
    return value


def _check_config_name(key: str, value: object, *, topic: str) -> None:
    """Refuse what is surely no config. The cluster judges the rest, because it may have others."""
    if key in MANAGED_CONFIGS:
        raise InvalidArgument(f"mirrors or moves of replicas set {key}; leave it out")
    if key in KEYS or key in ignored.NAMES or f"log.{key}" in ignored.FORMER:
        return
    parts = key.split(".")
    for count in range(1, len(parts) + 1):
        start, rest = ".".join(parts[:count]), ".".join(parts[count:])
        if rest in TOPIC_KEYS or (not rest and value == {}):
            if start in ("config", "configs", "log"):
                raise InvalidArgument(f"unknown key {key!r}; leave out {start!r}")
            advice = QUOTE_DOTS.format(section="topics", name=f"{topic}.{start}")
            raise InvalidArgument(f"topic {topic} has the unknown key {key!r}; {advice}")
    meant = "replication-factor" if key == "replicas" else nearest(key, TOPIC_KEYS)
    if meant is not None:
        raise InvalidArgument(f"unknown key {key!r} (did you mean {meant!r}?)")
    if len(parts) == 1:
        raise InvalidArgument(
            f"unknown key {key!r}; a topic has partitions, replication-factor, "
            "and configs such as retention.ms"
        )


def _check_no_password(value: object) -> None:
    if value is not False:  # The message must not show the value.
        raise InvalidArgument(
            "the file holds no passwords: delete this key, and a new user gets a random one. "
            "`password = false` is for a user that logs in in another way"
        )


def _one_of(key: str, value: object, choices: Collection[str]) -> str:
    if not isinstance(value, str) or value not in choices:
        raise InvalidArgument(f"{key} {value!r} is not one of {', '.join(choices)}")
    return value


def _resources(kind: ResourceType, value: object, pattern: PatternType | None) -> list[Resource]:
    if kind is ResourceType.CLUSTER:
        if value is not True:
            raise InvalidArgument("write cluster = true, or leave it out")
        return [Resource(kind, pattern or PatternType.LITERAL, CLUSTER_NAME)]
    names = [one_name(each, word_of(kind)) for each in (value if type(value) is list else [value])]
    if "" in names:
        raise InvalidArgument(f"the name of the {word_of(kind)} is empty")
    if pattern is None:
        return [parse_resource(kind, name) for name in names]
    return [Resource(kind, pattern, name) for name in names]
