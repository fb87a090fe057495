"""Decides when a connection may receive a large request, and when it returns the memory.

A connection asks for the whole size of a request as soon as its first bytes have arrived. It keeps
the large buffer for its next requests, because a new one would cost more than receiving into it.
While memory is short, it returns the buffer after each request. memory_budget.py has the rules for
all connections together.

A request is large if it does not fit into the connection's usual buffer. That has 4 KiB, or 64 KiB
if the connection could borrow one: see receive_buffers.py.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.frames import (
    FIRST_BUFFER_BYTES,
    RECEIVE_BUFFER_BYTES,
    RECEIVE_BUFFER_KEPT_BYTES_MAX,
    FrameBuffer,
    MalformedFrame,
)
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.node_clients import is_node
from raftlog.node.network.memory_budget import Account

# Any client can pose as a node. The requests that keep a cluster running are smaller than this.
NODE_REQUEST_BYTES_MAX: Final = 2**20


class RequestMemory:
    """The receive buffer of one connection, as the budget sees it."""

    def __init__(
        self,
        account: Account,
        frames: FrameBuffer,
        *,
        is_appending: Callable[[], bool],
        is_quiet: Callable[[float], bool],
        on_granted: Callable[[], None],
    ) -> None:
        """`is_appending` returns True while a handler still has the batches of the last request.

        `is_quiet` returns True if the connection has done nothing for so many seconds. `on_granted`
        is called when the connection may read again.
        """
        self.budget = account.budget
        self.is_held = False  # The account has memory for requests.
        self.is_waiting = False
        self._account = account
        self._frames = frames
        self._is_appending = is_appending
        self._is_quiet = is_quiet
        self._on_granted = on_granted
        self._has_borrowed = False
        frames.usual_bytes = FIRST_BUFFER_BYTES
        # A connection that waits in line has received this much of its request, with the header.
        self._first_bytes = max(min(FIRST_BUFFER_BYTES, self.budget.free_bytes), 1)
        self._kept_bytes_max = min(RECEIVE_BUFFER_KEPT_BYTES_MAX, self.budget.huge_bytes)

    def scarce_space(self) -> memoryview:
        """As `FrameBuffer.space`, but for little more than the rest of the current request."""
        frames = self._frames
        size_bytes = self._first_bytes
        if frames.pending_bytes >= size_bytes:  # So `adjust` has admitted this request.
            size_bytes = max(size_bytes, frames.unfinished_bytes() - frames.pending_bytes)
        else:
            size_bytes -= frames.pending_bytes
        return frames.space()[:size_bytes]

    def adjust(self, *, has_taken: bool, may_take: bool) -> bool:
        """Return or take memory, after the connection has handled the requests that it could.

        `has_taken` is True if there were any, and `may_take` if it would handle another one. Return
        whether the connection may read on. Raises MalformedFrame.
        """
        account = self._account
        if self.is_held and has_taken:
            account.transfer_ended()
        if self.is_waiting:
            return False
        if self._is_appending():
            if self.budget.is_short:
                self.release_unless_needed(is_reading=False)
            return may_take

        frames = self._frames
        size_bytes = frames.unfinished_bytes()
        is_unwanted = self.budget.is_short or account.request_bytes > self._kept_bytes_max
        if self.is_held and is_unwanted and (has_taken or not size_bytes):
            self._release()

        is_admitted = self.is_held and size_bytes <= account.request_bytes
        if not self._has_borrowed and frames.end >= FIRST_BUFFER_BYTES and not is_admitted:
            self._borrow(size_bytes)
        if (
            not may_take
            or size_bytes <= max(account.request_bytes, self._free_bytes())
            or frames.pending_bytes < self._first_bytes
        ):
            return may_take
        if size_bytes <= NODE_REQUEST_BYTES_MAX and self._is_from_node():
            if size_bytes > frames.usual_bytes:
                account.hold_request(size_bytes)
                self.is_held = True
        elif self.is_held and not self._release():
            # A large part has arrived already. Waiting with it could end in a deadlock.
            account.hold_request(size_bytes)
        elif account.reserve_request(size_bytes, self._granted):
            self.is_held = True
        else:
            self.is_waiting = True
        return not self.is_waiting

    def release_unless_needed(self, *, is_reading: bool) -> None:
        """Return the memory, unless a large request is arriving or is being appended."""
        if not self.is_held:
            return
        if self._is_appending():
            self._frames.shrink()  # The memory is still held, for the handler's copy.
            return
        try:
            is_arriving = is_reading and self._frames.unfinished_bytes() > self._free_bytes()
        except MalformedFrame:
            return  # The connection is closed when it reaches that frame.
        if not is_arriving:
            self._release()

    def return_borrowed(self, *, idle_s_min: float) -> bool:
        """See `receive_buffers.Borrower`."""
        frames = self._frames
        if frames.pending_bytes or not self._is_quiet(idle_s_min):
            return False
        self._has_borrowed = False
        frames.usual_bytes = FIRST_BUFFER_BYTES
        frames.release()
        return True

    def close(self) -> None:
        self.budget.buffers.forget(self)

    def _free_bytes(self) -> int:
        """Return the size of the largest request that needs no memory from the budget."""
        return min(self._frames.usual_bytes, self.budget.free_bytes)

    def _borrow(self, size_bytes: int) -> None:
        """Ask for a buffer of 64 KiB. `size_bytes` is that of the arriving request, or 0."""
        api_key, _ = self._arriving()
        # Only a request that would otherwise wait gets one of the buffers that producers leave.
        would_wait = FIRST_BUFFER_BYTES < size_bytes <= RECEIVE_BUFFER_BYTES
        is_urgent = would_wait and api_key is not None and api_key != ApiKey.PRODUCE
        if self.budget.buffers.lend(self, is_producer=not is_urgent):
            self._has_borrowed = True
            self._frames.usual_bytes = RECEIVE_BUFFER_BYTES

    def _release(self) -> bool:
        if not self._frames.shrink():
            return False
        self.is_held = False
        self._account.hold_request(0)
        return True

    def _granted(self) -> None:
        self.is_waiting = False
        self.is_held = True
        self._on_granted()

    def _is_from_node(self) -> bool:
        """True if the arriving request keeps the cluster running, and so must not wait."""
        api_key, client_id = self._arriving()
        return api_key != ApiKey.PRODUCE and is_node(client_id)

    def _arriving(self) -> tuple[int | None, str | None]:
        """Return the API and the client id of the next request, if its header has arrived."""
        try:
            api_key, _, _, client_id, _ = parse_request_header(self._frames.unfinished_content())
        except MalformedFrame:
            return None, None
        return api_key, client_id
