"""The client's end of a connection to another node.

Requests are pipelined, and responses matched by correlation id.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

from raftlog.base.alarm import TIMER_PRECISION_S, Alarm
from raftlog.base.background import BackgroundTasks
from raftlog.base.environment import Buffer, Network
from raftlog.base.errors import ErrorCode, RaftlogError, UnsupportedVersion
from raftlog.base.ids import NodeId
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey, api_name
from raftlog.base.protocol.frames import FRAME_LENGTH, MalformedFrame
from raftlog.base.protocol.headers import encode_request_header, response_body_offset
from raftlog.base.protocol.messages import Fields, decode_response_body, encode_request_body
from raftlog.node.network.addresses import socket_problem
from raftlog.node.network.connection import JOIN_BYTES_MAX
from raftlog.node.network.frame_connection import FrameConnection, OnClose, OnFrame, Send
from raftlog.node.network.peer_login import Login
from raftlog.node.network.security.sasl_client import LoginFailed
from raftlog.node.network.security.tls import tls_problem

# Requests without a response per connection. More are a mistake of the caller.
PEER_REQUESTS_IN_FLIGHT_MAX: Final = 1024
# Largest response. Fetches of many partitions can be large.
RESPONSE_BYTES_MAX: Final = 256 * 1024 * 1024
# Memory for a response of up to this size may be reserved at once: this node has requested it.
RESPONSE_BYTES_EXPECTED: Final = 16 * 1024 * 1024
# The part of a session's lifetime after which the client logs in again. Source: KIP-368.
LOGIN_AGAIN_AFTER: Final = 0.85
# A larger ApiVersions response is not cached. Real ones have less than 1 KiB.
VERSIONS_BYTES_KEPT_MAX: Final = 4096
CLIENT_SOFTWARE: Final = {"client_software_name": "raftlog", "client_software_version": "0.1"}

_log = logging.getLogger(__name__)


class PeerUnreachable(RaftlogError):
    """The connection to a node failed, was lost, or timed out before the response.

    The request may have taken effect.
    """

    @property
    def is_closed_by_peer(self) -> bool:
        """True if the other side has refused or closed the connection, so the network works."""
        return isinstance(self, PeerClosed) or isinstance(self.__cause__, ConnectionError)


class PeerClosed(PeerUnreachable):
    """The other side has closed or reset the connection."""


class PeerReset(PeerClosed):
    """The connection was reset, by the other side or by a firewall."""


class PeerRefused(PeerUnreachable):
    """This node and the other one do not accept each other's certificate or password."""


type OnResponse = Callable[[memoryview | PeerUnreachable], None]
"""Called with the body of a response, or with the error. The body is valid only during the call."""

# A request is (api_key, api_version, due_s, timeout_ms, receiver). `due_s` is in the loop's time.
type _Request = tuple[int, int, float, int, OnResponse | asyncio.Future[memoryview]]


