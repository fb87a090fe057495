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
    """Continue in a new process that outlives this one, and return the function to call there when
    the cluster is ready.

    This process then ends. Until then the new one writes to our terminal, so that people see what
    happens, and why it failed. Afterwards it writes to the log, which the function returns.
    """
    release = detach(raftlog_command(*sys.argv[1:]))
    if isinstance(release, int):
        raise typer.Exit(release)
    return lambda: release(lambda: LogFile(log_path))
