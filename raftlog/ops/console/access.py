"""What the pages about users, ACLs and quotas share.

A cluster may have no authorizer, and a user may lack the right to list ACLs. The pages then show
the reason instead of an error.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Any, Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response

from raftlog.base.codes import Code
from raftlog.base.config.node import super_users_of
from raftlog.base.protocol.acls import WILDCARD
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.acls import Acl, AclAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.grants import ALLOW_EVERYONE
from raftlog.clients.admin.queries.configs import BROKER, Resource, describe_configs
from raftlog.clients.admin.users import doubtful_user, known_users
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotAuthorized, Refused

from .page import cluster_of, if_possible, own_path, render

SUPER_USERS: Final = "super.users"


class Hidden(NamedTuple):
    """Why something can't be shown, and the command or setting that changes it."""

    text: str
    fix: str


class Policy(NamedTuple):
    """What the authorizer allows besides the ACLs. None means that the brokers do not tell."""

    super_users: tuple[str, ...] | None = None  # Such as `User:admin`.
    allows_without_acl: bool | None = None

    def is_super(self, user: str) -> bool:
        """True if a name or a principal is known to be a super user."""
        return not {user, f"User:{user}"}.isdisjoint(self.super_users or ())


async def policy_of(request: Request) -> Policy:
    return await if_possible(cluster_of(request).known("policy", _read_policy)) or Policy()


def _read_policy(brokers: Brokers) -> Policy:
    """Read the settings of one broker. Raises ClientError."""
    broker = Resource(BROKER, str(min(brokers.retry(brokers.node_ids), default=0)))
    found = describe_configs(brokers, broker, [SUPER_USERS, ALLOW_EVERYONE])
    # Apache Kafka leaves such a setting out if it is not set, and hides its value if it is.
    values = {each.name: None if each.is_sensitive else each.value or "" for each in found}
    super_users = values.get(SUPER_USERS, "")
    allows = values.get(ALLOW_EVERYONE, "false")
    return Policy(
        super_users=None if super_users is None else super_users_of(super_users),
        allows_without_acl=None if allows is None else allows.lower() == "true",
    )


def acls_for(brokers: Brokers, user: str | None, **resources: Any) -> list[Acl]:
    """Like `list_acls`, but with the ACLs for everybody, which apply to the user too."""
    admin = connect(AclAdmin, brokers)
    users = [None] if user is None else [user, WILDCARD]
    return list(dict.fromkeys(acl for each in users for acl in admin.list_acls(each, **resources)))


async def seen[T](
    request: Request,
    name: Hashable,
    function: Callable[..., T],
    *arguments: Any,
    operation: str = "describe",
) -> T | Hidden:
    """Return the cluster's cached answer, or the reason why this user may not see it.

    `operation` is the right on the cluster that the request needs. Raises ClientError.
    """
    try:
        return await cluster_of(request).known(name, function, *arguments)
    except Refused as error:
        if error.code == Code.SECURITY_DISABLED:
            return Hidden(
                "This cluster has no authorizer: everybody who reaches it may do everything.",
                "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            )
        if isinstance(error, NotAuthorized):
            user = request.state.account.user
            return Hidden(
                f"{user or 'You'} may not see this. An administrator can allow it:",
                allow_command(user or "USER", operation),
            )
        raise


async def remarks_on_user(request: Request, name: str | None) -> list[str]:
    """Say if a rule names none of the users with a password, unless `Admin` warns of that."""
    if name is None or name == WILDCARD or ":" in name:
        return []
    users = await if_possible(cluster_of(request).ask(known_users))
    if not users or name in users or doubtful_user(name, users):
        return []
    return [f"no user {name!r} has a password here"]


def way_back(fields: Mapping[str, str], default: str) -> str:
    """Return the address of the page on which a row's button was pressed."""
    return own_path(fields.get("back") or default)


def ask_to_remove(
    request: Request, fields: Mapping[str, str], *, back: str, question: str, effect: str
) -> Response:
    """Ask before the removal of a rule for everybody. The answer has the field `confirmed`."""
    return render(
        request,
        "pages/confirm_removal.html",
        tab="",
        fields=fields,
        back=back,
        question=question,
        effect=effect,
        status=409,
    )


def allow_command(user: str, operation: str) -> str:
    """Return the shell command that allows a user an operation on the cluster."""
    return shell_command("raftlog", "acls", "allow", *with_options([user, operation], "--cluster"))
