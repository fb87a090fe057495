"""`raftlog tokens`: delegation tokens, short-lived passwords for programs that act for you.

Their secrets are written to files only.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from raftlog.base.text.display import iso_time
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.tokens import Token, TokenAdmin
from raftlog.clients.connection.time_arguments import parse_duration

from ...command import CommandSession, command
from ...hidden import note_hidden
from ...terminal.output import print_json, print_list, print_text

app = typer.Typer(
    help="Show and change delegation tokens: short-lived passwords for programs that act for you.",
    no_args_is_help=True,
)
TokenArgument = Annotated[
    str, typer.Argument(metavar="ID", help="The token's id, as `raftlog tokens list` shows it.")
]


@command(app, "list")
def list_tokens(session: CommandSession) -> None:
    """List the tokens that you may see."""
    with connect(TokenAdmin, session) as admin:
        tokens = admin.list_tokens()
    rows = [
        {
            "id": token.token_id,
            "owner": token.owner,
            "renewers": ", ".join(token.renewers) or None,
            "expires": iso_time(token.expiry_timestamp_ms),
            "latest": iso_time(token.max_timestamp_ms),
        }
        for token in tokens
    ]
    print_list(["id", "owner", "renewers", "expires", "latest"], rows, as_json=session.as_json)
    note_hidden(session, rows, "tokens")


@command(app, "create")
def create(
    session: CommandSession,
    out: Annotated[
        Path,
        typer.Option("--out", "-o", metavar="FILE", help="Write client properties with the token."),
    ],
    renewers: Annotated[
        list[str] | None,
        typer.Option(
            "--renewer", metavar="USER", help="Another user that may renew it. Can be repeated."
        ),
    ] = None,
    lifetime: Annotated[
        str | None,
        typer.Option(
            "--lifetime", metavar="TIME", help="It can't be renewed after this time, such as 12h."
        ),
    ] = None,
) -> None:
    """Create a token for yourself."""
    from raftlog.ops.local.security.login_files import create_token

    # As in Kafka, 0 is the longest lifetime.
    lifetime_ms = 0 if lifetime is None else parse_duration(lifetime, "--lifetime")
    token = create_token(session, out, renewers=renewers or (), lifetime_ms=lifetime_ms or None)
    until = iso_time(token.expiry_timestamp_ms)
    if session.as_json:
        print_json({"id": token.token_id, "expires": until, "config": str(out)})
    else:
        print_text(
            f"created token {token.token_id}, which expires at {until}; "
            f"its client properties are in {out}"
        )


@command(app, "renew")
def renew(session: CommandSession, token_id: TokenArgument) -> None:
    """Extend a token, so that it expires later."""
    with connect(TokenAdmin, session) as admin:
        show_expiry(session, admin.renew_token(token_id), "expires")


@command(app, "delete")
def delete(session: CommandSession, token_id: TokenArgument) -> None:
    """Delete a token. It can no longer be used to log in."""
    with connect(TokenAdmin, session) as admin:
        show_expiry(session, admin.delete_token(token_id), "deleted")


def show_expiry(session: CommandSession, token: Token, done: str) -> None:
    at = iso_time(token.expiry_timestamp_ms)
    if session.as_json:
        print_json({"id": token.token_id, done: at})
    else:
        print_text(f"token {token.token_id}: {done} at {at}")
