"""Sends a broker's requests to the active controller, and retries them until they time out.

The caller of `controller_is` tells the channel which node is the active controller. That caller is
the local quorum on a combined node, and the metadata fetcher on a broker-only node. While the
active controller is unknown, the channel tries the voters in turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol

from raftlog.base.backoff import Backoff
from raftlog.base.config.node import Settings
from raftlog.base.environment import Buffer, Environment
from raftlog.base.errors import ErrorCode, NotController, RequestTimedOut, UnsupportedVersion
from raftlog.base.ids import NO_NODE, NodeId
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.base.protocol.headers import encode_request_header
from raftlog.base.protocol.messages import Fields, decode_response, encode_request_body
from raftlog.base.protocol.principals import encode_principal
from raftlog.node.network.connection import RequestContext
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.quorum.membership.controllers import Controller, Controllers

# The exponential backoff after a failed attempt. A new active controller ends the pause at once.
RETRY_PAUSE_MS_MIN: Final = 10
RETRY_PAUSE_MS_MAX: Final = 100
CONNECT_TIMEOUT_MS: Final = 1000  # For each round trip. Then the next controller is tried.
# For one attempt, so that a hanging controller does not use up a request's whole timeout.
TRY_TIMEOUT_MS: Final = 10_000
# An attempt that times out closes the connection, which the controller takes for a crash of this
# broker. So a late retry still gets this much time, and may end after the request's deadline.
TRY_TIMEOUT_MS_MIN: Final = 1000


class ControllerRequests(Protocol):
    """The part of ControllerChannel that most of its users need."""

    async def request(self, api_key: int, fields: Mapping[str, Any], *, timeout_ms: int) -> Any:
        """Return the active controller's response. Raises RequestTimedOut."""


class ClientRequests(ControllerRequests, Protocol):
    """The part of ControllerChannel that also sends requests in the name of a client."""

    async def request_as(
        self,
        client: RequestContext,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        version: int,
        timeout_ms: int,
    ) -> Any:
        """Return the active controller's response. Raises ApiError."""


class Forwarded(NamedTuple):
    """The response frame to a client's request.

    `is_repeat` is True if an earlier attempt may have taken effect as well.
    """

    frame: Buffer
    is_repeat: bool


