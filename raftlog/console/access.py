"""What the pages about users, ACLs and quotas share.

A cluster may have no authorizer, and a user may lack the right to list ACLs. The pages then show
the reason instead of an error.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, NamedTuple, TypeVar

from starlette.requests import Request

from raftlog.client.errors import NotAuthorized, Refused
from raftlog.codes import Code
from raftlog.text.shell import shell_command, with_options

from .page import cluster_of

T = TypeVar("T")


class Hidden(NamedTuple):
    """Why something can't be shown, and the command or setting that changes it."""

    text: str
    fix: str


async def seen(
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


def allow_command(user: str, operation: str) -> str:
    """Return the shell command that allows a user an operation on the cluster."""
    return shell_command("raftlog", "acls", "allow", *with_options([user, operation], "--cluster"))
