"""Opens connections to brokers, and tells a vanished broker from a slow one.

A machine that loses its power or its network closes no connection. Short timeouts would notice
that, but would also fail on a slow network. So a connection that waits asks the other brokers.
"""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

from raftlog.base.system.clocks import monotonic_s

from .deadlines import limited
from .errors import ClientError, NoAnswer, Unreachable
from .folder_cluster import check_cluster
from .known_brokers import Address
from .lookups import cluster_id_at, describe_cluster
from .session import CONNECT_TIMEOUT_S_MAX, Session
from .wire import WireClient

CHECK_TIMEOUT_S: Final = 1.0  # For each round trip of `has_vanished`.
WITNESSES_MAX: Final = 2


def open_connection(
    session: Session,
    server: Address,
    *,
    timeout_s: float,
    connected: socket.socket | None = None,
) -> WireClient:
    """Return a connection that stops waiting when its server has vanished. Raises ClientError."""
    return WireClient(
        *server,
        timeout_s=timeout_s,
        login=session.login,
        config_argument=session.config_argument,
        connected=connected,
        has_vanished=partial(has_vanished, session, server),
        on_throttle=session.known.note_throttle,
    )


def has_vanished(session: Session, server: Address) -> bool:
    """True if the cluster does not list a server, and a new connection gets no answer either.

    The first alone is not enough: a bootstrap server may have another name in the metadata, and a
    fenced broker may still answer.
    """
    if not _is_unlisted(session, server):
        return False
    try:
        with WireClient(*server, timeout_s=CHECK_TIMEOUT_S, login=session.login) as client:
            client.supported_versions()
    except Unreachable:
        session.known.note_failure(server, is_silent=True)
        return True
    except ClientError:
        pass  # It has answered.
    return False


def _is_unlisted(session: Session, server: Address) -> bool:
    known = session.known
    witnesses = known.best_first(each for each in known.addresses if each != server)
    for witness in witnesses[:WITNESSES_MAX]:
        with (
            suppress(ClientError),
            WireClient(*witness, timeout_s=CHECK_TIMEOUT_S, login=session.login) as client,
        ):
            cluster = describe_cluster(client)
            if cluster.cluster_id == known.cluster_id:
                return all((each.host, each.port) != server for each in cluster.brokers)
    return False


def connect_to_any(session: Session, *, timeout_s: float) -> WireClient:
    """Connect to a bootstrap server. Raises Unreachable, ClientError.

    If none answers, use a broker from the last metadata, as Kafka's clients do. A frozen server
    still accepts connections. So if there are several servers, each gets a short probe first.

    A session that names no server is refused if it reaches another cluster than its folder's.
    """
    with ExitStack() as unless_used:
        client = unless_used.enter_context(_connect_to_first(session, timeout_s=timeout_s))
        if (folder := session.folder) is not None:
            check_cluster(client, folder)
        unless_used.pop_all()
        return client


def _connect_to_first(session: Session, *, timeout_s: float) -> WireClient:
    servers = session.known.best_first([*session.addresses, *session.known.addresses])
    probe_s = min(limited(timeout_s) / len(servers), CONNECT_TIMEOUT_S_MAX)
    probed = set()

    if any(server not in session.addresses for server in servers):
        deadline_s = monotonic_s() + limited(timeout_s)
        for server in servers:
            if monotonic_s() >= deadline_s:
                break
            probed.add(server)
            if client := _probe(session, server, probe_s):
                client.timeout_s = timeout_s
                return client

    while True:
        server, connected = session.connect()
        if server in probed or len(session.addresses) == 1:
            return open_connection(session, server, timeout_s=timeout_s, connected=connected)
        probed.add(server)
        if client := _probe(session, server, probe_s, connected):
            client.timeout_s = timeout_s
            return client


def _probe(
    session: Session, server: Address, timeout_s: float, connected: socket.socket | None = None
) -> WireClient | None:
    """Return a connection if the server answers in time.

    Unless the user gave its address, it must still belong to the same cluster.
    """
    is_given = server in session.addresses
    is_silent = False
    try:
        with ExitStack() as unless_used:
            client = open_connection(session, server, timeout_s=timeout_s, connected=connected)
            unless_used.enter_context(client)
            client.supported_versions()
            if is_given or cluster_id_at(client) == session.known.cluster_id:
                unless_used.pop_all()
                return client
    except ClientError as error:
        if is_given and not isinstance(error, Unreachable):
            raise
        is_silent = isinstance(error, NoAnswer)
    session.known.note_failure(server, is_silent=is_silent)
    return None