class ControllerChannel:
    """Requests to the active controller.

    Requests of one channel are pipelined on one connection.
    """

    def __init__(
        self,
        settings: Settings,
        environment: Environment,
        *,
        client_id: str,
        controllers: Controllers | None = None,
    ) -> None:
        """`controllers` has the addresses of the controllers. The default uses the settings."""
        self._environment = environment
        self._client_id = client_id
        self.login = PeerLogin(settings, settings.controller_listener_names[0])
        self._controllers = controllers or Controllers(settings)
        self._turn = 0  # Selects the voter to try while the active controller is unknown.
        self._active_id = NO_NODE
        self._peer: PeerConnection | None = None
        self._peer_node = NO_NODE
        self._place: Controller  # The controller of the last connection.
        self._connecting: asyncio.Task[PeerConnection] | None = None
        self._connecting_node = NO_NODE
        self._changed = asyncio.Event()
        self._closed = False
        self._on_lost: Callable[[], None] | None = None
        # The API versions of the controller that was connected last.
        self.versions: Mapping[int, tuple[int, int]] = {}

    def on_lost(self, callback: Callable[[], None]) -> None:
        """Call `callback` each time the current connection breaks."""
        self._on_lost = callback

    def controller_is(self, node_id: NodeId) -> None:
        """Set the active controller (NO_NODE if there is none).

        Open requests to another node are sent again to this one.
        """
        if node_id == self._active_id:
            return
        self._active_id = node_id
        if node_id != NO_NODE:
            if self._peer is not None and self._peer_node != node_id:
                self._drop(self._peer)
            if self._connecting is not None and self._connecting_node != node_id:
                self._connecting.cancel()
            self._changed.set()

    async def request(
        self,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        timeout_ms: int,
        version: int | None = None,
    ) -> Fields:
        """Return the active controller's response. It may contain any error except NOT_CONTROLLER.

        If the connection breaks, the request is sent again although it may have taken effect: send
        only requests that can be repeated. Raises RequestTimedOut.
        """
        answer, _ = await self._request(api_key, fields, timeout_ms=timeout_ms, version=version)
        return answer

    async def _request(
        self,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        timeout_ms: int,
        version: int | None = None,
    ) -> tuple[Fields, bool]:
        """Return the response, and True if an earlier attempt was sent as well."""
        was_sent = is_sent = False
        deadline_ms = self._environment.clock.monotonic_ms() + timeout_ms
        backoff = Backoff(first_ms=RETRY_PAUSE_MS_MIN, max_ms=RETRY_PAUSE_MS_MAX)
        problem = "no controller is known"
        while True:
            left_ms = deadline_ms - self._environment.clock.monotonic_ms()
            if left_ms <= 0 or self._closed:
                raise RequestTimedOut(
                    f"no active controller answered within {timeout_ms} ms: {problem}"
                )
            self._changed.clear()
            try:
                peer = await self._connected()
                was_sent = is_sent
                is_sent = True
                try_ms = min(max(left_ms, TRY_TIMEOUT_MS_MIN), timeout_ms, TRY_TIMEOUT_MS)
                answer = await peer.request(api_key, fields, version=version, timeout_ms=try_ms)
                # Another cluster may use an address that is not in the settings. Try the next
                # controller in that case, and do not return the error.
                code = getattr(answer, "error_code", None)
                is_other_cluster = code == ErrorCode.inconsistent_cluster_id
                if is_other_cluster and not self._controllers.is_configured(self._place):
                    self._drop(peer)
                    raise PeerUnreachable(
                        f"the controller at {peer.peer} belongs to another cluster"
                    )
                if not _says_not_controller(answer):
                    return answer, was_sent
                problem = f"node {self._peer_node} is not the active controller"
                self._not_controller(peer)
            except PeerUnreachable as error:
                problem = str(error)
                self._turn += 1
            await self._pause(min(backoff.next_pause_ms(), max(left_ms, 1)))

    async def request_as(
        self,
        client: RequestContext,
        api_key: int,
        fields: Mapping[str, Any],
        *,
        version: int,
        timeout_ms: int,
    ) -> Fields:
        """Send a request of this broker as if the client had sent it. Raises as `forward`."""
        context = RequestContext(
            client.connection,
            api_key,
            version,
            client.correlation_id,
            client.client_id,
            client.listener,
            client.principal,
        )
        body = encode_request_body(api_key, version, fields)
        frame, _ = await self.forward(context, body, timeout_ms=timeout_ms)
        _, answer = decode_response(api_key, version, frame)
        return answer

    async def forward(self, context: RequestContext, body: Buffer, *, timeout_ms: int) -> Forwarded:
        """Forward a client's request to the active controller, and return the response frame.

        `body` is the request without its header; it is copied. Raises RequestTimedOut and
        NotController. Raises UnsupportedVersion if the controller runs a release that lacks this
        version of the API. Source: KIP-590.
        """
        header = encode_request_header(
            context.api_key, context.api_version, context.correlation_id, context.client_id
        )
        envelope = {
            "request_data": bytes(header) + bytes(body),
            "request_principal": encode_principal(context.principal),
            "client_host_address": host_address(context.connection.peer),
        }
        answer, is_repeat = await self._request(ApiKey.ENVELOPE, envelope, timeout_ms=timeout_ms)
        # The default is an empty range, for an API that the controller does not know.
        low, high = self.versions.get(context.api_key, (1, 0))
        if answer.error_code != ErrorCode.none and not low <= context.api_version <= high:
            raise UnsupportedVersion(
                "the active controller has another release, "
                f"without {api_name(context.api_key)} v{context.api_version}"
            )
        if answer.error_code != ErrorCode.none or answer.response_data is None:
            raise NotController(
                f"the controller refused the envelope: {ErrorCode(answer.error_code).name}"
            )
        return Forwarded(answer.response_data, is_repeat)

    async def close(self) -> None:
        """Close the connection. Open requests fail with RequestTimedOut."""
        self._closed = True
        self._changed.set()
        if self._connecting is not None:
            self._connecting.cancel()
        if self._peer is not None:
            self._drop(self._peer)

    async def _connected(self) -> PeerConnection:
        if self._peer is not None and not self._peer.closed:
            return self._peer
        if self._connecting is None:
            place = self._controllers.choose(self._active_id, self._turn)
            self._connecting_node = place.node_id
            self._connecting = asyncio.ensure_future(self._connect(place))
            self._connecting.add_done_callback(self._connect_ended)
        connecting = self._connecting
        # Several requests share the task. With `wait`, a cancelled request does not cancel it.
        await asyncio.wait((connecting,))
        if connecting.cancelled():
            raise PeerUnreachable(
                "this node is stopping" if self._closed else "the active controller has changed"
            )
        return connecting.result()

    def _connect_ended(self, task: asyncio.Task[PeerConnection]) -> None:
        self._connecting = None
        if not task.cancelled():
            # Marks the error as seen, so that asyncio does not log it if no request waits.
            task.exception()

    async def _connect(self, place: Controller) -> PeerConnection:
        node_id, host, port = place
        peer = await PeerConnection.open(
            self._environment.network,
            host,
            port,
            client_id=self._client_id,
            timeout_ms=CONNECT_TIMEOUT_MS,
            login=self.login,
        )
        # The channel may have closed, or the active controller changed, during the connect.
        if self._closed or self._active_id not in (node_id, NO_NODE):
            peer.close()
            raise PeerUnreachable(
                "this node is stopping"
                if self._closed
                else f"node {node_id} is not the active controller any more"
            )
        self._peer = peer
        self._peer_node = node_id
        self._place = place
        self.versions = peer.versions
        peer.on_close(lambda: self._lost(peer))
        return peer

    def _lost(self, peer: PeerConnection) -> None:
        if self._peer is peer and not self._closed and self._on_lost is not None:
            self._on_lost()

    def _not_controller(self, peer: PeerConnection) -> None:
        """Switch to the next voter after a NOT_CONTROLLER response.

        A node that has just won the election is not active yet. It is asked again, unless its
        address has changed.
        """
        is_elected = self._active_id == self._peer_node
        if not is_elected or self._controllers.get(self._active_id) != self._place:
            self._turn += 1
            self._drop(peer)

    def _drop(self, peer: PeerConnection) -> None:
        if self._peer is peer:
            self._peer = None
            self._peer_node = NO_NODE
        peer.close()

    async def _pause(self, pause_ms: int) -> None:
        try:
            async with asyncio.timeout(pause_ms / 1000):
                await self._changed.wait()
        except TimeoutError:
            return


def _says_not_controller(answer: Fields) -> bool:
    """True if the response says that the node is not the active controller.

    CreateTopics has no top-level error code, but one for each topic.
    """
    results = [answer] if hasattr(answer, "error_code") else getattr(answer, "topics", ())
    return any(result.error_code == ErrorCode.not_controller for result in results)


def host_address(peer: str) -> bytes:
    """Return the address of `ip:port` as an Envelope request has it: 4 bytes, or 16 for IPv6."""
    import ipaddress  # Its import costs 3 ms, and only a forwarded request needs it.

    host = peer.rpartition(":")[0].strip("[]").partition("%")[0]
    try:
        return ipaddress.ip_address(host).packed
    except ValueError:
        return bytes(4)
