"""`raftlog jobs reload`: let a runner on this machine follow its changed file."""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftlog.base.text.display import printable
from raftlog.base.text.pasting import tidied
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.local.up.running import DIRECTORY_DEFAULT

from ...command import CommandSession, command
from ...exits import EXIT_FAILED, EXIT_OK, EXIT_WARNINGS
from ...terminal.output import print_json, print_text, print_warning
from ...terminal.waiting import waiting
from .command import app

if TYPE_CHECKING:
    from raftlog.pipelines.jobs.runtime.outcomes import Outcome
    from raftlog.pipelines.jobs.runtime.reloading import Reload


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
) -> int:
    """Apply a changed file: start new jobs, restart changed ones, and stop removed ones.

    Run it on the machine of `raftlog up` or `raftlog jobs run`. A wrong file changes nothing. No
    position, slot or data is removed. It waits until the new jobs have checked their sources and
    targets. The exit status is 1 if one of them fails, and 4 if one is still starting.
    """
    from raftlog.ops.local.up.reload_requests import reload_runners

    file = _chosen_file(file, directory).absolute()
    documents = []
    outcomes: list[Outcome] = []
    with waiting("waiting for the old jobs to stop, and for the new ones to start"):
        for process_id, result in reload_runners(file):
            outcomes += result.outcomes.values()
            if session.as_json:
                documents.append(_document(file, process_id, result))
            else:
                print_text(printable(f"reloaded {file} (process {process_id})"))
                _print_changes(result)
    if session.as_json:
        print_json(documents)
    if any(each.has_failed for each in outcomes):
        return EXIT_FAILED
    return EXIT_WARNINGS if any(each.state == "starting" for each in outcomes) else EXIT_OK


def _document(file: Path, process_id: int, result: Reload) -> dict[str, Any]:
    document = {"file": str(file), "process": process_id, **asdict(result)}
    del document["error"]
    document["outcomes"] = [{"name": name, **each} for name, each in document["outcomes"].items()]
    return document


def _chosen_file(file: Path | None, directory: Path | None) -> Path:
    from raftlog.ops.local.up.local_jobs import JOBS_FILE
    from raftlog.ops.local.up.reload_requests import file_running_in

    if file is None:
        return directory / JOBS_FILE if directory else file_running_in(Path(), DIRECTORY_DEFAULT)
    if directory is not None:
        raise InvalidArgument("a file and --dir exclude each other")
    return file_running_in(file) if os.path.isdir(file) else file


def _print_changes(result: Reload) -> None:
    for change in ("started", "restarted", "stopped", "unchanged"):
        if names := getattr(result, change):
            print_text(printable(f"{change}: {', '.join(names)}"))
    for name, outcome in result.outcomes.items():
        _print_outcome(name, outcome)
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


def _print_outcome(name: str, outcome: Outcome) -> None:
    texts = {
        "starting": "is still starting; `raftlog jobs` shows the result",
        "standby": "is a standby, because another instance does its work",
        "differs": "is running, but a target differs from its source",
        "ended": "has run to its end",
        "stopped": "has stopped",
    }
    if outcome.has_failed:
        texts["differs"] = "can't write a table"
    text = f"job {name} {texts.get(outcome.state, f'is {outcome.state}')}"
    print_text(tidied(f"{text}: {outcome.reason}") if outcome.reason else text)
    if outcome.has_failed:
        describe = shell_command("raftlog", "jobs", "describe", names=[name])
        print_text(f"`{describe}` says what to do")
