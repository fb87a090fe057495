"""PURE checks of the schema registry's permissions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.base.ids import SCHEMAS_TOPIC
from raftlog.base.text.shell import shell_command

from ..facts import Facts, Setting
from ..findings import Finding, Fix, Level

ACLS: Final = "schema.registry.acls.enable"
# With alter-configs, a user can make retention delete the records.
CHANGES: Final = ("write", "delete", "alter-configs")
EVERYBODY: Final = "*"


def check_schema_access(facts: Facts) -> Iterator[Finding]:
    """Report a cluster that has ACLs and schemas, but whose registries do not apply the ACLs.

    Brokers without the setting are left out.
    """
    with_acls = [
        settings
        for settings in (facts.broker_settings or {}).values()
        if settings.get("authorizer.class.name", Setting("")).value
    ]
    is_open = any(
        ACLS in settings and settings[ACLS].value.lower() != "true" for settings in with_acls
    )
    if is_open and any(
        partition.name.topic == SCHEMAS_TOPIC for partition in facts.partitions or ()
    ):
        yield Finding(
            Level.WARNING,
            f"every user may read, change and delete all schemas: {ACLS} is false",
            (
                "The schema registry checks passwords, but no ACLs. With the setting, "
                "a subject follows the ACLs of its topic."
            ),
            (
                Fix(
                    shell_command("raftlog", "configs", "set", "broker", "default", f"{ACLS}=true"),
                    "see `raftlog docs registry` first",
                ),
            ),
            (SCHEMAS_TOPIC,),
        )


def has_protected_schemas(facts: Facts) -> bool:
    """True if the cluster has schemas, and its registries use the ACLs."""
    brokers = (facts.broker_settings or {}).values()
    is_on = any(
        each.get("authorizer.class.name", Setting("")).value
        and each.get(ACLS, Setting("")).value.lower() == "true"
        for each in brokers
    )
    return is_on and any(
        partition.name.topic == SCHEMAS_TOPIC for partition in facts.partitions or ()
    )


def check_schema_topic(facts: Facts) -> Iterator[Finding]:
    """Report users who may change the registry's topic only through a pattern such as `*`.

    An ACL that names the topic is intended.
    """
    acls = facts.schema_acls or ()
    listed = (
        settings.get("super.users", Setting("")).value
        for settings in (facts.broker_settings or {}).values()
    )
    super_users = {name.strip() for names in listed for name in names.split(";")}
    # An ACL is deliberate if it allows this topic by name, or denies for all hosts.
    decided = {
        (acl.user, change)
        for acl in acls
        for change in CHANGES
        if acl.operation in (change, "all")
        and (
            acl.resource_name == SCHEMAS_TOPIC
            if acl.permission == "allow"
            else acl.host == EVERYBODY
        )
    }
    users = {acl.user for acl in acls}
    for user in sorted(users):
        if user in super_users or f"User:{user}" in super_users:
            continue
        allowed = {acl.operation for acl in acls if acl.user == user and acl.permission == "allow"}
        changes = [
            each
            for each in CHANGES
            if allowed & {each, "all"} and decided.isdisjoint({(user, each), (EVERYBODY, each)})
        ]
        if changes:
            when = (
                "then only a registry with the login of a super user can change schemas"
                if user == EVERYBODY
                else "unless a registry has this login"
            )
            yield Finding(
                Level.WARNING,
                (
                    f"{'every user' if user == EVERYBODY else f'user {user}'} may change or "
                    f"delete all schemas: an ACL for many topics includes {SCHEMAS_TOPIC}"
                ),
                (
                    "The schema registry keeps its schemas in this topic, "
                    "and can't check what is done to it directly."
                ),
                (
                    Fix(
                        shell_command(
                            "raftlog", "acls", "deny", user, *changes, "--topic", SCHEMAS_TOPIC
                        ),
                        when,
                    ),
                    Fix(
                        shell_command(
                            "raftlog", "acls", "allow", user, *changes, "--topic", SCHEMAS_TOPIC
                        ),
                        "if it is intended",
                    ),
                ),
                (SCHEMAS_TOPIC,),
            )
