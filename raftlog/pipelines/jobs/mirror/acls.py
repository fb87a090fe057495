"""Copies the ACLs of the mirrored topics, and those of their users' groups and transactional ids.

The target may have other users and topics, so the copied ACLs allow as little as possible:

- An ACL of a topic is copied for exactly its name on the target, even if it has a prefix or `*`.
- Permissions for the cluster, for all groups or for all transactional ids are only reported.
- Denials are created before permissions.

Nothing is ever deleted, because an ACL does not say whether a mirror or an operator created it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicName
from raftlog.base.protocol.acls import (
    ANY_USER,
    WILDCARD,
    Operation,
    PatternType,
    Permission,
    ResourceType,
)
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.wire import check

from .options import MirrorOptions
from .source import asking

NAMED_MAX: Final = 5
CREATIONS_MAX: Final = 1000  # In one request. A controller limits the records of one change.
USER: Final = "User:"
# Readers of a topic need groups, and writers need transactional ids.
NEEDED_FOR: Final = {
    ResourceType.GROUP: Operation.READ,
    ResourceType.TRANSACTIONAL_ID: Operation.WRITE,
}
EVERY_ACL: Final = {
    "resource_type_filter": ResourceType.ANY,
    "resource_name_filter": None,
    "pattern_type_filter": PatternType.ANY,
    "principal_filter": None,
    "host_filter": None,
    "operation": Operation.ANY,
    "permission_type": Permission.ANY,
}


class Rule(NamedTuple):
    """An ACL with the fields of CreateAcls. `Acl` can't tell a prefix from a name with a `*`."""

    resource_type: int
    resource_name: str
    resource_pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int

    def __str__(self) -> str:
        user = self.principal.removeprefix(USER)
        words = (
            Permission(self.permission_type).name,
            Operation(self.operation).name,
            ResourceType(self.resource_type).name,
        )
        permission, operation, kind = (word.lower().replace("_", "-") for word in words)
        star = WILDCARD if self.is_prefix else ""
        return f"{permission} {user} to {operation} {kind} {self.resource_name}{star}"

    @property
    def allows(self) -> bool:
        return self.permission_type == Permission.ALLOW

    @property
    def is_prefix(self) -> bool:
        return self.resource_pattern_type == PatternType.PREFIXED

    @property
    def is_for_all(self) -> bool:
        return self.resource_name == WILDCARD and not self.is_prefix

    def covers(self, name: str) -> bool:
        if self.is_prefix:
            return name.startswith(self.resource_name)
        return self.resource_name in (name, WILDCARD)

    def applies_to_any(self, principals: Collection[str]) -> bool:
        if self.principal == ANY_USER:
            return bool(principals)
        return self.principal in principals or ANY_USER in principals

    def overlaps(self, other: Rule) -> bool:
        return (
            self.resource_type == other.resource_type
            and self.applies_to_any([other.principal])
            and (self.covers(other.resource_name) or other.covers(self.resource_name))
        )