class PeerConnection:
    """A connection that this node has opened. Call `close` at the end. All times are in ms."""

    def __init__(
        self, protocol: _PeerProtocol, client_id: str | None, address: tuple[str, int]
    ) -> None:
        self.address = address  # The host and port, as they were given to `open`.
        self._protocol = protocol
        self._client_id = client_id
        self._versions: Mapping[int, tuple[int, int]] = {}
        self._background = BackgroundTasks()

    @classmethod
    async def open(
        cls,
        network: Network,
        host: str,
        port: int,
        *,
        client_id: str | None,
        timeout_ms: int,
        login: Login | None = None,
        node_id: NodeId | None = None,
    ) -> PeerConnection:
        """Connect, ask the node for its API versions, and log in.

        `timeout_ms` applies to each step, because TLS and a login take up to seven round trips. So
        a short timeout finds a silent node quickly, and still suffices on a slow network.

        With `node_id`, the node must have that id and belong to the login's cluster (KIP-1242). A
        stale name or a reused address may lead to another one.

        Without a `login`, the listener must be PLAINTEXT. Raises PeerUnreachable, PeerRefused.
        """
        where = f"{host}:{port}"
        expected: dict[str, Any] = {}
        if node_id is not None and login is not None and login.cluster_id is not None:
            expected = {"cluster_id": login.cluster_id, "node_id": node_id}
        peer: PeerConnection | None = None
        is_ready = False
        deadline = asyncio.timeout(timeout_ms / 1000)

        def begin_step() -> None:
            if not deadline.expired():
                deadline.reschedule(asyncio.get_running_loop().time() + timeout_ms / 1000)

        try:
            async with deadline:
                _, protocol = await network.connect(_PeerProtocol, host, port)
                assert isinstance(protocol, _PeerProtocol)
                peer = cls(protocol, client_id, (host, port))
                if login is not None:
                    begin_step()
                    await login.encrypt(protocol, host)
                begin_step()
                # The deadline must come before the request's own, because its error names the node.
                await peer._ask_versions(expected, timeout_ms=2 * timeout_ms)
                if login is not None:
                    begin_step()
                    await peer._log_in(login, timeout_ms=2 * timeout_ms, on_answer=begin_step)
        except TimeoutError:
            raise PeerUnreachable(f"{where} did not answer in {timeout_ms} ms") from None
        except LoginFailed as error:
            raise PeerRefused(f"can't connect to {where}: {error}") from error
        except OSError as error:
            raise PeerUnreachable(f"can't connect to {where}: {socket_problem(error)}") from error
        else:
            is_ready = True
            return peer
        finally:
            if peer is not None and not is_ready:
                peer.close()

    @property
    def closed(self) -> bool:
        return self._protocol.is_closed

    @property
    def peer(self) -> str:
        """`ip:port` of the node."""
        return self._protocol.peer

    @property
    def active_at(self) -> float:
        """When bytes last arrived, in seconds of the loop's clock."""
        return self._protocol.active_at

    @property
    def is_receiving(self) -> bool:
        """True if only a part of a response has arrived."""
        return self._protocol.has_unread_bytes

    @property
    def versions(self) -> Mapping[int, tuple[int, int]]:
        """The lowest and highest version of each API that the node has."""
        return self._versions

    def version_of(self, api_key: int) -> int:
        """Return the highest version that both nodes have. Raises UnsupportedVersion."""
        ours = API_VERSIONS.get(api_key)
        theirs = self._versions.get(api_key)
        if ours is not None and theirs is not None:
            our_min, our_max = ours
            their_min, their_max = theirs
            highest = min(our_max, their_max)
            if highest >= max(our_min, their_min):
                return highest
        raise UnsupportedVersion(
            f"{self.peer} and this node have no version of {api_name(api_key)} in common"
        )

    async def request(
        self,
        api_key: int,
        fields: Mapping[str, Any] | Fields,
        *,
        version: int | None = None,
        timeout_ms: int,
    ) -> Fields:
        """Send a request and return the response. Raises PeerUnreachable, UnsupportedVersion.

        A timeout closes the connection, because later responses would have to wait behind this one.
        """
        api_version = self.version_of(api_key) if version is None else version
        body = encode_request_body(api_key, api_version, fields)
        response = await self.request_raw(api_key, api_version, [body], timeout_ms=timeout_ms)
        try:
            return decode_response_body(api_key, api_version, response)
        except MalformedFrame as error:
            self.close()
            raise PeerUnreachable(f"{self.peer}: {error}") from error

    async def request_raw(
        self, api_key: int, api_version: int, body: Sequence[Buffer], *, timeout_ms: int
    ) -> memoryview:
        """Like `request`, with an encoded body.

        Return the body of the response. Raises PeerUnreachable.
        """
        future: asyncio.Future[memoryview] = asyncio.get_running_loop().create_future()
        self._protocol.ask(api_key, api_version, body, self._client_id, timeout_ms, future)
        return await future

    def send(
        self, api_key: int, api_version: int, body: Buffer, on_response: OnResponse, timeout_ms: int
    ) -> None:
        """Like `request_raw`, but call `on_response` as soon as the response has arrived.

        If this raises PeerUnreachable, nothing was sent, and `on_response` is not called.
        """
        self._protocol.ask(api_key, api_version, (body,), self._client_id, timeout_ms, on_response)

    def on_close(self, callback: OnClose) -> None:
        """Call `callback` once when the connection is closed by either side or lost."""
        self._protocol.on_close(callback)

    def close(self) -> None:
        """Close the connection. Open requests raise PeerUnreachable."""
        self._protocol.close()

    def upgrade(self, on_frame: OnFrame, on_close: OnClose) -> Send:
        """Use the connection for raw frames, after the response to a RAFTLOG_RAFT request.

        Frames that arrive after that response are kept until this is called. See
        `FrameConnection.upgrade`.
        """
        return self._protocol.upgrade(on_frame, on_close)

    async def _log_in(
        self, login: Login, *, timeout_ms: int, on_answer: Callable[[], None] = lambda: None
    ) -> None:
        """Log in, and schedule the re-authentication before the session expires.

        Raises LoginFailed, PeerUnreachable.
        """

        async def ask(api_key: int, fields: Mapping[str, Any]) -> Fields:
            answer = await self.request(api_key, fields, timeout_ms=timeout_ms)
            on_answer()
            return answer

        lifetime_ms = await login.log_in(ask)
        if lifetime_ms:
            loop = asyncio.get_running_loop()
            timer = loop.call_later(
                lifetime_ms * LOGIN_AGAIN_AFTER / 1000,
                lambda: self._background.spawn(self._log_in_again(login, timeout_ms)),
            )
            self.on_close(timer.cancel)

    async def _log_in_again(self, login: Login, timeout_ms: int) -> None:
        if self._protocol.is_upgraded:
            return  # Raft frames need no session.
        try:
            await self._log_in(login, timeout_ms=timeout_ms)
        except (LoginFailed, PeerUnreachable) as error:
            _log.warning("closing the connection to %s: %s", self.peer, error)
            self.close()

    async def _ask_versions(self, expected: Mapping[str, Any], *, timeout_ms: int) -> None:
        """Send ApiVersions.

        A node without our version of it answers in version 0, with the versions that it has
        (KIP-511).
        """
        _, version = API_VERSIONS[ApiKey.API_VERSIONS]
        for _ in range(2):
            body = encode_request_body(
                ApiKey.API_VERSIONS, version, {**CLIENT_SOFTWARE, **expected}
            )
            response = await self.request_raw(
                ApiKey.API_VERSIONS, version, [body], timeout_ms=timeout_ms
            )
            refused = int.from_bytes(response[:2], "big") == ErrorCode.unsupported_version
            is_cacheable = len(response) <= VERSIONS_BYTES_KEPT_MAX
            read = _read_versions_cached if is_cacheable else _read_versions
            try:
                code, versions = read(0 if refused else version, bytes(response))
            except MalformedFrame as error:
                raise PeerUnreachable(f"{self.peer}: {error}") from error
            if not refused:
                if code == ErrorCode.rebootstrap_required:
                    raise PeerUnreachable(
                        f"{self.peer} is not node {expected.get('node_id')} of this cluster"
                    )
                if code:
                    raise PeerUnreachable(f"{self.peer} answered ApiVersions with {code.name}")
                self._versions = versions
                return
            _, their_max = versions.get(ApiKey.API_VERSIONS, (0, 0))
            version = min(version - 1, their_max)
        raise PeerUnreachable(f"{self.peer} has no version of ApiVersions in common with this node")


