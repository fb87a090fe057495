"""Redirects the clients of an isolated broker to the other brokers.

After NOT_LEADER_OR_FOLLOWER, most clients ask the same broker for metadata again and again, for as
long as the connection stays open. So the broker closes a connection that repeats such a request.
It still answers each one once on a new connection: a client that knows only this broker learns the
other addresses that way, and a last survivor stays readable.

raftlog's own client repeats a request on purpose, to find out whether a broker is isolated.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftlog.base.errors import ApiError, CoordinatorNotAvailable
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.network.connection import RequestContext, ServerConnection

# Clients send these to any broker, and need one with a controller or with current metadata.
LOOKUP_APIS: Final = frozenset({ApiKey.METADATA, ApiKey.FIND_COORDINATOR, ApiKey.INIT_PRODUCER_ID})
LOOKUPS_MAX: Final = 16  # Different ones for each connection.
KCAT_START_S: Final = 0.5
LAST_RESPONSES_MS_MAX: Final = 500


def send_away(context: RequestContext) -> ApiError | None:
    """Take no more requests, and close the connection once the earlier ones are answered.

    A producer would repeat a write to an unreplicated partition if its response were lost.
    Return the error for this request. Metadata has none that makes clients leave, so it gets None.
    """
    connection = context.connection
    connection.close_after(LAST_RESPONSES_MS_MAX)
    asyncio.get_running_loop().call_soon(connection.finish)
    if context.api_key == ApiKey.METADATA:
        return None
    # aiokafka's transactional producer gives up for good if FindCoordinator gets no response.
    return CoordinatorNotAvailable("this broker is isolated from the cluster: ask another one")


def _is_kcat_starting(connection: ServerConnection) -> bool:
    """kcat repeats a request at its start, and exits if it loses its only connection."""
    name, _ = connection.software
    age_s = asyncio.get_running_loop().time() - connection.opened_at
    return name == "librdkafka" and age_s < KCAT_START_S


class StaleLookups:
    """The lookups that a broker has answered since it became isolated."""

    def __init__(self) -> None:
        self._began_s = asyncio.get_running_loop().time()
        self._answered: dict[ServerConnection, set[int]] = {}

    def admit(self, context: RequestContext, body: memoryview) -> bool:
        """Return False if the connection should be closed: see `send_away`."""
        if context.api_key not in LOOKUP_APIS:
            return True
        connection = context.connection
        if connection.opened_at < self._began_s:
            return False  # The client already knows what this broker could say.
        if connection not in self._answered:
            self._answered[connection] = set()
            connection.on_close(lambda: self._forget(connection))

        answered = self._answered[connection]
        lookup = hash((context.api_key, bytes(body)))
        is_repeated = lookup in answered and not _is_kcat_starting(connection)
        if is_repeated or len(answered) >= LOOKUPS_MAX:
            return False
        answered.add(lookup)
        return True

    def _forget(self, connection: ServerConnection) -> None:
        del self._answered[connection]