class AclCopier:
    """Copies ACLs from the source to the target. The methods raise ClientError."""

    def __init__(self, source: Brokers, target: Brokers, options: MirrorOptions) -> None:
        if options.into is not None:
            raise InvalidArgument(
                "--acls can't be used with --into: the users of one topic could read all the others"
            )
        self._source = source
        self._target = target
        self._options = options

    def copy(self, topics: Collection[TopicName]) -> list[str]:
        """Copy the ACLs of these topics of the source, and return warnings."""
        with asking("source"):
            rules = rules_of(self._source)
        with asking("target"):
            present = rules_of(self._target)

        names = {topic: self._options.target_name(topic) for topic in topics}
        of_topics = _of_topics(rules, names)
        of_clients = _of_clients(rules, of_topics)
        users = {each.principal for each in of_topics if each.allows}
        withheld = {each for each in of_clients if each.allows and each.is_for_all}
        withheld |= {
            each
            for each in rules
            if each.resource_type == ResourceType.CLUSTER
            and each.allows
            and each.principal in users
        }
        wanted = of_topics | (of_clients - withheld)
        with asking("target"):
            self._create([each for each in wanted - present if not each.allows])
            self._create([each for each in wanted - present if each.allows])
            passwords = list(self._password_warnings(users))

        patterns = [
            each
            for each in rules - present
            if each.resource_type == ResourceType.TOPIC
            and (each.is_prefix or each.is_for_all)
            and any(map(each.covers, names))
        ]
        extra = self._only_on_target(present - wanted, rules, set(names.values()), users)
        findings = {
            "copied only for the mirrored topics, not as patterns": patterns,
            "copied, and also valid for the target's own names with the prefix": [
                each for each in wanted if each.is_prefix and each.allows
            ],
            "not copied, because they allow too much; `raftlog acls allow` adds them": (
                withheld - present
            ),
            "only on the target; `raftlog acls remove` deletes them": extra,
        }
        warnings = [f"ACLs {what}: {_listed(found)}" for what, found in findings.items() if found]
        return warnings + passwords

    def _create(self, rules: list[Rule]) -> None:
        for start in range(0, len(rules), CREATIONS_MAX):
            part = rules[start : start + CREATIONS_MAX]
            request = {"creations": [each._asdict() for each in part]}
            answer = self._target.ask_controller(ApiKey.CREATE_ACLS, request, at_bootstrap=True)
            for rule, result in zip(part, answer.results, strict=True):
                check(result.error_code, result.error_message, about=f"the ACL '{rule}'")

    def _only_on_target(
        self, unwanted: set[Rule], rules: set[Rule], topics: set[TopicName], users: set[str]
    ) -> list[Rule]:
        """Return the ACLs that look like copies of ACLs that the source has removed."""
        login = self._target.session.login
        own_name = None if login is None else login.librdkafka().get("sasl.username")
        found = [
            each
            for each in unwanted
            if each.resource_type == ResourceType.TOPIC
            and each.resource_name in topics
            and not each.is_prefix
        ]
        found += (
            each
            for each in unwanted - rules
            if each.resource_type in NEEDED_FOR and each.principal in users
        )
        return [each for each in found if each.principal != f"{USER}{own_name}"]

    def _password_warnings(self, principals: set[str]) -> Iterator[str]:
        users = {each.removeprefix(USER) for each in principals if each.startswith(USER)}
        users -= {WILDCARD, "ANONYMOUS"}
        api_key = ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS
        if users and api_key in self._target.client().supported_versions():
            answer = self._target.retry(lambda: self._target.ask(api_key, {"users": None}))
            check(answer.error_code, answer.error_message)
            users -= {each.user for each in answer.results if each.credential_infos}
        if users:
            command = shell_command("raftlog", "users", "set", names=[min(users)])
            yield (
                "passwords can't be copied, and these users have none on the target: "
                f"{', '.join(sorted(users))}. Set each one there, as with `{command}`"
            )


def rules_of(brokers: Brokers) -> set[Rule]:
    """Return all ACLs of a cluster. Raises ClientError."""
    answer = brokers.retry(lambda: brokers.ask(ApiKey.DESCRIBE_ACLS, EVERY_ACL))
    if answer.error_code == Code.SECURITY_DISABLED:
        raise InvalidArgument(
            "the cluster has no authorizer, and so no ACLs; "
            "leave out --acls, or give its nodes the setting authorizer.class.name"
        )
    check(answer.error_code, answer.error_message, about="--acls needs Describe on the cluster")
    return {
        Rule(
            resource.resource_type,
            resource.resource_name,
            resource.pattern_type,
            acl.principal,
            acl.host,
            acl.operation,
            acl.permission_type,
        )
        for resource in answer.resources
        for acl in resource.acls
    }


def _of_topics(rules: Iterable[Rule], names: Mapping[TopicName, TopicName]) -> set[Rule]:
    """Return the ACLs that apply to the topics, each for one name on the target."""
    return {
        rule._replace(resource_name=name, resource_pattern_type=PatternType.LITERAL)
        for rule in rules
        if rule.resource_type == ResourceType.TOPIC
        for topic, name in names.items()
        if rule.covers(topic)
    }


def _of_clients(rules: set[Rule], of_topics: set[Rule]) -> set[Rule]:
    """Return the group and transactional id ACLs of the topics' users, with related denials."""
    allowed: set[Rule] = set()
    for kind, operation in NEEDED_FOR.items():
        users = {
            each.principal
            for each in of_topics
            if each.allows and each.operation in (operation, Operation.ALL)
        }
        allowed |= {
            each
            for each in rules
            if each.resource_type == kind and each.allows and each.applies_to_any(users)
        }
    return allowed | {
        each for each in rules if not each.allows and any(map(each.overlaps, allowed))
    }


def _listed(rules: Iterable[Rule]) -> str:
    texts = sorted(map(str, rules))
    more = f", and {len(texts) - NAMED_MAX} more" if len(texts) > NAMED_MAX else ""
    return ", ".join(texts[:NAMED_MAX]) + more