def _read_versions(
    version: int, response: bytes
) -> tuple[ErrorCode, Mapping[int, tuple[int, int]]]:
    """Return the error code of an ApiVersions response, and each API's range of versions.

    Raises MalformedFrame.
    """
    answer = decode_response_body(ApiKey.API_VERSIONS, version, response)
    return answer.error_code, {
        api.api_key: (api.min_version, api.max_version) for api in answer.api_keys
    }


# Most connections get the same response.
_read_versions_cached: Final = lru_cache(maxsize=16)(_read_versions)


class _PeerProtocol(FrameConnection):
    def __init__(self) -> None:
        super().__init__(
            size_bytes_max=RESPONSE_BYTES_MAX, expected_bytes_max=RESPONSE_BYTES_EXPECTED
        )
        self._requests: dict[int, _Request] = {}
        self._next_correlation_id = 0
        self._awaits_upgrade = False
        self._alarm = Alarm(self._time_out)  # It rings at or before the earliest deadline.

    def ask(
        self,
        api_key: int,
        api_version: int,
        body: Sequence[Buffer],
        client_id: str | None,
        timeout_ms: int,
        receiver: OnResponse | asyncio.Future[memoryview],
    ) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            raise PeerUnreachable(f"the connection to {self.peer} is closed")
        if len(self._requests) >= PEER_REQUESTS_IN_FLIGHT_MAX:
            raise PeerUnreachable(
                f"{len(self._requests)} requests to {self.peer} have no response yet"
            )
        correlation_id = self._next_correlation_id
        self._next_correlation_id = (correlation_id + 1) & 0x7FFFFFFF
        due_s = self._alarm.ring_within(timeout_ms)
        self._requests[correlation_id] = (api_key, api_version, due_s, timeout_ms, receiver)
        header = encode_request_header(api_key, api_version, correlation_id, client_id)
        size_bytes = len(header) + sum(map(len, body))
        frame = [FRAME_LENGTH.pack(size_bytes), header, *body]
        if size_bytes <= JOIN_BYTES_MAX:
            transport.write(b"".join(frame))
        else:
            self._write(frame)

    def upgrade(self, on_frame: OnFrame, on_close: OnClose) -> Send:
        self._awaits_upgrade = False
        return super().upgrade(on_frame, on_close)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if isinstance(exc, ssl.SSLError):
            self._fail_all(f"{self.peer} closed the connection: {tls_problem(exc)}", PeerRefused)
        else:
            self._fail_all(
                f"the connection to {self.peer} was lost" + (f": {exc}" if exc is not None else ""),
                PeerReset if isinstance(exc, ConnectionError) else PeerUnreachable,
            )

    def eof_received(self) -> bool | None:
        self._fail_all(f"{self.peer} closed the connection", PeerClosed)
        return super().eof_received()

    def close(self, reason: str | None = None) -> None:
        super().close(reason)
        # The caller may retry the open requests. An original that arrived late could undo a newer
        # change, so discard what is unsent.
        if self._requests:
            self.abort()
        self._fail_all(reason or f"the connection to {self.peer} was closed")

    def _may_take_frames(self) -> bool:
        # Responses are read even while requests wait to be sent. Otherwise two nodes could wait for
        # each other.
        return not self._awaits_upgrade

    def _handle_frame(self, frame: memoryview) -> None:
        if len(frame) < 4:
            raise MalformedFrame("a response is too short for its correlation id")
        correlation_id: int = FRAME_LENGTH.unpack_from(frame, 0)[0]
        request = self._requests.pop(correlation_id, None)
        if request is None:
            raise MalformedFrame(
                f"a response has correlation id {correlation_id}, which no request has"
            )
        api_key, api_version, _, _, receiver = request
        try:
            body_offset = response_body_offset(api_key, api_version, frame)
        except MalformedFrame:
            # Put the request back, so that it fails with the others when the connection closes.
            self._requests[correlation_id] = request
            raise
        if api_key == ApiKey.RAFTLOG_RAFT:
            # The next frames are raw. They stay in the buffer until `upgrade` is called.
            self._awaits_upgrade = True
        if not isinstance(receiver, asyncio.Future):
            receiver(frame[body_offset:])
        elif not receiver.done():
            receiver.set_result(self._frames.kept(frame)[body_offset:])

    def _time_out(self) -> None:
        """Close the connection if a request is overdue, or set the alarm for the next deadline."""
        if not self._requests:
            return
        api_key, _, due_s, timeout_ms, _ = min(self._requests.values(), key=lambda each: each[2])
        if due_s > self._loop.time() + TIMER_PRECISION_S:
            self._alarm.ring_at(due_s)
        else:
            self.close(f"{api_name(api_key)} was not answered in {timeout_ms} ms")

    def _fail_all(self, reason: str, kind: type[PeerUnreachable] = PeerUnreachable) -> None:
        requests = self._requests
        self._requests = {}
        self._alarm.close()
        for _, _, _, _, receiver in requests.values():
            if not isinstance(receiver, asyncio.Future):
                receiver(kind(reason))
            elif not receiver.done():
                receiver.set_exception(kind(reason))
