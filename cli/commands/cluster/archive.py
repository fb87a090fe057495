"""`raftlog cluster archive`: archive everything now, or make room in the archive."""

from __future__ import annotations

from typing import Annotated, Final

import typer

from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.progress import Progress

from ...command import CommandSession, command
from ...options import YesOption
from ...terminal.output import StatusLine, confirm, print_json, print_text, print_warning
from .command import app

NOTHING: Final = "the archive has no old restore points, deleted topics or deleted records"
UNTIL_ARCHIVED: Final = "Until the uploads have caught up, a restore may need --accept-loss."


@command(app, "archive", "cluster archive", "cluster archive --free --dry-run")
def archive(
    session: CommandSession,
    free: Annotated[
        bool,
        typer.Option(
            "--free",
            help=(
                "First give up old restore points, deleted topics and deleted records. "
                "This works on a full store."
            ),
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="With --free: only show what would be given up.")
    ] = False,
    wait_s: Annotated[
        float | None,
        typer.Option(
            "--wait",
            min=0,
            metavar="SECONDS",
            help="Fail if a step takes longer than this. Default: 300.",
        ),
    ] = None,
    yes: YesOption = False,
) -> None:
    """Archive everything now, and wait until a restore would have it."""
    # This import loads the protocol, which is slow.
    from raftlog.clients.admin.archive import WAIT_S_DEFAULT, ArchiveAdmin

    wait_s = WAIT_S_DEFAULT if wait_s is None else wait_s
    if dry_run and not free:
        raise InvalidArgument("--dry-run needs --free")
    status = StatusLine()

    def show(progress: Progress) -> None:
        status.show(progress.text)

    def show_and_ask(plan: list[str]) -> None:
        if not (dry_run and session.as_json):
            _show(plan, is_result=dry_run)
        if plan and not dry_run:
            confirm(f"{UNTIL_ARCHIVED} Give this up for good?", yes=yes)

    given_up: list[str] = []
    with connect(ArchiveAdmin, session) as admin:
        try:
            if free:
                given_up = admin.free_archive(
                    dry_run=dry_run, wait_s=wait_s, on_progress=show, on_plan=show_and_ask
                )
            else:
                admin.archive_now(wait_s=wait_s, on_progress=show)
        finally:
            status.clear()
    if session.as_json:
        print_json({"given_up": given_up, "dry_run": dry_run})
    elif not dry_run:
        print_text("the archive has all that was committed before this command")


def _show(given_up: list[str], *, is_result: bool) -> None:
    tell = print_text if is_result else print_warning
    tell("--free gives up:" if given_up else NOTHING)
    for line in given_up:
        tell(f"  {line}")
