"""Says that a list may be empty only because of the user's rights."""

from __future__ import annotations

from collections.abc import Sized

from raftlog.clients.connection.brokers import Brokers

from .command import CommandSession
from .terminal.output import print_remark


def note_hidden(session: CommandSession, rows: Sized, what: str) -> None:
    """Print a remark below an empty table, if the cluster has ACLs that may hide `what`."""
    if len(rows) or session.as_json:
        return
    from raftlog.clients.admin.queries.rights import may_hide  # It loads the protocol.

    with Brokers(session) as brokers:
        if may_hide(brokers):
            print_remark(f"the cluster shows only the {what} that this user may see")
