"""`raftlog topics elect-leaders`: run a preferred or an unclean leader election.

An unclean election may lose records, so the command first shows the logs and asks. If the user has
answered at a terminal, it compares the logs again. It elects no leader if there is a new risk.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Annotated, Any

import typer

from raftlog.base.ids import NO_LEADER_EPOCH, TopicPartition
from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.elections import ElectionAdmin, LeaderlessPartition
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ...command import CommandSession, command
from ...options import PartitionArguments, YesOption
from ...outcomes import of_partitions, report
from ...terminal.output import confirm, is_at_terminal, print_json, print_table, print_text
from .command import app


@command(app, "elect-leaders")
def elect(
    session: CommandSession,
    chosen: PartitionArguments = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Elect leaders for all partitions of the cluster.")
    ] = False,
    unclean: Annotated[
        bool,
        typer.Option(
            "--unclean",
            help=(
                "Where no in-sync replica can lead, elect the most complete log. "
                "This may lose records."
            ),
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="With --unclean: only show the logs, and what may be lost."),
    ] = False,
    yes: YesOption = False,
) -> int:
    """Elect the preferred leader of partitions, which is the first of their replicas."""
    if everything == bool(chosen):
        raise InvalidArgument("give either topics or --all")
    if dry_run and not unclean:
        raise InvalidArgument("--dry-run needs --unclean")
    summary: dict[str, Any] = {}
    failed: dict[TopicPartition, ClientError] = {}
    with connect(ElectionAdmin, session) as admin:
        if unclean:
            risks = admin.list_leaderless_partitions(chosen or None)
            summary["at_risk"] = [risk_row(risk) for risk in risks]
            if not session.as_json:
                show(risks, is_dry_run=dry_run)
            if dry_run:
                if session.as_json:
                    print_json(summary)
                return 0
            confirm(
                "Elect replicas that are not in sync? This loses the records that "
                "they do not have.",
                yes=yes,
            )
            if is_at_terminal() and not yes:
                # While the question waits, a broker with a better log may go away.
                require_shown(admin.list_leaderless_partitions(chosen or None), shown=risks)
        elections = admin.elect_leaders(
            chosen or None, unclean=unclean, on_error=failed.__setitem__
        )

    outcomes = of_partitions({key: {} for key in elections.elected}, failed)
    unchanged = elections.unchanged
    if not session.as_json and (unchanged or not outcomes):
        print_text(
            f"no change for {counted(len(unchanged), 'partition')}"
            if unchanged
            else "no partition needed an election"
        )
    summary["unchanged"] = [{"topic": key.topic, "partition": key.partition} for key in unchanged]
    return report(
        session,
        outcomes,
        done="elected",
        line=lambda outcome: f"elected a leader for {outcome.subject}",
        summary=summary,
    )


def require_shown(
    risks: Sequence[LeaderlessPartition], *, shown: Sequence[LeaderlessPartition]
) -> None:
    """Raise ClientError if the election has a risk that the user has not seen."""
    seen = set(shown)
    changed = [risk for risk in risks if risk not in seen]
    if changed:
        raise ClientError(
            f"nothing was done, because the replicas of {counted(len(changed), 'partition')} "
            "have changed since the question; run the command again to see what may be lost"
        )


def risk_row(risk: LeaderlessPartition) -> dict[str, Any]:
    return asdict(risk) | {
        "logs": [
            asdict(log) | ({"last_epoch": NO_LEADER_EPOCH} if log.last_epoch is None else {})
            for log in risk.logs
        ]
    }


def show(risks: Sequence[LeaderlessPartition], *, is_dry_run: bool) -> None:
    """Print what may be lost.

    A dry run prints nothing else, so it also says if there is no risk.
    """
    if not risks:
        if is_dry_run:
            print_text("no partition needs an election")
        return
    rows = [
        (
            f"{risk.topic}-{risk.partition}",
            ", ".join(f"{log.end_offset} on {log.broker}" for log in risk.logs) or "-",
            ",".join(map(str, risk.unreachable)) or "-",
            "-" if risk.most_complete is None else str(risk.most_complete),
            "unknown"
            if risk.lost_from_offset is None
            else f"records from offset {risk.lost_from_offset} on",
        )
        for risk in risks
    ]
    print_table(("PARTITION", "LOGS END AT", "NO ANSWER", "MOST COMPLETE", "MAY BE LOST"), rows)
    print_text(
        "It is unknown whether there were such records, and how many. "
        "A replica that comes back with some sets them aside."
    )
