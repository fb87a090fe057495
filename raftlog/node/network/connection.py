"""The server's end of a connection.

`ServerConnection` parses each request in the receive buffer, and passes it to a dispatcher.
Responses leave in the order of the requests. A request that can't be answered at once gets a `Slot`
in a queue, and responses are sent only from the head of that queue.

The memory of a connection is limited. It has at most REQUESTS_IN_FLIGHT_MAX open requests, stops
reading while the client does not read its responses, and refuses frames of more than
`size_bytes_max` bytes. memory_budget.py limits what all connections hold together.

Kafka handles one request of a connection at a time. Here, writes are pipelined, but a stalled write
must look the same as there. A producer repeats each write that has failed, and without idempotence
that doubles the records that were appended. So there are three rules:

- No request is taken behind a write that waits much longer than usual.
- The timeout of a write begins when all earlier requests are answered: see `timeout_left_ms`.
- After a timeout or a long stall, the connection begins again with one request at a time.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from time import perf_counter
from typing import Any, Final, Protocol, cast

from raftlog.base.background import cancel_handler
from raftlog.base.compiled import mypyc_attr
from raftlog.base.environment import Buffer, FileRange, Records
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.base.protocol.frames import FRAME_LENGTH, MalformedFrame
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.node_clients import is_node
from raftlog.base.protocol.principals import ANONYMOUS, Principal
from raftlog.base.system.sockets import CAN_SEND_FILES, unacknowledged_bytes
from raftlog.node.network.addresses import host_of
from raftlog.node.network.file_transport import FileTransport, has_range
from raftlog.node.network.frame_connection import (
    WRITE_BUFFER_BYTES_MAX,
    FrameConnection,
    OnFrame,
    Send,
)
from raftlog.node.network.latencies import Latencies
from raftlog.node.network.memory_budget import Account, MemoryBudget
from raftlog.node.network.request_memory import RequestMemory
from raftlog.node.network.security.tls import TlsTransport

# Open requests per connection. So a slow disk slows clients down instead of filling memory.
REQUESTS_IN_FLIGHT_MAX: Final = 64
# A write is stalled if it waits this long, plus twice as long as the connection's recent writes.
STALL_S_MIN: Final = 0.05
# After a stall of this length, the client may have sent its requests again on a new connection.
LONG_STALL_S: Final = 5.0
USUAL_WAIT_DECAY: Final = 0.75  # How much of a slow write is remembered after a lone response.
# Responses of up to this size in total are copied into one buffer.
JOIN_BYTES_MAX: Final = 16 * 1024

# The content of a response frame, without its length. None if there is no response (Produce with
# acks=0). If the connection `sends_files`, a response to Fetch may also have FileRanges, each
# larger than JOIN_BYTES_MAX, after its first buffer.
type Response = Sequence[Records] | None

_PRODUCE: Final = int(ApiKey.PRODUCE)

_log = logging.getLogger(__name__)


@mypyc_attr(allow_interpreted_subclasses=True)
class RequestContext:
    """The header of a request, its connection, and the principal that has sent it."""

    __slots__ = (
        "api_key",
        "api_version",
        "cancel_on_close",
        "client_id",
        "connection",
        "correlation_id",
        "holds_connection",
        "listener",
        "principal",
    )

    def __init__(
        self,
        connection: ServerConnection,
        api_key: int,
        api_version: int,
        correlation_id: int,
        client_id: str | None,
        listener: str,
        principal: Principal = ANONYMOUS,
    ) -> None:
        self.connection = connection
        self.api_key = api_key
        self.api_version = api_version
        self.correlation_id = correlation_id
        self.client_id = client_id
        self.listener = listener
        self.principal = principal
        # Set by handlers that only wait and read: they are cancelled when the client disconnects.
        # Others run to their end.
        self.cancel_on_close = False
        # Set by handlers whose response may be large and late: the next request has to wait until
        # it is sent. So a connection holds at most one such response in memory. In Kafka, requests
        # wait behind a fetch as well. Produce sets it too, until all its batches are appended, so
        # that the next request can't overtake them.
        self.holds_connection = False

    @property
    def client_host(self) -> str:
        """The client's IP address, as Kafka writes it.

        For a forwarded request, it is the address of the original client, not that of the broker.
        """
        return host_of(self.connection.peer)

    def extend_timeout(self, _error: Exception, timeout_ms: int) -> int:
        """Return how much longer this write may wait. See `ServerConnection.timeout_left_ms`."""
        return self.connection.timeout_left_ms(self, timeout_ms)

    def release_connection(self) -> None:
        """Let the connection take the next request before this one is answered."""
        self.holds_connection = False
        self.connection.take_frames()


# Gets the context and the body of a request. The body is in the receive buffer, so it is only valid
# during the call. Raises MalformedFrame to close the connection if the request can't be answered.
type Dispatcher = Callable[[RequestContext, memoryview], Response | Awaitable[Response]]


class LoginSession(Protocol):
    """The session of a client that has to log in."""

    def log_in(self, context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        """Handle a request that belongs to a login."""


class Slot:
    """A request whose response is not ready, or must wait for an earlier response."""

    __slots__ = ("arrived_s", "context", "future", "is_done", "response")

    def __init__(self, context: RequestContext, arrived_s: float) -> None:
        self.context = context
        self.arrived_s = arrived_s
        self.future: asyncio.Future[Response] | None = None
        self.is_done = False
        self.response: Response | bytes = None

    def timeout_left_ms(self, timeout_ms: int) -> int:
        """See `ServerConnection.timeout_left_ms`."""
        return self.context.connection.timeout_left_ms(self, timeout_ms)


class FastPath(Protocol):
    """Handles requests that resemble the client's previous one, bypassing the dispatcher."""

    def take(self, connection: ServerConnection, frame: memoryview) -> Slot | None:
        """Handle a request and return its slot, or return None to leave it to the dispatcher.

        The slot is answered later, with `ServerConnection.answer`.
        """

    def finish(self) -> None:
        """Complete the requests taken so far, because the next one may depend on them."""


