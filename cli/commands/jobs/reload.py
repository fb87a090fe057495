"""`raftlog jobs reload`: let a runner on this machine follow its changed file."""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.client.errors import InvalidArgument
from raftlog.local.up.running import DIRECTORY_DEFAULT
from raftlog.text.display import printable
from raftlog.text.shell import shell_command

from ...command import CommandSession, command
from ...terminal.output import print_json, print_text, print_warning
from .command import app

if TYPE_CHECKING:
    from raftlog.jobs.runtime.reloading import Reload


@command(app, "reload", "jobs reload", "jobs reload /srv/jobs/jobs.toml", is_local=True)
def reload(
    session: CommandSession,
    file: Annotated[
        Path | None,
        typer.Argument(
            metavar="[FILE]",
            help=f"The file of jobs. Default: the one that runs here or in {DIRECTORY_DEFAULT}.",
        ),
    ] = None,
    directory: Annotated[
        Path | None, typer.Option("--dir", "-d", help="The directory of `raftlog up`.")
    ] = None,
) -> None:
    """Apply a changed file: start new jobs, restart changed ones, and stop removed ones.

    Run it on the machine of `raftlog up` or `raftlog jobs run`. A wrong file changes nothing. No
    position, slot or data is removed.
    """
    from raftlog.jobs.runtime.reloading import reload_runners

    file = _chosen_file(file, directory).absolute()
    documents = []
    for process_id, result in reload_runners(file):
        if session.as_json:
            document = {"file": str(file), "process": process_id, **asdict(result)}
            del document["error"]
            documents.append(document)
        else:
            print_text(printable(f"reloaded {file} (process {process_id})"))
            _print_changes(result)
    if session.as_json:
        print_json(documents)


def _chosen_file(file: Path | None, directory: Path | None) -> Path:
    from raftlog.jobs.runtime.reloading import file_running_in
    from raftlog.local.up.local_jobs import JOBS_FILE

    if file is None:
        return directory / JOBS_FILE if directory else file_running_in(Path(), DIRECTORY_DEFAULT)
    if directory is not None:
        raise InvalidArgument("a file and --dir exclude each other")
    return file_running_in(file) if os.path.isdir(file) else file


def _print_changes(result: Reload) -> None:
    for change in ("started", "restarted", "stopped", "unchanged"):
        if names := getattr(result, change):
            print_text(printable(f"{change}: {', '.join(names)}"))
    for name in map(printable, result.stopped):
        remove = shell_command("raftlog", "jobs", "remove", names=[name])
        print_text(f"{name} keeps its position and any slot. If it will never run again: {remove}")
    if result.started and result.stopped:
        print_text(
            "A renamed job keeps a pause, unless it is a capture or copies to or from another "
            "place. `raftlog jobs` shows its state"
        )
    for warning in result.warnings:
        print_warning(printable(warning))
