"""The users that log in with a password, and what one of them may do."""

from __future__ import annotations

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.grants import grants_of
from raftlog.clients.admin.quotas import Quota, QuotaAdmin
from raftlog.clients.admin.users import MECHANISMS, User, UserAdmin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from ..access import Hidden, acls_for, policy_of, seen
from ..accounts import Accounts
from ..lists import Column, listed
from ..page import (
    changed,
    check_confirmed,
    cluster_of,
    done,
    form_of,
    if_possible,
    name_of,
    path_part,
    render,
)
from ..shown import check_unchanged, fingerprint

LIST_PATH: Final = "/access"
TAB: Final = ("Access", LIST_PATH)
PATH: Final = "/access/users"
COLUMNS: Final = {
    "name": Column("User", lambda row: row.name),
    "mechanisms": Column("Logs in with", lambda row: mechanisms_of(row)),
}


def find_users(brokers: Brokers) -> list[User]:
    return connect(UserAdmin, brokers).list_users()


def mechanisms_of(user: User) -> list[str]:
    return [credential.mechanism for credential in user.credentials]


def quotas_for(brokers: Brokers, name: str) -> list[Quota]:
    """Return the quotas that may apply to a user: its own, the default, and those of clients."""
    quotas = connect(QuotaAdmin, brokers).list_quotas()
    return [each for each in quotas if each.ip is None and each.user in (name, "*", None)]


def state_of(brokers: Brokers, name: str) -> str:
    """Return the fingerprint of the rights that end with a user. Raises ClientError."""
    return fingerprint(sorted(map(repr, grants_of(brokers, name))))


def own_login(accounts: Accounts, name: str) -> Hidden | None:
    """Return why this user can't be changed here, if the console itself logs in as this user."""
    if not accounts.is_own_login(name):
        return None
    session = accounts.session
    options = ["--mechanism", accounts.mechanism, "-b", session.bootstrap_servers]
    if session.config is not None:
        file = str(session.config.absolute())
        options += ["--client-config", file, "--out", file]
    return Hidden(
        f"The console's client properties log in as {name}, so this page can't delete that user "
        "or change its password. Change the password with this command:",
        shell_command("raftlog", "users", "set", *with_options([name], *options)),
    )


async def users(request: Request) -> Response:
    found = await seen(request, "users", find_users)
    reason = found if isinstance(found, Hidden) else None
    listing = listed(request, [] if isinstance(found, Hidden) else found, COLUMNS)
    return render(
        request,
        "pages/users.html",
        tab="Users",
        listing=listing,
        reason=reason,
        mechanisms=[*MECHANISMS][::-1],
    )


async def create(request: Request) -> Response:
    """Create a user. Raises ClientError."""
    fields = await form_of(request)
    name = fields.get("user", "").strip()
    mechanism = fields.get("mechanism", "")
    if mechanism not in MECHANISMS:
        return done(LIST_PATH, problem=f"choose {' or '.join(MECHANISMS)}")

    def do(brokers: Brokers) -> None:
        if any(each.name == name for each in find_users(brokers)):
            raise ClientError(f"there is already a user {name}: open it to change its password")
        connect(UserAdmin, brokers).set_password(
            name, password=fields.get("password", ""), mechanism=mechanism
        )

    notice = f"user {name} is created. Open it to see what it may do."
    return await changed(request, LIST_PATH, notice, do)


async def user(request: Request) -> Response:
    """Show one user. It may have only ACLs or quotas, and no password."""
    name = name_of(request, "user")
    found = await seen(request, "users", find_users)
    mechanisms = (
        []
        if isinstance(found, Hidden)
        else next((mechanisms_of(each) for each in found if each.name == name), [])
    )
    # A name with a colon is a whole principal, unless a user with a password has that name.
    principal = f"User:{name}" if mechanisms else name
    acls = await seen(request, ("acls", principal), acls_for, principal)
    quotas = await seen(request, ("quotas", name), quotas_for, name, operation="describe-configs")
    return render(
        request,
        "pages/user.html",
        tab="Users",
        name=name,
        mechanisms=mechanisms,
        acls=acls,
        quotas=quotas,
        chosen_user=name,
        shown=await if_possible(cluster_of(request).known(("grants", name), state_of, name)),
        policy=await policy_of(request),
        own_login=own_login(request.app.state.accounts, name),
    )


async def change(request: Request) -> Response:
    """Change the password of a user, or delete it."""
    name = name_of(request, "user")
    fields = await form_of(request)
    accounts: Accounts = request.app.state.accounts
    path = f"{PATH}/{path_part(name)}"
    is_deletion = fields.get("action") == "delete"
    if accounts.is_own_login(name):
        return done(path, problem=f"nothing was changed: the console logs in as {name}")

    def do(brokers: Brokers) -> None:
        admin = connect(UserAdmin, brokers)
        if is_deletion:
            check_confirmed(fields, name)
            if shown := fields.get("shown"):  # A page that could not read the rights has none.
                check_unchanged(
                    shown, state_of(brokers, name), f"the rights of {name} have changed"
                )
            admin.delete_user(name)
            return
        # Change all mechanisms, so that the old password works with none of them.
        for mechanism in mechanisms_of(admin.describe_user(name)):
            admin.set_password(name, password=fields.get("password", ""), mechanism=mechanism)

    try:
        await cluster_of(request).do(do)
    except ClientError as error:
        return done(path, problem=str(error))
    accounts.close_all_of(name)
    if is_deletion:
        return done(LIST_PATH, f"user {name} is deleted, with the ACLs that allowed it something")
    return done(path, f"{name} has a new password")


ROUTES: Final = (
    Route(LIST_PATH, users),
    Route(LIST_PATH, create, methods=["POST"]),
    Route(f"{PATH}/{{user}}", user),
    Route(f"{PATH}/{{user}}", change, methods=["POST"]),
)
