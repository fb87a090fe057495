"""Applies `max.connections` and the limits per address to one listener, and remembers refusals.

A few connections beyond a limit are accepted as *guests*, as in connection_budget.py. So an
operator can still ask a full listener why it is full, and raise the limit.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from typing import Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.protocol.health_report import (
    CONNECTION_RATE,
    MAX_CONNECTIONS,
    MAX_CONNECTIONS_PER_IP,
    REFUSALS_MAX,
    Refusal,
)
from raftlog.node.network.address_limits import AddressLimits
from raftlog.node.network.addresses import host_of
from raftlog.node.network.connection import ServerConnection

GUESTS_MAX: Final = 16  # The oldest guest is aborted to make room for a new one.
GUEST_SILENCE_S_MAX: Final = 2.0  # A guest must send its first request within this time.
# A quota, or a limit of 0, has no connection whose end makes room. Its refusal counts this long.
RECENT_S: Final = 10.0

_log = logging.getLogger(__name__)


class _Limit(NamedTuple):
    name: str
    host: str = ""  # Empty if the limit is for all addresses together.


class ConnectionLimits:
    """The connections of one listener, as far as they count towards its limits."""

    def __init__(self, listener: str, settings: Settings) -> None:
        self.refused_count = 0
        self.addresses = AddressLimits(settings)
        self._listener = listener
        self._settings = settings
        self._hosts: dict[ServerConnection, str] = {}  # Without the guests.
        self._per_host = Counter[str]()
        # The guests, oldest first, each with the timer that ends its silence.
        self._guests: dict[ServerConnection, asyncio.TimerHandle] = {}
        self._refused_s: dict[_Limit, float] = {}  # The latest refusals, oldest first.

    def reconfigure(self, settings: Settings) -> None:
        overrides = self._settings.max_connections_per_ip_overrides
        self._settings = settings
        if settings.max_connections_per_ip_overrides != overrides:
            self.addresses = AddressLimits(settings)
            if self.addresses.names:
                asyncio.get_running_loop().run_in_executor(None, self.addresses.resolve)
        self.addresses.default = settings.max_connections_per_ip

    def take(self, connection: ServerConnection) -> bool:
        """Count a new connection. Return False if it is a guest, or was closed at once."""
        if self._count(connection):
            return True
        if not self.addresses.of(host_of(connection.peer)):  # No tool may connect from there.
            self._dismiss(connection)
            return False
        if len(self._guests) >= GUESTS_MAX:
            oldest = next(iter(self._guests))
            self._dismiss(oldest)
            oldest.abort()  # A close would wait until it has read its responses.
        self._guests[connection] = asyncio.get_running_loop().call_later(
            GUEST_SILENCE_S_MAX, self._dismiss, connection
        )
        return False

    def settle(self, connection: ServerConnection, *, is_tool: bool) -> None:
        """Decide at a guest's first request whether it stays, and close it if not."""
        timer = self._guests.get(connection)
        if timer is None:
            return
        timer.cancel()
        if is_tool:
            return
        if self._count(connection):
            del self._guests[connection]
        else:
            self._dismiss(connection)

    def release(self, connection: ServerConnection) -> None:
        """Forget a connection that is closed."""
        if (timer := self._guests.pop(connection, None)) is not None:
            timer.cancel()
        if (host := self._hosts.pop(connection, None)) is not None:
            self._per_host[host] -= 1
            if not self._per_host[host]:
                del self._per_host[host]

    def note_throttled(self, connection: ServerConnection) -> None:
        """Count a connection that the quota for new connections refuses."""
        self._note(_Limit(CONNECTION_RATE, host_of(connection.peer)), connection)

    def refusals(self) -> list[Refusal]:
        """Return the limits that have refused a client, and still have no room."""
        now_s = asyncio.get_running_loop().time()
        found = []
        for limit, refused_s in self._refused_s.items():
            used, allowed = self._use_of(limit)
            ago_s = now_s - refused_s
            if used >= allowed and (allowed or ago_s < RECENT_S):
                ago_ms = round(1000 * ago_s)
                found.append(Refusal(limit.name, used, allowed, ago_ms, self._listener, limit.host))
        return found

    def _use_of(self, limit: _Limit) -> tuple[int, int]:
        """Return how many connections count towards a limit, and how many it allows."""
        if limit.name == MAX_CONNECTIONS:
            return len(self._hosts), self._settings.max_connections
        if limit.name == MAX_CONNECTIONS_PER_IP:
            return self._per_host[limit.host], self.addresses.of(limit.host)
        return 0, 0

    def _reached(self, host: str) -> _Limit | None:
        for limit in _limits_of(host):
            used, allowed = self._use_of(limit)
            if used >= allowed:
                return limit
        return None

    def _count(self, connection: ServerConnection) -> bool:
        """Count a connection if there is room for it."""
        host = host_of(connection.peer)
        if self._reached(host) is not None:
            return False
        self._hosts[connection] = host
        self._per_host[host] += 1
        for limit in _limits_of(host):
            self._refused_s.pop(limit, None)
        return True

    def _dismiss(self, connection: ServerConnection) -> None:
        self.release(connection)
        if (limit := self._reached(host_of(connection.peer))) is not None:
            self._note(limit, connection)
        connection.close()

    def _note(self, limit: _Limit, connection: ServerConnection) -> None:
        self.refused_count += 1
        # One line for each kind of limit: many addresses could otherwise fill the log.
        is_known = any(each.name == limit.name for each in self._refused_s)
        if not is_known and limit.name != CONNECTION_RATE:
            _log.warning(
                "listener %s has reached %s=%d and refuses the connection of %s",
                self._listener,
                limit.name,
                self._use_of(limit)[1],
                connection.peer,
            )
        self._refused_s.pop(limit, None)
        self._refused_s[limit] = asyncio.get_running_loop().time()
        if len(self._refused_s) > REFUSALS_MAX:
            del self._refused_s[next(iter(self._refused_s))]


def _limits_of(host: str) -> tuple[_Limit, _Limit]:
    return _Limit(MAX_CONNECTIONS), _Limit(MAX_CONNECTIONS_PER_IP, host)
