"""`raftlog service`: print the systemd unit of a node."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ...command import CommandSession, command
from ...terminal.output import print_json, print_text, print_warning


def register(app: typer.Typer) -> None:
    command(app, "service", "service /srv/raftlog > raftlog.service", is_local=True)(service)


def service(
    session: CommandSession,
    directory: Annotated[
        Path,
        typer.Argument(
            metavar="DIR",
            help="The directory of a node or machine, or the .properties file of a node.",
        ),
    ],
    user: Annotated[
        str,
        typer.Option("--user", metavar="NAME", help="The user of the system that runs the node."),
    ] = "raftlog",
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Start the node with --insecure.")
    ] = False,
) -> None:
    """Print a systemd unit that runs a node, or all brokers of a machine.

    It changes nothing. The first lines of the unit say how to install it. The node runs with the
    Python of this command.
    """
    from raftlog.local.files.machine_files import left_out_warning, machine_directory
    from raftlog.local.files.node_files import CONFIG_FILE
    from raftlog.local.service.systemd_unit import unit_of

    unit = unit_of(directory, user=user, insecure=insecure)
    is_node_directory = (
        directory.is_dir() and machine_directory(directory / CONFIG_FILE) != directory
    )
    path = directory / CONFIG_FILE if is_node_directory else directory
    if warning := left_out_warning(path, "raftlog service"):
        print_warning(warning)
    if session.as_json:
        print_json({"unit": unit})
    else:
        print_text(unit.rstrip("\n"))
