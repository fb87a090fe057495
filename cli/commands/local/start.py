"""`raftlog start`: run one node in this process, or a machine's brokers in one process each."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from raftlog.base.config.variables import HEALTH_LISTENER, NEW_CLUSTER_AT
from raftlog.base.system.signals import STOP_SIGNALS
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.local.files.machine_files import left_out_warning, machine_to_run
from raftlog.ops.local.files.moved_paths import correct_paths_of_node
from raftlog.ops.local.files.node_files import CONFIG_FILE
from raftlog.ops.local.service.service_options import service_options

from ...command import Command
from ...common_options import CLUSTER_OPTIONS, ignores
from ...options import SetOption, parse_pairs
from ...terminal.output import print_warning
from ...terminal.signals import check_interrupted, noting_signals


def register(app: typer.Typer) -> None:
    app.command("start", cls=Command)(ignores(*CLUSTER_OPTIONS, "as_json")(start))


def start(
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            "-c",
            metavar="PATH",
            help=(
                "The node's .properties file, or the directory of a machine. Default: "
                "only variables."
            ),
        ),
    ] = None,
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            help=(
                "Listen on other addresses than 127.0.0.1 even if everybody who reaches "
                "them has access."
            ),
        ),
    ] = False,
    log_file: Annotated[
        Path | None,
        typer.Option(
            "--log-file",
            metavar="FILE",
            help="Write the log to this file. At 10 MiB a new one begins; four old ones are kept.",
        ),
    ] = None,
    health_listener: Annotated[
        str,
        typer.Option(
            "--health-listener",
            metavar="HOST:PORT",
            envvar=HEALTH_LISTENER,
            help="Answer /alive and /ready there, without a login.",
        ),
    ] = "",
    new_cluster_at: Annotated[
        str,
        typer.Option(
            "--new-cluster-at",
            metavar="TIME",
            envvar=NEW_CLUSTER_AT,
            help=(
                "Without a file: let controllers with empty volumes bootstrap a new cluster "
                "within an hour of this time, such as 2026-01-31T12:00Z."
            ),
        ),
    ] = "",
    overrides: SetOption = None,
) -> int:
    """Run one node, or all brokers of a machine, until Ctrl-C or SIGTERM.

    A node reads its settings from the .properties file of --config.

    With the directory of a machine that was prepared by `quorum init --brokers`, it runs all its
    brokers, and restarts those that crash.

    Without a file, all settings come from RAFTLOG_… variables, as in a container: see
    `raftlog docs containers`.

    The log goes to standard error. With the variable LOG_FORMAT=json, each line is a JSON object.
    LOG_LEVEL=DEBUG shows more.
    """
    settings = parse_pairs(overrides, "--set")
    if insecure and settings.setdefault("allow.insecure.listeners", "true").lower() != "true":
        raise InvalidArgument(
            "--insecure means allow.insecure.listeners=true, so it excludes another value in --set"
        )
    service = service_options(
        config, settings, health_listener=health_listener, new_cluster_at=new_cluster_at
    )

    # If --config is a directory, use the file in it. `directory` is set only for a machine.
    directory = None
    if config is not None and os.path.isfile(config / CONFIG_FILE):
        directory = config if machine_to_run(config) else None
        config = config / CONFIG_FILE
    if directory is not None and health_listener:
        raise InvalidArgument(
            f"--health-listener ({HEALTH_LISTENER}) answers for one node, "
            f"but {directory} is the directory of a machine"
        )
    if config is not None:
        correct_paths_of_node(config, warn=print_warning)
    if directory is not None:
        return _start_machine(directory, settings, log_file)

    warning = None if config is None else left_out_warning(config, "raftlog start -c")
    if warning:
        print_warning(warning)
    # Record signals instead of raising them: an import could swallow a KeyboardInterrupt.
    with noting_signals() as is_stopped:
        from raftlog.node.server import run

        return run.main(
            config,
            overrides=settings,
            log_path=log_file,
            service=replace(service, was_stopped=is_stopped),
        )


def _start_machine(directory: Path, settings: dict[str, str], log_file: Path | None) -> int:
    from raftlog.ops.local.service.machine_run import run_machine
    from raftlog.ops.local.up.up import Stop

    stop = Stop()
    for number in STOP_SIGNALS:
        signal.signal(number, lambda *_: stop.request())
    # A signal from before these handlers has not requested the stop.
    check_interrupted()
    return run_machine(directory, overrides=settings, log_path=log_file, stop=stop)
