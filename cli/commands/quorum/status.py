"""`raftlog quorum status`: show the metadata quorum."""

from __future__ import annotations

from dataclasses import astuple
from functools import partial
from typing import Annotated, Final

import typer

from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.evidence import Evidence
from raftlog.clients.admin.quorum import QuorumAdmin, QuorumDescription, description_of
from raftlog.clients.connection.brokers import Brokers

from ...command import CommandSession, command
from ...terminal.output import print_json, print_pairs, print_rows, print_text
from ...terminal.watching import watch_cluster
from .command import app

# The fields of QuorumReplica.
COLUMNS: Final = ("node", "role", "log_end", "lag", "last_fetch_ms", "last_caught_up_ms")


@command(app, "status", "quorum status --watch")
def status(
    session: CommandSession,
    watch: Annotated[
        bool, typer.Option("--watch", help="Show it again every second, until Ctrl-C.")
    ] = False,
) -> None:
    """Show the leader of the metadata quorum, its term, and the progress of each node."""
    if watch:
        watch_cluster(session, _current, partial(_show, session), as_json=session.as_json)
    with connect(QuorumAdmin, session) as admin:
        _show(session, admin.describe_quorum())


def _current(brokers: Brokers, evidence: Evidence) -> QuorumDescription | None:
    if evidence.quorum is not None:
        return description_of(evidence.quorum)
    # With a quorum, this raises the reason why the cluster does not describe it.
    return connect(QuorumAdmin, brokers).describe_quorum() if evidence.has_quorum else None


def _show(session: CommandSession, quorum: QuorumDescription) -> None:
    rows = [dict(zip(COLUMNS, astuple(replica), strict=True)) for replica in quorum.replicas]
    summary = {
        "leader": -1 if quorum.leader is None else quorum.leader,
        "epoch": quorum.epoch,
        "high_watermark": quorum.high_watermark,
    }
    if session.as_json:
        print_json(summary | {"replicas": rows})
        return
    print_pairs(summary | {"epoch": f"{quorum.epoch} (the Raft term)"})
    print_text()
    print_rows(COLUMNS, rows)
