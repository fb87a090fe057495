"""Keeps the connections to all listeners of a node within its limit of open files.

Clients get the file descriptors that the node's files do not need. When those are used up, a few
more connections are accepted provisionally, as *guests*, because only the first request shows what
has connected. Another node then *settles*: it becomes a regular connection. A client is refused.
The oldest guest is aborted to make room for a new one, so idle guests can't lock other nodes out.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from raftlog.base.environment import ConnectionSlots
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.node_clients import is_node
from raftlog.node.network.connection import RequestContext, Response, ServerConnection
from raftlog.node.network.connection_limits import ConnectionLimits

NODES_SHARE: Final = 8  # One in this many connections is reserved for other nodes.
NODES_MAX: Final = 1024
WARNING_EVERY_S: Final = 60.0

# These tools are served while they remain guests, so an operator can still reach a full node.
TOOL_CLIENT_IDS: Final = frozenset({"raftlog-cli", "raftlog-recovery"})

logger = logging.getLogger(__name__)


class ConnectionBudget:
    """Counts the connections of a node. `environment.ConnectionSlots` describes the methods."""

    def __init__(self, connections_max: int) -> None:
        self.refused_count = 0
        self._connections_max = connections_max
        self._clients_max = connections_max - min(connections_max // NODES_SHARE, NODES_MAX)
        self._settled: set[object] = set()
        # The guests, oldest first, each with the function that aborts it.
        self._guests: dict[object, Callable[[], None]] = {}
        self._warned_s: float | None = None
        self._refused_s: float | None = None  # The latest refusal since there was room.

    def take(self, connection: object, abort: Callable[[], None]) -> bool:
        has_room = len(self._settled) < self._clients_max
        if has_room:
            self._settled.add(connection)
            self._refused_s = None
        else:
            self._guests[connection] = abort
            self._warn()
        if len(self._settled) + len(self._guests) > self._connections_max:
            abort_oldest = self._guests.pop(next(iter(self._guests)))
            self._note_refusal()
            abort_oldest()
        return has_room

    def settle(self, connection: object, *, is_node: bool) -> bool:
        if connection not in self._guests:
            return False
        if not is_node and len(self._settled) >= self._clients_max:
            self._note_refusal()
            return False
        del self._guests[connection]
        self._settled.add(connection)
        return True

    def release(self, connection: object) -> None:
        self._settled.discard(connection)
        self._guests.pop(connection, None)

    def refusal(self) -> tuple[int, int, int] | None:
        used = len(self._settled)
        if self._refused_s is None or used < self._clients_max:
            return None
        ago_s = asyncio.get_running_loop().time() - self._refused_s
        return used, self._clients_max, round(1000 * ago_s)

    def _note_refusal(self) -> None:
        self.refused_count += 1
        self._refused_s = asyncio.get_running_loop().time()

    def _warn(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if self._warned_s is not None and now_s - self._warned_s < WARNING_EVERY_S:
            return
        self._warned_s = now_s
        logger.warning(
            "this node has %d connections, and refuses new clients because it needs its other "
            "file descriptors. Look for a client that leaks connections, "
            "or raise the limit of open files (ulimit -Hn, LimitNOFILE)",
            len(self._settled),
        )


def screen(
    connection: ServerConnection, slots: ConnectionSlots | None, limits: ConnectionLimits
) -> None:
    """Decide at a guest's first request whether it may stay.

    `slots` is None if the connection is only a guest of its listener's `limits`.
    """
    dispatch = connection.dispatcher

    def first_request(context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        # A client that poses as a node can take the place of one, but never a descriptor that the
        # files need.
        client_id = context.client_id
        is_tool = client_id in TOOL_CLIENT_IDS
        limits.settle(connection, is_tool=is_tool)
        if connection.is_closed:
            return None
        if (
            slots is not None
            and not is_tool
            and not slots.settle(connection, is_node=is_node(client_id))
        ):
            raise MalformedFrame("the limit of open files allows no more clients")
        connection.dispatcher = dispatch
        return dispatch(context, body)

    connection.dispatcher = first_request
