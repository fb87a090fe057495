"""The list of ACLs, and the forms that create and remove them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.protocol.acls import CLUSTER_NAME, WILDCARD
from raftlog.clients.admin.acls import (
    OPERATIONS,
    AclAdmin,
    doubtful_topics,
    missed_denial,
    resource_text,
)
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ..access import Hidden, acls_for, ask_to_remove, policy_of, remarks_on_user, seen, way_back
from ..lists import Column, listed
from ..page import changed, cluster_of, done, fields_of, form_of, if_possible, linked, render

PATH: Final = "/access/acls"
# The resource types, each with the name of its argument in Admin's methods.
TYPES: Final = {
    "topic": "topics",
    "group": "groups",
    "transactional-id": "transactional_ids",
    "cluster": "cluster",
}
USUAL: Final = (
    "read",
    "write",
    "create",
    "delete",
    "alter",
    "describe",
    "describe-configs",
    "alter-configs",
    "all",
)
# For each permission, its verb and the effect of removing such an ACL for everybody.
FOR_EVERYBODY: Final = {
    "allow": ("allows", "All users lose this right, unless another ACL gives it to them."),
    "deny": ("denies", "All users then get what the other ACLs allow them."),
}
COLUMNS: Final = {
    "name": Column("User", lambda row: (row.user, row.resource_type, row.resource_name))
}


def resource_of(kind: str, name: str) -> dict[str, Any]:
    """Return the argument of Admin's methods for a resource. Raises InvalidArgument."""
    if kind not in TYPES:
        raise InvalidArgument(f"{kind!r} is none of {', '.join(TYPES)}")
    return {TYPES[kind]: True if kind == "cluster" else name}


def permission_in(fields: Mapping[str, str]) -> Literal["allow", "deny"]:
    return "deny" if fields.get("permission") == "deny" else "allow"


async def acls(request: Request) -> Response:
    given = {name: request.query_params.get(name, "").strip() for name in ("user", "type", "name")}
    kinds = [given["type"]] if given["type"] else [kind for kind in TYPES if kind != "cluster"]
    resources: dict[str, Any] = {}
    for kind in kinds:
        if given["name"] or kind == "cluster":
            resources |= resource_of(kind, given["name"])

    found = await seen(
        request,
        ("acls", *given.values()),
        lambda brokers: acls_for(brokers, given["user"] or None, **resources),
    )
    reason = found if isinstance(found, Hidden) else None
    rows = (
        []
        if isinstance(found, Hidden)
        else [row for row in found if resources or given["type"] in ("", row.resource_type)]
    )
    listing = listed(request, rows, COLUMNS, name=lambda row: f"{row.user} {row.resource_name}")
    return render(
        request,
        "pages/acls.html",
        tab="ACLs",
        listing=listing,
        given=given,
        reason=reason,
        chosen_user=given["user"],
        policy=await policy_of(request),
        types=TYPES,
        usual=USUAL,
        operations=OPERATIONS,
    )


async def change(request: Request) -> Response:
    """Allow or deny operations on a resource."""
    fields = await fields_of(request)
    given = dict(fields)
    path = PATH + linked(request)
    user, kind, name, host = (
        given.get(key, "").strip() for key in ("user", "type", "name", "host")
    )
    operations = [value for key, value in fields if key == "operation"]
    permission = permission_in(given)
    if not user or not operations:
        return done(
            path, problem="name a user, or * for everybody, and choose at least one operation"
        )
    if kind == "cluster" and name not in ("", CLUSTER_NAME):
        return done(path, problem="the cluster has no name: clear Name, or choose another type")

    is_forced = "force" in given
    remarks: list[str] = []

    def do(brokers: Brokers) -> None:
        is_checked = (permission, kind) == ("deny", "topic") and not is_forced
        if is_checked and (doubts := doubtful_topics(brokers, [name])):
            raise InvalidArgument(missed_denial(doubts, consent='tick "for a later topic"'))
        connect(AclAdmin, brokers, warn=remarks.append).create_acls(
            user,
            operations=operations,
            permission=permission,
            host=host or None,
            force=is_forced,
            **resource_of(kind, name),
        )

    verb = "may" if permission == "allow" else "may not"
    notice = f"{user} {verb} {', '.join(operations)}: {resource_text(kind, name)}"
    if (await policy_of(request)).is_super(user):
        notice = f"the ACL is added, but has no effect: {user} is a super user"
        return await changed(request, path, notice, do)
    remarks += await remarks_on_user(request, user)
    if permission == "allow":
        others = cluster_of(request).ask(acls_for, user, **resource_of(kind, name))
        for acl in await if_possible(others) or ():
            overlaps = acl.operation in operations or "all" in (acl.operation, *operations)
            if acl.permission == "deny" and overlaps:
                notice = f"the ACL is added, but another one overrides it where both apply: {acl}"
    return await changed(request, path, notice, do, remarks=remarks)


async def remove(request: Request) -> Response:
    """Remove one ACL. If it is for everybody, ask first."""
    row = await form_of(request)
    user, operation, kind, name, host = (
        row.get(key, "") for key in ("user", "operation", "type", "name", "host")
    )
    permission = permission_in(row)
    path = way_back(row, PATH)
    if user.removeprefix("User:") == WILDCARD and "confirmed" not in row:
        verb, effect = FOR_EVERYBODY[permission]
        rule = f"{verb} everybody {operation} on {resource_text(kind, name)}"
        return ask_to_remove(
            request, row, back=path, question=f"Remove the ACL that {rule}?", effect=effect
        )

    def do(brokers: Brokers) -> None:
        deleted = connect(AclAdmin, brokers).delete_acls(
            user, operations=operation, permission=permission, host=host, **resource_of(kind, name)
        )
        if not deleted:
            raise ClientError("this ACL was removed before")

    return await changed(
        request, path, f"removed: {user} {permission} {operation} {resource_text(kind, name)}", do
    )


ROUTES: Final = (
    Route(PATH, acls),
    Route(PATH, change, methods=["POST"]),
    Route(f"{PATH}/remove", remove, methods=["POST"]),
)
