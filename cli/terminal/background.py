"""Moves a command into the background once it is ready, for `raftlog up --detach`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import typer

from raftlog.local.processes import raftlog_command
from raftlog.server.log_file import LogFile
from raftlog.system.background import detach


def go_to_background(log_path: Path) -> Callable[[], LogFile]:
    """Continue the command in a new process that outlives this one.

    In the new process, this returns a function to call when the cluster is ready. The original
    process ends after that call. Until then, the new process writes to the same terminal, so that
    users see what happens, and why a start has failed. Afterwards it writes to the log file, which
    the function returns.
    """
    release = detach(raftlog_command(*sys.argv[1:]))
    if isinstance(release, int):
        raise typer.Exit(release)
    return lambda: release(lambda: LogFile(log_path))