class ServerConnection(FrameConnection):
    """One client's connection to a listener."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        *,
        listener_name: str,
        size_bytes_max: int,
        latencies: Latencies,
        fast_path: FastPath | None = None,
        budget: MemoryBudget | None = None,
        on_open: Callable[[ServerConnection], None] | None = None,
        on_lost: Callable[[ServerConnection], None] | None = None,
        on_refused: Callable[[str, str], None] | None = None,
    ) -> None:
        """`on_refused` is called if the connection is closed because of what the client sent.

        It gets the client's address and the reason.
        """
        super().__init__(size_bytes_max=size_bytes_max)
        self.dispatcher = dispatcher
        self._fast_path = fast_path
        # The fast path is off while `dispatcher` is a different one, as during a login.
        self._fast_path_dispatcher = dispatcher
        self.last_produced: Any = None  # What `fast_path` remembers of the client's last request.
        self.large_requests_to_skip = 0  # `fast_path` leaves that many to the dispatcher.
        self.read_positions: Any = None  # Only for some consumers: see recreated_topics.py.
        self.last_replica_fetch: Any = None  # Only for a follower: see fetch_in_sync.py.
        self.session: LoginSession | None = None  # None if clients of this listener do not log in.
        self.listener_name = listener_name
        self._latencies = latencies
        self._on_open = on_open
        self._on_lost = on_lost
        self._on_refused = on_refused
        self.principal = ANONYMOUS
        self.software = ("", "")  # The client's name and version, known after ApiVersions.
        self.checks_identity = False  # The client can name the node that it expects (KIP-1242).
        # What the client must still be told about vanished brokers, and whether it has got a wrong
        # address for one: see node/server/apis/vanished_brokers.py.
        self.notices = 0
        self.is_redirected = False
        # The timer that ends a pause, during which no request is taken.
        self._pause: asyncio.TimerHandle | None = None
        self._slots: deque[Slot] = deque()
        self._slots_max = REQUESTS_IN_FLIGHT_MAX  # Lower after a stall.
        self._first_since_s = self.active_at  # Since when the first slot is the first.
        self._usual_wait_s = 0.0  # For how long recent writes were the first.
        self._outgoing_bytes = 0
        # A hook for the test kit. It gets the arguments of `answer`.
        self.on_answer: Callable[[Slot, Response | bytes], None] | None = None
        # False without a socket, and if the test kit looks at the responses.
        self.sends_files = CAN_SEND_FILES
        # Replaces `_transport` at the first response with a FileRange.
        self._file_transport: FileTransport | None = None
        # When `idle_s` last found an open request, or progress in sending.
        self._served_at = self.active_at
        self._unsent_bytes = 0  # At the last call of `idle_s`.
        self.opened_at = self.active_at
        self._client_id: str | None = None  # Of the last request on the general path.
        # The handlers of fetches take memory from it for the records that they copy.
        self.account: Account | None = None
        self._pauses_late = True  # Writing pauses only at WRITE_BUFFER_BYTES_MAX.
        self._sending_bytes = 0  # The part of the account's responses that is being sent.
        if budget is not None:
            self.account = Account(budget, self)
            self._request_memory = RequestMemory(
                self.account,
                self._frames,
                is_appending=self._is_appending,
                is_quiet=self._is_quiet,
                on_granted=self._drain,
            )

    @property
    def is_encrypted(self) -> bool:
        return isinstance(self._transport, TlsTransport)

    def intercept(self, dispatcher: Dispatcher, fast_path: Callable[[FastPath], FastPath]) -> None:
        """Replace the dispatcher and the fast path, for the test kit.

        Call this before the first request. `fast_path` gets the current fast path, if there is one,
        and returns its replacement.
        """
        if self.dispatcher is self._fast_path_dispatcher:
            self._fast_path_dispatcher = dispatcher
        self.dispatcher = dispatcher
        self.sends_files = False
        if self._fast_path is not None:
            self._fast_path = fast_path(self._fast_path)

    @property
    def requests_in_flight(self) -> int:
        """The number of requests without a written response."""
        return len(self._slots)

    def waits_only_for(self, api_key: int) -> bool:
        """True if there are requests without a written response, and all are of this API."""
        return {slot.context.api_key for slot in self._slots} == {api_key}

    def timeout_left_ms(self, request: Slot | RequestContext, timeout_ms: int) -> int:
        """Return how much longer an overdue write may wait. With 0, it must fail now.

        If pipelined writes timed out together, the producer would repeat them all. It would also
        get each response in time, and librdkafka looks for a new leader only if it does not.
        """
        for place, slot in enumerate(() if self.is_closed else self._slots):
            if slot is request or slot.context is request:
                waited_ms = 0 if place else round(1000 * (self._loop.time() - self._first_since_s))
                if waited_ms < timeout_ms:
                    return timeout_ms - waited_ms
                self._slots_max = 0  # The response raises it to one.
        return 0

    def idle_s(self, *, now_s: float) -> float:
        """Return for how long nothing was received, handled or sent.

        Call this regularly: it compares with the last call.
        """
        unsent_bytes = 0 if self._transport is None else self._transport.get_write_buffer_size()
        if self._slots or unsent_bytes != self._unsent_bytes:
            self._served_at = now_s
            self._unsent_bytes = unsent_bytes
        return now_s - max(self.active_at, self._served_at)

    def release_memory(self) -> None:
        super().release_memory()
        self.last_produced = self.last_replica_fetch = None

    def return_receive_buffer(self) -> None:
        if self._request_memory is not None:
            self._request_memory.release_unless_needed(is_reading=not self._is_read_paused)

    def transfer_position(self) -> int | None:
        """See `memory_budget.Holder`."""
        transport = self._transport
        if transport is None:
            return None
        if self._is_write_paused:
            # The kernel asks for more only when much of its buffer is empty. A slow reader would
            # seem to stand still until then.
            sock = transport.get_extra_info("socket")
            in_kernel_bytes = 0 if sock is None else unacknowledged_bytes(sock.fileno())
            return -transport.get_write_buffer_size() - in_kernel_bytes
        if self._pause is not None or self._is_waiting or not self.has_unread_bytes:
            return None
        if self._is_read_paused and not (self._slots and self._slots[-1].context.holds_connection):
            return None
        memory = self._request_memory
        if memory is None or not memory.is_held or self._is_appending():
            return None
        return self._received_bytes

    def close_stuck(self) -> None:
        what = "read its response" if self._is_write_paused else "sent the rest of its request"
        self.close(
            f"it has not {what} in time, and other clients wait for the memory that this "
            "holds. If the client is only slow, raise queued.max.request.bytes"
        )
        self.abort()

    def _is_quiet(self, duration_s: float) -> bool:
        """True if no frame is being handled, and nothing was received for this long."""
        return not self._is_draining and self._loop.time() - self.active_at >= duration_s

    def _is_appending(self) -> bool:
        """True while the handler of the last request still has batches to append."""
        if not self._slots:
            return False
        last = self._slots[-1]
        return last.context.holds_connection and last.context.api_key == _PRODUCE

    def close(self, reason: str | None = None) -> None:
        if reason is not None and self._on_refused is not None and not self.is_closed:
            self._on_refused(self.peer, reason)
            reason = None
        super().close(reason)

    def abandon(self) -> None:
        """Close the connection and cancel its handlers, because the node stops."""
        for slot in self._slots:
            if slot.future is not None:
                cancel_handler(slot.future)
        self.close()

    def finish(self) -> None:
        """Close the connection after the responses to the requests so far."""
        self._is_half_closed = True
        if not self._slots:
            self.close()

    def take_raw(self, on_frame: OnFrame | None) -> Send:
        """Pass frames without headers to `on_frame`, until this is called with None.

        Return the function that sends such a frame.
        """
        self._on_frame = on_frame
        return self._send_raw

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._on_open is not None:
            self._on_open(self)
        if transport.get_extra_info("socket") is None:
            self.sends_files = False

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._cancel_waits()
        self._outgoing.clear()
        if self.account is not None:
            self.account.close()
        self._end_request_memory()
        self._frames.discard()
        self.last_replica_fetch = None  # Break the reference cycle with this connection.
        if self._file_transport is not None:
            self._file_transport.discard()
        if self._pause is not None:
            self._pause.cancel()
        if self._on_lost is not None:
            self._on_lost(self)

    def eof_received(self) -> bool | None:
        """Keep the connection open for the remaining responses.

        The client may have closed only its sending side.
        """
        super().eof_received()
        self._is_half_closed = True
        self._cancel_waits()
        if self._file_transport is not None and not self._slots:
            self.close()  # The loop would not wait for the ranges that are unsent.
            return True
        return bool(self._slots)

    def resume_writing(self) -> None:
        self._release_sent()
        super().resume_writing()

    def pause(self, pause_ms: int) -> None:
        """Take no further requests for this time. This never shortens a current pause."""
        until_s = self._loop.time() + pause_ms / 1000
        if self._pause is not None:
            if self._pause.when() >= until_s:
                return
            self._pause.cancel()
        self._pause = self._loop.call_at(until_s, self._end_pause)

    def close_after(self, pause_ms: int) -> None:
        """Take no requests, and close the connection after this time."""
        self._pause = self._loop.call_later(pause_ms / 1000, self.close)

    def _end_pause(self) -> None:
        self._pause = None
        self._drain()

    def take_frames(self) -> None:
        """Handle the frames that arrived while a request was holding the connection."""
        self._drain()

    def _cancel_waits(self) -> None:
        """Cancel the handlers that only wait and read. A disconnect does not cancel a write."""
        for slot in tuple(self._slots):
            if slot.context.cancel_on_close and slot.future is not None:
                cancel_handler(slot.future)

    def _may_take_frames(self) -> bool:
        if self._on_frame is not None:
            return True
        if self._is_write_paused or self._pause is not None:
            return False
        slots = self._slots
        if not slots:
            return True
        if len(slots) >= self._slots_max or slots[-1].context.holds_connection:
            return False
        # The time of the last arrival stands in for the clock, which is slower to read.
        waited_s = self.active_at - self._first_since_s
        return (
            waited_s < STALL_S_MIN
            or waited_s < STALL_S_MIN + 2 * self._usual_wait_s
            or slots[0].context.api_key != _PRODUCE
        )

    def _handle_frame(self, frame: memoryview) -> None:
        if not self._slots and self.active_at > self._first_since_s:
            self._first_since_s = self.active_at
        if self._fast_path is not None:
            if self.dispatcher is self._fast_path_dispatcher:
                slot = self._fast_path.take(self, frame)
                if slot is not None:
                    self._slots.append(slot)
                    return
            # This request may depend on earlier ones that the fast path has not completed yet.
            if self._slots:
                self._fast_path.finish()

        arrived_s = perf_counter()
        api_key, api_version, correlation_id, client_id, body_offset = parse_request_header(frame)
        self._client_id = client_id
        context = RequestContext(
            self,
            api_key,
            api_version,
            correlation_id,
            client_id,
            self.listener_name,
            self.principal,
        )
        try:
            response = self.dispatcher(context, frame[body_offset:])
        except MalformedFrame:
            raise
        except Exception as error:
            _log.exception(
                "%s from %s failed, and the client gets no response", api_name(api_key), self.peer
            )
            raise MalformedFrame(f"{api_name(api_key)} v{api_version} failed: {error}") from error

        self._latencies[api_key].general_count += 1
        if response is None or isinstance(response, list | tuple):
            self._latencies.add(api_key, perf_counter() - arrived_s)
            if self._slots:
                # The response is ready, but must wait behind those of earlier requests.
                slot = Slot(context, arrived_s)
                slot.is_done = True
                slot.response = response
                self._slots.append(slot)
            elif response is not None:
                self._queue(response)
        else:
            self._wait_for(Slot(context, arrived_s), response)  # type: ignore[arg-type]

    def _wait_for(self, slot: Slot, response: Awaitable[Response]) -> None:
        slot.future = asyncio.ensure_future(response)
        self._slots.append(slot)
        slot.future.add_done_callback(lambda future: self._finish(slot, future))

    def _finish(self, slot: Slot, future: asyncio.Future[Response]) -> None:
        slot.future = None
        response = None
        if not future.cancelled():
            error = future.exception()
            if isinstance(error, MalformedFrame):
                self.close(str(error))
            elif error is not None:
                _log.error(
                    "%s from %s failed, and the client gets no response",
                    api_name(slot.context.api_key),
                    self.peer,
                    exc_info=error,
                )
                self.close(f"{api_name(slot.context.api_key)} failed: {error}")
            else:
                response = future.result()
        self.answer(slot, response)
        self.send_answers()

    def answer(self, slot: Slot, response: Response | bytes) -> None:
        """Set the response to a request.

        It is sent by a later `send_answers`, after the responses to all earlier requests. A
        response of type `bytes` is a whole frame with its length, which is cheaper to send.
        """
        if self.on_answer is not None:
            self.on_answer(slot, response)
        slot.is_done = True
        slot.response = response
        self._latencies.add(slot.context.api_key, perf_counter() - slot.arrived_s)

    def answer_now(self, slot: Slot, response: Response | bytes) -> None:
        """Set the response of `slot`, and send it without handling another request.

        `send_answers` also handles buffered requests. If there are any, it runs in the next turn.
        """
        self.answer(slot, response)
        if self._frames.start == self._frames.end:
            self.send_answers()
        else:
            self._loop.call_soon(self.send_answers)

    def send_answers(self) -> None:
        """Send the ready responses in one write, and take the requests that waited for them."""
        slots = self._slots
        if len(slots) > 1 or self._is_read_paused or self._slots_max < REQUESTS_IN_FLIGHT_MAX:
            self._note_progress()
        else:  # No request has waited behind another. Measuring would cost 3 % of a small write.
            self._usual_wait_s *= USUAL_WAIT_DECAY
        while slots and slots[0].is_done:
            ready = slots.popleft().response
            if isinstance(ready, bytes):
                self._outgoing.append(ready)
                self._outgoing_bytes += len(ready)
            elif ready is not None:
                self._queue(ready)
        if self._is_read_paused or self._frames.start != self._frames.end:
            if self._slots_max < REQUESTS_IN_FLIGHT_MAX and self._outgoing:
                self._flush()  # This fails if the client has left during the stall.
            self._drain()
        if self._outgoing:
            self._flush()
        if self._is_half_closed and not slots:
            self.close()

    def _note_progress(self) -> None:
        """If the first request is answered, adjust the limits of pipelining to its wait."""
        if not self._slots or not self._slots[0].is_done:
            return
        now_s = self._loop.time()
        waited_s = now_s - self._first_since_s
        self._first_since_s = now_s
        if self._slots_max < REQUESTS_IN_FLIGHT_MAX:
            self._slots_max += 1
        if self._slots[0].context.api_key != _PRODUCE:
            return
        if waited_s >= LONG_STALL_S:
            self._slots_max = 1
        else:
            # A slow write is forgotten with time, not with each response: one round of replication
            # answers many writes, and all but the first seem to have had no wait.
            self._usual_wait_s = max(waited_s, self._usual_wait_s - waited_s)

    def _queue(self, response: Sequence[Records]) -> None:
        if len(response) == 1:
            size = len(response[0])
            self._outgoing.append(FRAME_LENGTH.pack(size))
            self._outgoing.append(response[0])
        else:
            size = sum(map(len, response))
            self._outgoing.append(FRAME_LENGTH.pack(size))
            self._outgoing.extend(response)
        self._outgoing_bytes += size
        if self._outgoing_bytes > WRITE_BUFFER_BYTES_MAX:
            self._flush()

    def _flush(self) -> None:
        """Write the collected responses in one call."""
        buffers = self._outgoing
        size = self._outgoing_bytes
        self._outgoing = []
        self._outgoing_bytes = 0
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if size <= JOIN_BYTES_MAX:
            # Small responses are copied, because one buffer is cheaper for the loop than two per
            # response. They have no FileRange: each is larger than JOIN_BYTES_MAX.
            transport.write(b"".join(cast("list[Buffer]", buffers)))
        else:
            self._write_large(transport, buffers)
        account = self.account
        if account is None:
            return
        if self._is_write_paused or (
            account.response_bytes and (account.charged_bytes or self._slots)
        ):
            self._note_written(account, buffers)
        else:
            account.response_bytes = 0

    def _write_large(self, transport: asyncio.Transport, buffers: list[Records]) -> None:
        if self.account is not None and self._pauses_late and not is_node(self._client_id):
            # uvloop keeps all buffers of a write until the last byte is sent. So the account must
            # keep their memory until the write buffer is empty.
            self._pauses_late = False
            transport.set_write_buffer_limits(high=0)
        takes_ranges = self._file_transport is not None or self.is_encrypted
        if not takes_ranges and has_range(buffers):
            self._file_transport = FileTransport(transport, self, self.peer)
            self._transport = cast(asyncio.Transport, self._file_transport)
        self._write(cast("list[Buffer]", buffers))

    def _note_written(self, account: Account, buffers: list[Records]) -> None:
        """Keep the memory of written responses in the account until the socket has taken them."""
        if self._slots or self._is_write_paused:
            self._sending_bytes += sum(
                [len(buffer) for buffer in buffers if not isinstance(buffer, FileRange)]
            )
        if not self._is_write_paused:
            self._release_sent()
        elif not is_node(self._client_id):
            # Only fetches take memory in advance, but any unsent response holds some.
            change_bytes = self._sending_bytes - account.response_bytes
            account.add_response(max(change_bytes, 0) if self._slots else change_bytes)

    def _release_sent(self) -> None:
        account = self.account
        if account is not None and account.response_bytes:
            # An open request may have taken memory for a response that is not written yet.
            account.response_sent(self._sending_bytes if self._slots else account.response_bytes)
        self._sending_bytes = 0
