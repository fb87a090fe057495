"""`raftlog console`: serve the console."""

from __future__ import annotations

import os
import secrets
import socket
import sys
from dataclasses import replace
from typing import Annotated, Final

import typer

from raftlog.base.extras import needed_for, require
from raftlog.base.system import sockets
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.up.lazy_console import KEY_PARAMETER, KEY_VARIABLE, PORT_DEFAULT

from ..command import CommandSession, command
from ..terminal.output import print_error, print_json, print_text
from .records.registry_option import RegistryOption

LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")
ALL_ADDRESSES: Final = ("0.0.0.0", "::")


def register(app: typer.Typer) -> None:
    command(
        app,
        "console",
        "console",
        "console -b kafka.example.com:9092",
        "console --client-config admin.properties",
    )(console)


def console(
    session: CommandSession,
    port: Annotated[
        int,
        typer.Option(
            "--port", "-p", min=0, max=65535, help="The port of the page; 0: any free one."
        ),
    ] = PORT_DEFAULT,
    listen: Annotated[
        str,
        typer.Option("--listen", metavar="ADDRESS", help="The address to listen on; 0.0.0.0: all."),
    ] = "127.0.0.1",
    hosts: Annotated[
        list[str] | None,
        typer.Option(
            "--allow-host",
            metavar="NAME",
            help=(
                "A name by which people reach the page, besides localhost. They then need its key "
                "or a login. Can be repeated."
            ),
        ),
    ] = None,
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure", help="Allow --allow-host without a key, for a proxy with its own login."
        ),
    ] = False,
    path: Annotated[
        str,
        typer.Option(
            "--path",
            metavar="PATH",
            help=(
                "The path below which a proxy shows the page, such as /kafka. Default: "
                "X-Forwarded-Prefix."
            ),
        ),
    ] = "",
    registry: RegistryOption = None,
    opens: Annotated[
        bool, typer.Option("--open/--no-open", help="Open the page in the browser.")
    ] = True,
    socket_number: Annotated[
        int | None,
        typer.Option(
            "--socket", hidden=True, help="Serve on this open socket. See `local.up.lazy_console`."
        ),
    ] = None,
    idle_s: Annotated[
        float | None,
        typer.Option(
            "--idle",
            hidden=True,
            help="End after this time without a request, or if the parent ends.",
        ),
    ] = None,
) -> None:
    """Show a cluster in the browser: topics, records, groups and access.

    With a cluster that needs a login, people sign in with their own user, and its ACLs decide what
    they see.
    """
    with needed_for("raftlog console", extra="console"):
        from raftlog.ops.console.server import make_app
        from raftlog.ops.console.serving import serve
    from raftlog.base.text.log_lines import escape_default_output
    from raftlog.ops.console.accounts import needs_key

    escape_default_output()
    if registry is not None:
        require("--registry", extra="registry")
    session = replace(session, shows_waiting=False)
    key = os.environ.get(KEY_VARIABLE) or None
    shared_as = () if insecure else hosts or ()
    if key is None and needs_key(session, is_local=listen in LOOPBACK, hosts=shared_as):
        key = secrets.token_urlsafe(16)
    app = make_app(
        session, key=key, hosts=hosts or (), registry=registry, path=path, warn=print_error
    )

    listener = listening(listen, port) if socket_number is None else sockets.passed(socket_number)
    with listener:
        _, bound_port, *_ = listener.getsockname()
        address = address_of(listen, bound_port, key=key, path=path)
        if session.as_json:
            print_json({"address": address})
        else:
            print_text(
                f"The console of {session.bootstrap_servers} is at {address}\nCtrl-C ends it."
            )
        sys.stdout.flush()
        visit = None
        if opens:
            once = app.state.accounts.single_use_key()
            visit = address_of(listen, bound_port, key=once, path=path)
        serve(app, listener, opens=visit, idle_s=idle_s)


def listening(host: str, port: int) -> socket.socket:
    """Return a listening socket. Raises ClientError if the port is in use."""
    from raftlog.base.errors import ConfigError
    from raftlog.clients.registry.web import listen

    try:
        return listen(host, port)
    except ConfigError as error:
        raise ClientError(f"{error}; choose another port with --port") from None


def address_of(listen: str, port: int, *, key: str | None, path: str = "") -> str:
    """Return the URL of the console for a browser on this machine."""
    if listen in (*LOOPBACK, *ALL_ADDRESSES):
        host = "localhost"
    elif ":" in listen:
        host = f"[{listen}]"
    else:
        host = listen
    query = "" if key is None else f"?{KEY_PARAMETER}={key}"
    return f"http://{host}:{port}{path.removesuffix('/')}/{query}"
