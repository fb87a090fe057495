"""`raftlog down`: stop a cluster of `raftlog up`."""

from __future__ import annotations

import typer

from raftlog.ops.local.files.machine_files import check_not_machine
from raftlog.ops.local.up.last_uploads import LastUploads
from raftlog.ops.local.up.running import DIRECTORY_DEFAULT, not_running_text, stop_cluster

from ...command import CommandSession, command
from ...terminal.output import StatusLine, print_json, print_text, print_warning
from .options import DirectoryOption


def register(app: typer.Typer) -> None:
    command(app, "down", "down", is_local=True)(down)


def down(session: CommandSession, directory: DirectoryOption = DIRECTORY_DEFAULT) -> int:
    """Stop the cluster of `raftlog up` in a directory, and wait for its end. Its data stays."""
    directory = directory.absolute()
    check_not_machine(directory)
    last_uploads = LastUploads(directory)
    process = stop_cluster(directory, status=StatusLine())
    warning = None if process is None else last_uploads.warning()
    if session.as_json:
        print_json(
            {"directory": str(directory), "process": process}
            | ({} if warning is None else {"warning": warning})
        )
    else:
        print_text(
            not_running_text(directory)
            if process is None
            else f"stopped the cluster in {directory}"
        )
        if warning is not None:
            print_warning(f"warning: {warning}")
    return 0
