"""`raftlog registry`: serve a schema registry."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from raftlog.base.extras import needed_for, require
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.registry.embedded import HOST, PORT_DEFAULT, serving_for

from ..command import CommandSession, command
from ..terminal.output import print_json, print_text


def register(app: typer.Typer) -> None:
    command(
        app,
        "registry",
        "registry",
        "registry -b broker:9092 --port 8082",
        "registry --listen 0.0.0.0 --certificate registry.pem",
    )(registry)


def registry(
    session: CommandSession,
    port: Annotated[
        int, typer.Option("--port", min=0, max=65535, help="The port for clients. 0: any free one.")
    ] = PORT_DEFAULT,
    listen: Annotated[
        str,
        typer.Option("--listen", metavar="ADDRESS", help="The address for clients; 0.0.0.0: all."),
    ] = HOST,
    certificate: Annotated[
        Path | None,
        typer.Option(
            "--certificate",
            metavar="FILE",
            help="Use HTTPS, with the key and the certificate in this PEM file.",
        ),
    ] = None,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Allow --listen without logins or without HTTPS.")
    ] = False,
    acls: Annotated[
        bool | None,
        typer.Option(
            "--acls/--no-acls",
            help=(
                "Let subjects follow the ACLs of their topics. Default: they do, unless the "
                "cluster's schema.registry.acls.enable is false."
            ),
            show_default=False,
        ),
    ] = None,
) -> int:
    """Run a schema registry for a cluster until Ctrl-C.

    Clients of Confluent's registry work with it. It keeps its schemas in the topic _schemas, and
    any number of registries can run for a cluster. If the cluster has logins, clients of the
    registry need the same names and passwords.
    """
    import asyncio

    from raftlog.base.system.loops import new_loop, on_stop_signals
    from raftlog.base.text.log_lines import escape_default_output

    escape_default_output()
    require("raftlog registry", extra="registry")
    with needed_for("raftlog registry", extra="registry"):
        from raftlog.clients.registry.logins import needs_login
        from raftlog.clients.registry.web import is_loopback
    properties = session.properties
    # A registry that other machines can reach needs both logins and HTTPS.
    if not is_loopback(listen) and not insecure:
        if not needs_login(properties):
            raise InvalidArgument(
                f"everybody who reaches this machine could change schemas with --listen {listen}; "
                "add --insecure to allow that"
            )
        if certificate is None:
            raise InvalidArgument(
                f"passwords could be read on the way with --listen {listen}; "
                "add --certificate, or --insecure to allow that"
            )

    async def run() -> None:
        stopped = asyncio.Event()
        on_stop_signals(lambda _: stopped.set())
        async with serving_for(
            session, host=listen, port=port, certificate=certificate, acls=acls
        ) as url:
            if session.as_json:
                print_json({"url": url})
            else:
                print_text(f"schema registry of {session.bootstrap_servers}: {url}")
            sys.stdout.flush()  # A program that has started it waits for this line.
            await stopped.wait()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())
    return 0
