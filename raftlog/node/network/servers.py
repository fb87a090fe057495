"""Connects to a Kafka cluster by its bootstrap servers."""

from __future__ import annotations

from raftlog.base.errors import RaftlogError
from raftlog.base.text.addresses import parse_servers
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peer_login import Login
from raftlog.node.network.peers import PeerConnection, PeerRefused, PeerUnreachable


async def connect(
    servers: str, *, client_id: str, timeout_ms: int, login: Login | None
) -> PeerConnection:
    """Connect to the first server that answers.

    Raises PeerRefused if all servers refuse the login, and otherwise PeerUnreachable, with all
    problems in one line. Raises RaftlogError if `servers` is malformed.
    """
    problems: list[PeerUnreachable] = []
    try:
        found = parse_servers(servers)
    except ValueError as error:
        raise RaftlogError(str(error)) from None
    for server in found:
        try:
            return await PeerConnection.open(
                OsNetwork(),
                server.host,
                server.port,
                client_id=client_id,
                timeout_ms=timeout_ms,
                login=login,
            )
        except PeerUnreachable as error:
            problems.append(error)
    is_refused = all(isinstance(problem, PeerRefused) for problem in problems)
    raise (PeerRefused if is_refused else PeerUnreachable)("; ".join(map(str, problems)))
