"""The users that log in with a password, and what one of them may do."""

from __future__ import annotations

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.acls import Acl
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.grants import grants_of
from raftlog.clients.admin.quotas import Quota, QuotaAdmin
from raftlog.clients.admin.users import (
    MECHANISMS,
    User,
    UserAdmin,
    check_offered,
    offered_mechanisms,
)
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
OFFERED_FRESH_S: Final = 10.0
COLUMNS: Final = {
    "name": Column("User", lambda row: row.name),
    "mechanisms": Column("Logs in with", lambda row: mechanisms_of(row)),
}


def find_users(brokers: Brokers) -> list[User]:
    return connect(UserAdmin, brokers).list_users()


def mechanisms_of(user: User) -> list[str]:
    return [credential.mechanism for credential in user.credentials]


async def unusable_mechanisms(request: Request) -> set[str]:
    """Return the SCRAM mechanisms that the listeners are known not to offer."""
    offered = await if_possible(
        cluster_of(request).known("offered", offered_mechanisms, fresh_s=OFFERED_FRESH_S)
    )
    return MECHANISMS.keys() - offered if offered else set()


def replace_password(brokers: Brokers, name: str, password: str) -> None:
    """Give a user a password with which it can log in. Raises ClientError."""
    admin = connect(UserAdmin, brokers)
    # Change all mechanisms, so that the old password works with none of them.
    mechanisms = mechanisms_of(admin.describe_user(name))
    offered = offered_mechanisms(brokers)
    if offered.isdisjoint(mechanisms):
        mechanisms += offered & MECHANISMS.keys()
    for mechanism in mechanisms:
        admin.set_password(name, password=password, mechanism=mechanism, force=True)


def quotas_for(brokers: Brokers, name: str) -> list[Quota]:
    """Return the quotas that may apply to a user: its own, the default, and those of clients."""
    quotas = connect(QuotaAdmin, brokers).list_quotas()
    return [each for each in quotas if each.ip is None and each.user in (name, "*", None)]


def state_of(brokers: Brokers, name: str) -> str:
    """Return the fingerprint of the rights that end with a user. Raises ClientError."""
    return fingerprint(sorted(map(repr, grants_of(brokers, name))))


def rights_of(brokers: Brokers, name: str, principal: str) -> tuple[str, list[Acl]]:
    """Return the `state_of` a user and its ACLs, which a page must show from the same time."""
    return state_of(brokers, name), acls_for(brokers, principal)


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
    unusable = set() if reason else await unusable_mechanisms(request)
    return render(
        request,
        "pages/users.html",
        tab="Users",
        listing=listing,
        reason=reason,
        mechanisms=sorted(reversed(MECHANISMS), key=unusable.__contains__),
        unusable=unusable,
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
        check_offered(brokers, mechanism, choice="{}")
        connect(UserAdmin, brokers).set_password(
            name, password=fields.get("password", ""), mechanism=mechanism, force=True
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
    rights = await seen(request, ("rights", principal), rights_of, name, principal)
    shown, acls = (None, rights) if isinstance(rights, Hidden) else rights
    quotas = await seen(request, ("quotas", name), quotas_for, name, operation="describe-configs")
    return render(
        request,
        "pages/user.html",
        tab="Users",
        name=name,
        mechanisms=mechanisms,
        is_hidden=isinstance(found, Hidden),
        unusable=await unusable_mechanisms(request) if mechanisms else set(),
        acls=acls,
        quotas=quotas,
        chosen_user=name,
        shown=shown,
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
        if is_deletion:
            check_confirmed(fields, name)
            if shown := fields.get("shown"):  # A page that could not read the rights has none.
                check_unchanged(
                    shown, state_of(brokers, name), f"the rights of {name} have changed"
                )
            connect(UserAdmin, brokers).delete_user(name)
        else:
            replace_password(brokers, name, fields.get("password", ""))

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
