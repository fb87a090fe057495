"""PURE: writes the file for a definition. Parsing that file gives the same definition."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from raftlog.base.grouping import grouped
from raftlog.base.protocol.acls import WILDCARD, PatternType, ResourceType
from raftlog.base.text.numbers import config_value
from raftlog.base.text.times import UNIT_MS
from raftlog.base.text.toml_keys import key_text, value_text
from raftlog.clients.admin.acls import parse_resource, user_of, word_of
from raftlog.clients.connection.errors import InvalidArgument

from .definition import Definition, Owner, Right, Topic, can_have_password, login_of
from .file_parser import check_rule

LINE_LENGTH_MAX: Final = 100
TIME_UNITS: Final = {unit: UNIT_MS[unit] for unit in ("d", "h", "m", "s")}
SIZE_UNITS: Final = {"TiB": 2**40, "GiB": 2**30, "MiB": 2**20, "KiB": 2**10}


def file_text(definition: Definition) -> str:
    sections = [
        *_topic_sections(definition.topics),
        *(list(_user_lines(principal, definition)) for principal in sorted(definition.users)),
    ]
    shared = {owner: each for owner, each in definition.quotas.items() if owner.user is None}
    of_clients = {owner.client_id: each for owner, each in shared.items() if owner.client_id}
    of_addresses = {owner.ip: each for owner, each in shared.items() if owner.ip}
    for header, quotas in (("[client-ids]", of_clients), ("[ips]", of_addresses)):
        if quotas:
            lines = (_quota_line(key_text(name), quotas[name]) for name in sorted(quotas))
            sections.append([header, *lines])
    sections = sections or [["[topics]"]]
    return "\n".join("".join(f"{line}\n" for line in section) for section in sections)


def readable(name: str, text: str) -> bool | int | str:
    """Return the value of a config or quota as people write it, such as `7d`."""
    if text in ("true", "false"):
        return text == "true"
    if not re.fullmatch(r"0|-?[1-9][0-9]{0,18}", text):
        return text
    number = int(text)
    for unit, size in (TIME_UNITS if name.endswith(".ms") else SIZE_UNITS).items():
        short = f"{number // size}{unit}"
        if number > 0 and number % size == 0 and config_value(name, short) == text:
            return short
    return number


def _topic_sections(topics: Mapping[str, Topic]) -> Iterator[list[str]]:
    """A topic has one line of [topics] if it fits, and otherwise a section."""
    short = []
    long = []
    for name, topic in sorted(topics.items()):
        counts = {"partitions": topic.partitions, "replication-factor": topic.replication_factor}
        values: dict[str, object] = {key: count for key, count in counts.items() if count}
        for key, text in sorted(topic.configs.items()):
            values[_config_key(key, topic.configs)] = readable(key, text)
        line = f"{key_text(name)} = {value_text(values)}"
        if len(line) <= LINE_LENGTH_MAX:
            short.append(line)
        else:
            pairs = (f"{key} = {value_text(value)}" for key, value in values.items())
            long.append([f"[topics.{key_text(name)}]", *pairs])
    if short:
        yield ["[topics]", *short]
    yield from long


def _config_key(name: str, others: Collection[str]) -> str:
    """Without quotes, TOML can't have both `a.b` and `a.b.c`."""
    if any(name.startswith(f"{other}.") for other in others):
        return key_text(name)
    return ".".join(map(key_text, name.split(".")))


def _user_lines(principal: str, definition: Definition) -> Iterator[str]:
    yield f"[users.{key_text(user_of(principal))}]"
    user = definition.users[principal]
    if can_have_password(principal) and not user.has_password:
        yield "password = false"
    if user.mechanism is not None:
        yield f"mechanism = {value_text(user.mechanism)}"

    rights = sorted(each for each in definition.rights if each.principal == principal)
    by_key = grouped((f"{word_of(r.permission)}.{word_of(r.operation)}", r) for r in rights)
    for key in sorted(by_key):
        rules = list(_rules(by_key[key]))
        yield f"{key} = {value_text(rules[0] if len(rules) == 1 else rules)}"

    name = login_of(principal)
    owners = [owner for owner in definition.quotas if name is not None and owner.user == name]
    for owner in sorted(owners, key=lambda each: each.client_id or ""):
        key = "quotas" if owner == Owner(name) else f"client-ids.{key_text(owner.client_id or '')}"
        yield _quota_line(key, definition.quotas[owner])


def _rules(rights: Collection[Right]) -> Iterator[dict[str, object]]:
    """Yield the rules for the rights of one user, permission and operation."""
    for host, of_host in grouped((each.host, each) for each in rights).items():
        named = [each for each in of_host if _has_plain_name(each)]
        # A rule may have resources to which its operation does not apply, but not only those.
        anchor = next((each for each in named if _is_accepted([each])), None)
        plain = [each for each in named if anchor and _is_accepted([each, anchor])]
        if plain:
            yield _rule(plain, host, None)
        others = ((each.resource.pattern, each) for each in of_host if each not in plain)
        for pattern, exact in grouped(others).items():
            yield _rule(exact, host, pattern)


def _has_plain_name(right: Right) -> bool:
    """False for a name that a `*` would change, and for what only other clusters accept."""
    resource = right.resource
    if login_of(right.principal) is None:
        return False
    if resource.kind is ResourceType.CLUSTER:
        return resource.pattern is PatternType.LITERAL
    return parse_resource(resource.kind, resource.name_text) == resource


def _is_accepted(rights: Collection[Right]) -> bool:
    try:
        check_rule(rights)
    except InvalidArgument:
        return False
    return True


def _rule(rights: Collection[Right], host: str, pattern: PatternType | None) -> dict[str, object]:
    rule: dict[str, object] = {}
    for kind, resources in grouped((each.resource.kind, each.resource) for each in rights).items():
        names = [each.name_text if pattern is None else each.name for each in resources]
        rule[word_of(kind)] = kind is ResourceType.CLUSTER or (names if names[1:] else names[0])
    if host != WILDCARD:
        rule["host"] = host
    if pattern is not None:
        rule["pattern"] = word_of(pattern)
    return rule


def _quota_line(key: str, quotas: Mapping[str, float]) -> str:
    values = {
        name: readable(name, str(value)) if isinstance(value, int) else value
        for name, value in sorted(quotas.items())
    }
    return f"{key} = {value_text(values)}"
