"""`raftlog service`: print the systemd unit of a cluster, a node, or a file of jobs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ...command import CommandSession, command
from ...terminal.output import print_json, print_text, print_warning


def register(app: typer.Typer) -> None:
    command(
        app,
        "service",
        "service /srv/raftlog > raftlog.service",
        "service /srv/jobs/jobs.toml > raftlog-jobs.service",
        is_local=True,
    )(service)


def service(
    session: CommandSession,
    directory: Annotated[
        Path,
        typer.Argument(
            metavar="DIR",
            help=(
                "The directory of `raftlog up`, of a node or of a machine, the .properties file "
                "of a node, or a .toml file of jobs."
            ),
        ),
    ],
    user: Annotated[
        str | None,
        typer.Option(
            "--user",
            metavar="NAME",
            help=(
                "The user of the system that runs the service. Default: raftlog, or for "
                "`raftlog up` the owner of its directory, unless that is root."
            ),
        ),
    ] = None,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Start the node with --insecure.")
    ] = False,
) -> None:
    """Print a systemd unit that runs `raftlog up`, a node, all brokers of a machine, or jobs.

    It changes nothing. The first lines of the unit say how to install it. The node runs with the
    Python of this command.

    The unit of `raftlog up` runs its jobs, and the console and the registry if its last start did.
    """
    from raftlog.ops.local.service.systemd_unit import USER_DEFAULT, is_cluster

    if directory.suffix == ".toml" and not directory.is_dir():
        unit = _jobs_unit(directory, USER_DEFAULT if user is None else user)
    elif is_cluster(directory):
        unit = _cluster_unit(directory, user, insecure=insecure)
    else:
        unit = _node_unit(directory, USER_DEFAULT if user is None else user, insecure=insecure)
    if session.as_json:
        print_json({"unit": unit})
    else:
        print_text(unit.rstrip("\n"))


def _jobs_unit(file: Path, user: str) -> str:
    from raftlog.ops.local.service.systemd_unit import jobs_unit_of
    from raftlog.pipelines.job_state.kinds import KINDS
    from raftlog.pipelines.jobs.runtime.job_file import read_jobs

    read_jobs(file, KINDS)  # Only the service has the variables, so the values are not checked.
    return jobs_unit_of(file, user=user)


def _cluster_unit(directory: Path, user: str | None, *, insecure: bool) -> str:
    from raftlog.ops.local.service.systemd_unit import cluster_unit_of, cluster_warnings

    unit = cluster_unit_of(directory, user=user, insecure=insecure)
    for warning in cluster_warnings(directory, user=user):
        print_warning(warning)
    return unit


def _node_unit(directory: Path, user: str, *, insecure: bool) -> str:
    from raftlog.ops.local.files.machine_files import left_out_warning, machine_directory
    from raftlog.ops.local.files.node_files import CONFIG_FILE
    from raftlog.ops.local.service.systemd_unit import unit_of

    unit = unit_of(directory, user=user, insecure=insecure)
    is_node_directory = (
        directory.is_dir() and machine_directory(directory / CONFIG_FILE) != directory
    )
    path = directory / CONFIG_FILE if is_node_directory else directory
    if warning := left_out_warning(path, "raftlog service"):
        print_warning(warning)
    return unit
