"""Finds the password that protects the findings and the metrics of jobs."""

from __future__ import annotations

import os

from raftlog.base.config.variables import METRICS_PASSWORD
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.properties import has_logins
from raftlog.clients.connection.session import Session
from raftlog.ops.local.files.node_files import read_properties
from raftlog.ops.local.monitoring.prometheus import USER

from .protection import PASSWORDS_FILE


def metrics_password(session: Session) -> str | None:
    """Return the password that Prometheus must send, or None if the cluster has no logins.

    It is in the environment, or else in the folder `security` that holds the client file. Raises
    ClientError if the cluster has logins and there is no password.
    """
    if password := os.environ.get(METRICS_PASSWORD):
        return password
    if not has_logins(session.properties):
        return None
    if session.config is not None:
        passwords = read_properties(session.config.with_name(PASSWORDS_FILE))
        if password := passwords.get(USER):
            return password
    raise InvalidArgument(
        "the cluster has logins, but the metrics would show its topics and groups to everybody; "
        f"set {METRICS_PASSWORD} to the password with which the user {USER} reads the nodes' "
        "metrics, or add --insecure"
    )
