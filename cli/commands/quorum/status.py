"""`raftlog quorum status`: show the metadata quorum."""

from __future__ import annotations

from dataclasses import astuple
from typing import Final

from raftlog.admin.connected import connect
from raftlog.admin.quorum import QuorumAdmin

from ...command import CommandSession, command
from ...terminal.output import print_json, print_pairs, print_rows, print_text
from .command import app

# The fields of QuorumReplica.
COLUMNS: Final = ("node", "role", "log_end", "lag", "last_fetch_ms", "last_caught_up_ms")


@command(app, "status")
def status(session: CommandSession) -> None:
    """Show the leader of the metadata quorum, and the progress of each voter and observer."""
    with connect(QuorumAdmin, session) as admin:
        quorum = admin.describe_quorum()
    rows = [dict(zip(COLUMNS, astuple(replica), strict=True)) for replica in quorum.replicas]
    summary = {
        "leader": -1 if quorum.leader is None else quorum.leader,
        "epoch": quorum.epoch,
        "high_watermark": quorum.high_watermark,
    }
    if session.as_json:
        print_json(summary | {"replicas": rows})
        return
    print_pairs(summary)
    print_text()
    print_rows(COLUMNS, rows)
