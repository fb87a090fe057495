"""Sends single requests that no client library can send."""

from __future__ import annotations

import asyncio
from typing import Any

from raftlog.base.protocol.messages import Fields
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection
from raftlog.testing import Cluster

BROKER = 4
TOPIC = 2
SET = 0
DELETE = 1


def ask(
    cluster: Cluster,
    api_key: int,
    fields: dict[str, Any],
    *,
    node: int = 1,
    port: int | None = None,
) -> Fields:
    """Send one request to a node's client listener, or to another `port` of this machine."""

    async def main() -> Fields:
        host, _, client_port = cluster.bootstrap_servers.split(",")[node - 1].rpartition(":")
        peer = await PeerConnection.open(
            OsNetwork(), host, port or int(client_port), client_id="raw", timeout_ms=60_000
        )
        try:
            return await peer.request(api_key, fields, timeout_ms=60_000)
        finally:
            peer.close()

    return asyncio.run(main())
