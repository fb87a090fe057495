"""`raftlog up`: run a cluster on this machine, one process for each node."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from raftlog.base.system import background
from raftlog.base.system.signals import STOP_SIGNALS
from raftlog.base.text.shell import shell_command
from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.children.variables_file import variables_of
from raftlog.clients.connection.session import BOOTSTRAP_DEFAULT, Session
from raftlog.node.server.log_file import LogFile
from raftlog.ops.local.monitoring.prometheus import how_to_watch
from raftlog.ops.local.up.local_jobs import JOBS_FILE
from raftlog.ops.local.up.running import DIRECTORY_DEFAULT, LOG_OF_UP
from raftlog.ops.local.up.up import Stop, open_cluster, run_cluster
from raftlog.ops.local.up.up_options import UpOptions, limits_in

from ...command import CommandSession, command
from ...common_options import Given
from ...exits import EXIT_OK
from ...options import ApplyOption, ArchiveOption, DurableOption, SetOption, YesOption, parse_pairs
from ...terminal.output import confirm, print_text, print_warning
from ...terminal.signals import check_interrupted
from .options import NODES_MAX, DirectoryOption
from .up_view import JsonView, LiveView, View


def register(app: typer.Typer) -> None:
    command(
        app,
        "up",
        "up",
        "up --secure",
        "up --archive s3://bucket/shop",
        "up --host 0.0.0.0 --advertise kafka.example.com --secure",
        is_local=True,
    )(up)


def up(
    session: CommandSession,
    nodes: Annotated[
        int | None,
        typer.Option(
            "--nodes",
            "-n",
            min=1,
            max=NODES_MAX,
            help="Number of nodes. Default: 3 in a new cluster. An existing one can get more.",
        ),
    ] = None,
    directory: DirectoryOption = DIRECTORY_DEFAULT,
    base_port: Annotated[
        int | None,
        typer.Option(
            "--base-port",
            min=1,
            max=65535,
            help="The first port. Each node uses three, the first ones for clients. Default: 9092.",
        ),
    ] = None,
    host: Annotated[
        str | None,
        typer.Option(
            "--host",
            metavar="ADDRESS",
            help="The address on which the nodes listen; 0.0.0.0: all. Default: 127.0.0.1.",
        ),
    ] = None,
    advertise: Annotated[
        str | None,
        typer.Option(
            "--advertise",
            metavar="HOST",
            help="The name or address by which clients reach this machine. Default: its own.",
        ),
    ] = None,
    secure: Annotated[
        bool,
        typer.Option(
            "--secure",
            help=(
                "Create certificates, an administrator and a user, "
                "and accept only TLS with a login."
            ),
        ),
    ] = False,
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            help="Allow --host without --secure: everybody who reaches the nodes has access.",
        ),
    ] = False,
    durable: DurableOption = None,
    archive: ArchiveOption = None,
    registry: Annotated[
        bool,
        typer.Option(
            "--registry", help="Run a schema registry as well, which only this machine reaches."
        ),
    ] = False,
    registry_port: Annotated[
        int | None,
        typer.Option(
            "--registry-port",
            min=1,
            max=65535,
            help="The port of the schema registry. Default: the last one given, or 8081.",
        ),
    ] = None,
    console: Annotated[
        bool,
        typer.Option(
            "--console/--no-console",
            help="Offer pages for the browser. They start when somebody opens them.",
        ),
    ] = True,
    console_port: Annotated[
        int | None,
        typer.Option(
            "--console-port",
            min=1,
            max=65535,
            help=(
                "The port of these pages. If it is in use, another one is chosen. Default: "
                "the last one given, or 8080."
            ),
        ),
    ] = None,
    compiles: Annotated[
        bool,
        typer.Option(
            "--compile/--no-compile",
            help=(
                "Compile the nodes' busiest modules in the background, for the next start. "
                "It needs a C compiler and the extra `compile`."
            ),
        ),
    ] = False,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach",
            help=(
                "Return when the cluster is ready. It runs until `raftlog down`; "
                "`raftlog status` shows it."
            ),
        ),
    ] = False,
    replaced: Annotated[
        list[int] | None,
        typer.Option(
            "--replace",
            min=1,
            metavar="NODE",
            help="Prepare a node again whose data is lost. It copies what the other nodes have.",
        ),
    ] = None,
    applied: ApplyOption = None,
    overrides: SetOption = None,
    yes: YesOption = False,
) -> int:
    """Run a cluster on this machine until Ctrl-C, or with --detach until `raftlog down`.

    Nodes that crash are restarted. The next start with the same directory continues with the same
    data, and with what you have written into the files of the nodes.
    """
    options = UpOptions(
        directory=directory,
        nodes=nodes,
        base_port=base_port,
        host=host,
        advertise=advertise,
        secure=secure,
        insecure=insecure,
        durable=durable,
        archive=archive,
        replaced=replaced or (),
        settings=parse_pairs(overrides, "--set"),
        console=console,
        console_port=console_port,
        registry=registry,
        registry_port=registry_port,
    )
    apply_to = None if applied is None else _applier(applied, options.directory)
    if not yes and limits_in(options.settings):
        _confirm_losses(options)
    release = _go_to_background(options.directory / LOG_OF_UP) if detach else None
    with open_cluster(options, warn=print_warning) as cluster:
        if cluster.files.protection is not None and not session.as_json:
            print_text(cluster.files.protection.how_to_connect())
            print_text(how_to_watch(cluster.files.prometheus_config))
        _warn_of_wrong_jobs(options.directory / JOBS_FILE)

        stop = Stop()
        for number in STOP_SIGNALS:
            signal.signal(number, lambda *_: stop.request())
        # A signal from before these handlers has not requested the stop.
        check_interrupted()

        view_class: type[View]
        if session.as_json:
            view_class = JsonView
        elif sys.stdout.isatty() and not detach:
            view_class = LiveView
        else:
            view_class = View
        with view_class(cluster, release=release) as view:
            prepare = None if apply_to is None else partial(apply_to, view)
            run_cluster(cluster, view, stop, compiles=compiles, prepare=prepare)
    return EXIT_OK


def _applier(path: Path, directory: Path) -> Callable[[View, Session], None]:
    """Check the file before a node starts, and return the function that applies it."""
    from raftlog.ops.apply.file_parser import read_file
    from raftlog.ops.apply.run import LOGINS_FOLDER, apply_at_start

    file = read_file(path)

    def apply_to(view: View, session: Session) -> None:
        # --yes is no consent here: --detach adds it, and a service repeats it at each start.
        command = shell_command("raftlog", "apply", path)
        consent = f"to accept that, start without --apply, and run: {command}"
        for line in apply_at_start(session, file, directory / LOGINS_FOLDER, consent=consent):
            view.event("apply", line)

    return apply_to


def _confirm_losses(options: UpOptions) -> None:
    from raftlog.ops.local.up.setting_losses import setting_losses  # Its imports are slow.

    losses = setting_losses(options)
    for line in losses:
        print_warning(line)
    if losses:
        confirm("Give this up?", yes=False)


def _warn_of_wrong_jobs(file: Path) -> None:
    """The runner says this too, but only in its log, and after --detach has left the terminal."""
    if file.exists():
        from ..jobs.tasks import checked_file

        # Any address will do, because the check does not connect.
        with variables_of(file, print_warning):
            mistakes = checked_file(file, Given(BOOTSTRAP_DEFAULT)).mistakes
        for mistake in mistakes:
            print_warning(mistake.text)


def _go_to_background(log_path: Path) -> Callable[[], LogFile]:
    """Continue the command in a new process that outlives this one.

    In the new process, this returns a function to call when the cluster is ready. The original
    process ends after that call. Until then, the new process writes to the same terminal, so that
    users see what happens, and why a start has failed. Afterwards it writes to the log file, which
    the function returns.
    """
    # This process has asked already, and the new one may have no input.
    release = background.detach(raftlog_command(*sys.argv[1:], "--yes"))
    if isinstance(release, int):
        raise typer.Exit(release)
    return lambda: release(lambda: LogFile(log_path))
