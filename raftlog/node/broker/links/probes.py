"""Probes one other broker, on a connection that nothing else can delay."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.environment import Network
from raftlog.base.ids import NodeId, Offset
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.links import VERSION
from raftlog.node.core.progress import SLOW_MS, WINDOW_MS
from raftlog.node.core.replication.links import Link
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerClosed, PeerConnection, PeerReset, PeerUnreachable

TIMEOUT_MS: Final = 4000
# The connection is kept open, because a new one is slow just when packets are lost. It is used
# before TCP sends a keepalive, which a firewall could answer with a reset while no probe is open.
KEEP_OPEN_S: Final = 4.0
SLOW_EVERY_S: Final = 0.75  # After a slow round trip, more probes show whether that lasts.
REJECTED_WITHIN_S: Final = 0.5  # A firewall resets a connection one round trip after a probe.
# More than one Ethernet frame. A link with a wrong MTU passes small packets, but no records.
PADDING: Final = bytes(2000)


def _has_ended(error: PeerUnreachable, *, was_connected: bool, waited_s: float) -> bool:
    """True if a probe has failed because the peer's process has ended, and not at a firewall."""
    if isinstance(error, PeerReset):
        # A late reset comes from a process that hung with the unread probe, and then died.
        return waited_s >= REJECTED_WITHIN_S
    # A new connection may have been closed by a proxy that does not reach the peer.
    return was_connected and isinstance(error, PeerClosed)


class Prober:
    """Sends one probe at a time, and tells the link its result."""

    def __init__(
        self,
        network: Network,
        login: PeerLogin,
        link: Link,
        *,
        own_id: NodeId,
        peer_id: NodeId,
        address: tuple[str, int],
        on_fenced: Callable[[Offset], None],
        on_timeout: Callable[[], None],
        on_round_trip: Callable[[int], None] = lambda _: None,
    ) -> None:
        """`on_fenced` gets the end of the peer's metadata if this broker is fenced there.

        `on_timeout` is called when an open connection has brought no response.
        `on_round_trip` gets the milliseconds that an answered probe has taken.
        """
        self._network = network
        self._login = login
        self._link = link
        self._own_id = own_id
        self._peer_id = peer_id
        self._address = address
        self._on_fenced = on_fenced
        self._on_timeout = on_timeout
        self._on_round_trip = on_round_trip
        self._slow_until_s = 0.0
        self._loop = asyncio.get_running_loop()
        self._background = BackgroundTasks()
        self._peer: PeerConnection | None = None
        self._idle_at_s = 0.0
        self._error: str | None = None

    @property
    def problem(self) -> str:
        """Why the link is silent."""
        host, port = self._address
        return self._error or f"{host}:{port} does not answer"

    @property
    def is_idle(self) -> bool:
        """True if a probe is due only to keep the connection open, or to time it."""
        return self._loop.time() >= self._idle_at_s

    def probe(self, *, is_padded: bool, reconnects: bool) -> None:
        """Begin a probe, unless one is on its way."""
        if self._background.is_busy:
            return
        if reconnects:
            self.disconnect()
        self._idle_at_s = self._loop.time() + KEEP_OPEN_S
        self._background.spawn(self._probe(PADDING if is_padded else b""))

    def disconnect(self) -> None:
        """Give up the current probe and its connection."""
        self._background.cancel()
        if self._peer is not None:
            self._peer.close()
            self._peer = None
        self._idle_at_s = 0.0

    async def _probe(self, padding: bytes) -> None:
        fields = {"broker_id": self._own_id, "padding": padding}
        began_s = self._loop.time()
        try:
            peer = await self._connected()
            sent_s = self._loop.time()
            response = await peer.request(
                ApiKey.RAFTLOG_PROBE, fields, version=VERSION, timeout_ms=TIMEOUT_MS
            )
        except PeerUnreachable as error:
            self._failed(error, waited_s=self._loop.time() - began_s)
            return
        self._error = None
        self._link.note_probe_answered()
        self._note_round_trip(sent_s)
        if peer.closed:  # It was closed together with the response.
            self._link.note_closed()
        if response.is_fenced:
            self._on_fenced(response.metadata_offset)

    def _note_round_trip(self, sent_s: float) -> None:
        now_s = self._loop.time()
        duration_ms = round(1000 * (now_s - sent_s))
        self._on_round_trip(duration_ms)
        if duration_ms >= SLOW_MS:
            self._slow_until_s = now_s + WINDOW_MS / 1000
        if now_s < self._slow_until_s:
            self._idle_at_s = min(self._idle_at_s, sent_s + SLOW_EVERY_S)

    def _failed(self, error: PeerUnreachable, *, waited_s: float) -> None:
        was_connected = self._peer is not None
        self._peer = None
        # The error of a request does not name the address, but that of a new connection does.
        self._error = None if was_connected else str(error)
        if not error.is_closed_by_peer:
            if was_connected:
                self._on_timeout()
        elif _has_ended(error, was_connected=was_connected, waited_s=waited_s):
            self._link.note_closed()
        else:
            self._link.note_refused()

    async def _connected(self) -> PeerConnection:
        if self._peer is None or self._peer.closed:
            self._peer = None
            self._peer = await PeerConnection.open(
                self._network,
                *self._address,
                client_id=f"broker-{self._own_id}-probe",
                timeout_ms=TIMEOUT_MS,
                login=self._login,
                node_id=self._peer_id,
            )
            self._peer.on_close(partial(self._closed, self._peer))
        return self._peer

    def _closed(self, peer: PeerConnection) -> None:
        # A container loses its address when its process ends. So no later attempt is refused.
        if peer is self._peer and not self._background.is_busy:
            self._link.note_closed()
