"""`raftlog acls`: show and change what each user may do."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final, Literal

import typer

from raftlog.base.text.display import counted
from raftlog.clients.admin.acls import (
    OPERATIONS,
    Acl,
    AclAdmin,
    doubtful_topics,
    parse_operation,
    resource_text,
    resources_of,
)
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ...command import CommandSession, command
from ...completion import complete_group, complete_topic
from ...options import YesOption
from ...outcomes import Outcome, report
from ...terminal.output import confirm, print_json, print_list, print_remark, print_text

app = typer.Typer(help="Show and change what each user may do.", no_args_is_help=True)

COLUMNS: Final = ("user", "permission", "operation", "type", "name", "host")

UserArgument = Annotated[
    str, typer.Argument(metavar="USER", help="The user's name, or '*' for everybody.")
]
OperationArguments = Annotated[
    list[str], typer.Argument(metavar="OPERATION", help=f"One or more of {', '.join(OPERATIONS)}.")
]
UserOption = Annotated[
    str | None, typer.Option("--user", "-u", metavar="USER", help="Only ACLs that name this user.")
]
TopicOption = Annotated[
    list[str] | None,
    typer.Option(
        "--topic",
        "-t",
        metavar="TOPIC",
        help="A topic, or 'orders-*' for all with this prefix.",
        autocompletion=complete_topic,
    ),
]
GroupOption = Annotated[
    list[str] | None,
    typer.Option(
        "--group",
        "-g",
        metavar="GROUP",
        help="A group, or a prefix with '*'.",
        autocompletion=complete_group,
    ),
]
TransactionOption = Annotated[
    list[str] | None,
    typer.Option(
        "--transactional-id", metavar="ID", help="A transactional id, or a prefix with '*'."
    ),
]
ClusterOption = Annotated[bool, typer.Option("--cluster", help="The cluster itself.")]
HostOption = Annotated[
    str | None,
    typer.Option(
        "--host",
        metavar="IP",
        help="Only for connections from this address. Default: from anywhere.",
    ),
]


@command(app, "list", "acls list --user alice", "acls list --topic orders")
def list_acls(
    session: CommandSession,
    user: UserOption = None,
    topic: TopicOption = None,
    group: GroupOption = None,
    transactional_id: TransactionOption = None,
    cluster: ClusterOption = False,
) -> None:
    """List the ACLs, or only those that apply to some resources."""
    with connect(AclAdmin, session) as admin:
        acls = admin.list_acls(
            user,
            topics=topic or None,
            groups=group or None,
            transactional_ids=transactional_id or None,
            cluster=cluster,
        )
    print_list(COLUMNS, [row(acl) for acl in acls], as_json=session.as_json)


def changing(permission: Literal["allow", "deny"], help_text: str) -> Callable[..., int]:
    """Return the command that creates ACLs with this permission."""

    def change(
        session: CommandSession,
        user: UserArgument,
        operations: OperationArguments,
        topic: TopicOption = None,
        group: GroupOption = None,
        transactional_id: TransactionOption = None,
        cluster: ClusterOption = False,
        host: HostOption = None,
        yes: Annotated[
            bool, typer.Option("--yes", "-y", help="Accept a topic that looks misspelt.")
        ] = False,
    ) -> int:
        if not (topic or group or transactional_id or cluster):
            raise InvalidArgument(
                "name a resource with --topic, --group, --transactional-id or --cluster"
            )
        for operation in operations:  # A wrong name is reported without a cluster, too.
            parse_operation(operation)
        failed: dict[Acl, ClientError] = {}
        with Brokers(session) as brokers:
            is_asked = permission == "deny" and not yes
            if is_asked and (doubts := doubtful_topics(brokers, topic or ())):
                for line in doubts:
                    print_remark(line)
                confirm("Is the denial meant for a later topic?", yes=False)
            created = connect(AclAdmin, brokers, warn=print_remark).create_acls(
                user,
                operations=operations,
                topics=topic or (),
                groups=group or (),
                transactional_ids=transactional_id or (),
                cluster=cluster,
                permission=permission,
                host=host or None,
                force=yes or is_asked,
                on_error=failed.__setitem__,
            )
        outcomes = [
            Outcome(
                f"{user} to {acl.operation} {resource_text(acl.resource_type, acl.resource_name)}",
                row(acl),
                failed.get(acl),
            )
            for acl in (*created, *failed)
        ]
        return report(session, outcomes, done="allowed" if permission == "allow" else "denied")

    change.__doc__ = help_text
    return change


command(app, "allow", "acls allow alice read describe --topic 'orders-*' --group billing")(
    changing(
        "allow", "Let a user do something with topics, groups, transactional ids or the cluster."
    )
)
command(app, "deny", "acls deny bob all --topic salaries")(
    changing(
        "deny",
        (
            "Deny a user operations on topics, groups, transactional ids or the cluster, "
            "even if another ACL allows them."
        ),
    )
)


@command(app, "remove", "acls remove --user alice --topic orders", "acls remove --user bob --yes")
def remove(
    session: CommandSession,
    user: UserOption = None,
    topic: TopicOption = None,
    group: GroupOption = None,
    transactional_id: TransactionOption = None,
    cluster: ClusterOption = False,
    yes: YesOption = False,
) -> None:
    """Remove the ACLs of a user, of some resources, or of a user for some resources."""
    resources = resources_of(topic, group, transactional_id, cluster)
    if user is None and not resources:
        raise InvalidArgument("name a user, a resource, or both")
    whose = "ACLs" if user is None else f"ACLs of {user}"
    scope = f" for {', '.join(map(str, resources))}" if resources else ""
    confirm(f"Remove all {whose}{scope}?", yes=yes)
    with connect(AclAdmin, session) as admin:
        removed = admin.delete_acls(
            user,
            topics=topic or None,
            groups=group or None,
            transactional_ids=transactional_id or None,
            cluster=cluster,
        )
    if session.as_json:
        print_json({"removed": [row(acl) for acl in removed]})
    else:
        print_text(f"removed {counted(len(removed), 'ACL')}")


def row(acl: Acl) -> dict[str, str]:
    return {name.removeprefix("resource_"): value for name, value in vars(acl).items()}
