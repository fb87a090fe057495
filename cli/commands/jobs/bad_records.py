"""`raftlog jobs dismiss-bad-records`."""

from __future__ import annotations

from typing import Annotated

import typer

from raftlog.base.text.display import counted, printable
from raftlog.clients.connection.brokers import Brokers

from ...command import CommandSession, command
from ...options import YesOption
from ...terminal.output import offer_to_stop, print_json, print_text
from ...terminal.waiting import waiting
from .command import app


@command(app, "dismiss-bad-records", "jobs dismiss-bad-records lake")
def dismiss_bad_records(
    session: CommandSession,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the job.")],
    dry_run: Annotated[
        bool, typer.Option("--dry-run", "-n", help="Only count the open records.")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Accept that the tables of a job lack its open bad records, and close its gaps.

    This dismisses all that the job has reported, so retry them first. It lists the tables before it
    asks. The records stay where they are, but they are no longer a problem.
    """
    from raftlog.pipelines.jobs.runtime.dismissing import dismiss, open_tables

    with Brokers(session) as brokers:
        with waiting(f"reading the report of job {name}"):
            tables = open_tables(brokers, name)  # Records that are reported from now on stay open.
        count = sum(table.record_count for table in tables)
        gap_count = sum(table.gap is not None for table in tables)
        gaps = f" and {counted(gap_count, 'gap')}" if gap_count else ""
        subject = f"{counted(count, 'bad record')}{gaps} of job {name}"
        if not session.as_json:
            for table in tables:
                records = counted(table.record_count, "open bad record")
                print_text(printable(table.gap or f"{table.name}: {records}"))
        if tables and not dry_run:
            offer_to_stop(f"Dismiss {subject}?", yes=yes)
            with waiting("storing the dismissal"):
                dismiss(brokers, name, tables)
    if session.as_json:
        print_json({"name": name, "count": count, "gaps": gap_count, "dry_run": dry_run})
    else:
        print_text(f"{'would dismiss' if dry_run else 'dismissed'} {subject}")
