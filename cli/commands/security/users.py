"""`raftlog users`: the users that log in with SCRAM.

Passwords are read from the terminal or from a pipe, and never shown.
"""

from __future__ import annotations

import getpass
import sys
from pathlib import Path
from typing import Annotated

import typer

from raftlog.base.text.jaas import user_in
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.users import (
    ITERATIONS_DEFAULT,
    MECHANISM_DEFAULT,
    MECHANISMS,
    UserAdmin,
    check_offered,
    doubtful_user,
    known_users,
    password_change_warning,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ...command import CommandSession, command
from ...options import YesOption
from ...terminal.output import (
    confirm,
    print_json,
    print_list,
    print_remark,
    print_text,
    print_warning,
)

app = typer.Typer(help="Show and change the users that log in with SCRAM.", no_args_is_help=True)


@command(app, "list")
def list_users(session: CommandSession) -> None:
    """List the users and their mechanisms."""
    with connect(UserAdmin, session) as admin:
        rows = [
            {"user": user.name, **vars(credential)}
            for user in admin.list_users()
            for credential in user.credentials
        ]
    print_list(["user", "mechanism", "iterations"], rows, as_json=session.as_json)


@command(app, "set")
def set_user(
    session: CommandSession,
    name: Annotated[str, typer.Argument(metavar="USER")],
    mechanism: Annotated[
        str, typer.Option("--mechanism", "-m", help="SCRAM-SHA-256 or SCRAM-SHA-512.")
    ] = MECHANISM_DEFAULT,
    iterations: Annotated[
        int,
        typer.Option(
            "--iterations", help="More iterations make a stolen credential harder to use."
        ),
    ] = ITERATIONS_DEFAULT,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            "-o",
            metavar="FILE",
            help="Choose a random password, and write client settings with it: "
            "for Python and kcat if FILE ends with .conf, and otherwise for Java.",
        ),
    ] = None,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes",
            "-y",
            help="Replace a password without a question, or accept a mechanism that no "
            "listener offers yet.",
        ),
    ] = False,
) -> None:
    """Create a user, or change its password.

    The password is asked for, or read from standard input, unless --out is given. Programs that
    have the old password fail at their next connection, so the command asks before it replaces
    one. Without a terminal, it then needs --yes.
    """
    if mechanism not in MECHANISMS:
        raise InvalidArgument(f"--mechanism {mechanism!r} is not one of {', '.join(MECHANISMS)}")
    # A wrong password is reported without a cluster, too.
    password = read_password(name) if out is None else ""
    with Brokers(session) as brokers:
        if not yes:  # Refuse without a question, because standard input may have the password.
            check_offered(brokers, mechanism, choice="--mechanism {}", consent="add --yes")
        warning = password_change_warning(brokers, name, mechanism)
        users = known_users(brokers)
    if doubt := doubtful_user(name, users):
        print_remark(f"{doubt}. This creates a new user")
    if warning is not None:
        print_remark(warning)
        confirm(f"Replace the password of {name}?", yes=yes)
    outdates_own_file = name == user_in(session.properties)
    if out is None:
        with connect(UserAdmin, session) as admin:
            admin.set_password(
                name, password=password, mechanism=mechanism, iterations=iterations, force=True
            )
    else:
        from raftlog.ops.local.security.login_files import is_own_file, set_random_password

        set_random_password(session, out, name, mechanism=mechanism, iterations=iterations)
        outdates_own_file &= not is_own_file(session, out)
    if outdates_own_file:
        print_warning(
            f"raftlog: {session.config}, with which this command has logged in, still has the old "
            "password; put the new one into it"
        )
    if session.as_json:
        print_json(
            {"user": name, "mechanism": mechanism, "config": None if out is None else str(out)}
        )
    else:
        is_new = (
            bool(users) and name not in users
        )  # Without the right to list them, none are known.
        print_text(
            f"set the password of {'the new user ' if is_new else ''}{name} for {mechanism}"
            + ("" if out is None else f"; its client properties are in {out}")
        )


@command(app, "delete")
def delete_user(
    session: CommandSession,
    name: Annotated[str, typer.Argument(metavar="USER")],
    keep_acls: Annotated[
        bool,
        typer.Option("--keep-acls", help="Keep its ACLs. A later user of this name gets them."),
    ] = False,
    yes: YesOption = False,
) -> None:
    """Delete a user, end its connections and tokens, and remove the ACLs that allow it something.

    Its denials and quotas stay. On Apache Kafka, so do its connections and tokens.
    """
    with connect(UserAdmin, session) as admin:
        admin.describe_user(name)  # Do not ask about a user that does not exist.
        own = ", as which this command has logged in" if name == user_in(session.properties) else ""
        confirm(f"Delete user {name}{own}?", yes=yes)
        admin.delete_user(name, keep_acls=keep_acls)
    if session.as_json:
        print_json({"deleted": name})
    else:
        print_text(f"deleted user {name}")


def read_password(name: str) -> str:
    """Ask for a password twice, or read a line from a pipe. Raises ClientError if it is empty."""
    if not sys.stdin.isatty():
        try:
            password = sys.stdin.buffer.readline().decode("utf-8-sig").rstrip("\r\n")
        except UnicodeDecodeError:
            raise ClientError("the password on standard input is not in UTF-8") from None
    else:
        password = getpass.getpass(f"New password of {name}: ")
        if getpass.getpass("Again: ") != password:
            raise ClientError("the two passwords differ")
    if not password:
        raise ClientError("the password is empty")
    return password
