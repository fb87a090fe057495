"""Helps threads that report beside the work, and must neither print nor hold up its end."""

from __future__ import annotations

import threading
from dataclasses import fields
from typing import Final

from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session

PROBE_S: Final = 0.5


def quiet_brokers(session: Session) -> Brokers:
    """Return connections that do not show their waits on the terminal."""
    return Brokers(Session(**{each.name: getattr(session, each.name) for each in fields(Session)}))


def wait_for_last_report(thread: threading.Thread, session: Session) -> None:
    """Wait for a daemon thread, but only briefly if its cluster accepts no connection."""
    thread.join(PROBE_S)
    if not thread.is_alive():
        return
    try:
        with until(monotonic_s() + PROBE_S):
            quiet_brokers(session).session.reach()
    except ClientError:
        return
    thread.join(session.timeout_s)
