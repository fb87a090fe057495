"""`raftlog jobs remove`: remove a job, and the replication slot of a capture."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Annotated

import typer

from raftlog.base.text.pasting import tidied
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument

from ...command import CommandSession, command
from ...options import YesOption, option
from ...terminal.output import confirm, print_json, print_text
from ...terminal.waiting import waiting
from .command import app


@command(
    app, "remove", "jobs remove lake", "jobs remove shop --postgres postgresql://admin@db/shop"
)
def remove(
    session: CommandSession,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the job.")],
    url: Annotated[
        str | None,
        option("--postgres", "URL", "The database of a capture. Default: where it last was."),
    ] = None,
    keeps_slot: Annotated[
        bool,
        option("--keep-slot", None, "Leave the database of a capture alone, as if it is gone."),
    ] = False,
    yes: YesOption = False,
) -> None:
    """Remove the status of a job that no longer runs. What it has copied stays.

    For a capture, this also deletes its position, and drops its replication slot and its
    publication. It asks first.
    """
    from raftlog.pipelines.jobs.capture.removal import is_capture, remove_capture
    from raftlog.pipelines.jobs.runtime.removal import remove_job

    def ask(question: str) -> None:
        reminders.close()
        confirm(question, yes=yes)
        reminders.enter_context(waiting(f"removing job {name} from its database and its cluster"))

    with Brokers(session) as brokers, ExitStack() as reminders:
        reminders.enter_context(waiting(f"looking for job {name} in its cluster"))
        if is_capture(brokers, name):
            notes = remove_capture(brokers, name, url=url, keeps_slot=keeps_slot, confirm=ask)
        elif url is not None:
            raise InvalidArgument(f"--postgres needs a capture, and there is no capture {name}")
        else:
            notes = remove_job(brokers, name)
    if session.as_json:
        print_json({"name": name, "removed": True, "notes": notes})
        return
    for line in (*notes, f"removed job {name}"):
        print_text(tidied(line))
