"""Limits the memory and the time of the open requests. Only the server's thread changes them."""

from __future__ import annotations

import asyncio
import math
import time
from typing import Final, cast

from raftlog.base.slices import SLICE_MS

from .refusals import Refusal, too_large
from .request import Steps

BYTES_MAX: Final = 64 * 2**20
# Large requests leave a part of that free for the small ones.
LARGE_BYTES_MAX: Final = 56 * 2**20
SMALL_BYTES: Final = 128 * 1024
UPLOAD_S_MAX: Final = 60.0
SILENT_S_MAX: Final = 10.0
SLOW_UPLOAD_S: Final = 1.0  # After this time, an upload must give its memory to a faster request.
ANSWER_S_MAX: Final = 7.5  # From the end of the upload. Senders are promised eight seconds.
FREE_STEPS: Final = 8
STEP_BYTES: Final = 32 * 1024  # About what the values of one step of splitting need.


class InFlight:
    def __init__(self) -> None:
        self.tickets: set[Ticket] = set()
        self.size_bytes = 0
        self.uploads_end_s = math.inf  # The job sets this at a stop.
        self.long_work = asyncio.Lock()

    def end_overdue(self, now_s: float) -> None:
        for ticket in self.tickets:
            if not ticket.is_uploading:
                if now_s > ticket.heard_s + ANSWER_S_MAX:
                    ticket.end(unacknowledged())
            elif now_s > self.uploads_end_s:
                ticket.end(not_accepting())
            elif now_s > min(ticket.started_s + UPLOAD_S_MAX, ticket.heard_s + SILENT_S_MAX):
                message = (
                    f"the body must arrive within {UPLOAD_S_MAX:g} s, without a gap of "
                    f"{SILENT_S_MAX:g} s; check Content-Length, or send smaller batches"
                )
                ticket.end(Refusal(408, "upload", message))

    def make_room(self, ticket: Ticket) -> None:
        """End slow uploads until the ticket fits. Raises Refusal."""
        if ticket.size_bytes > LARGE_BYTES_MAX:  # After a 503, the sender would retry for ever.
            raise too_large("the request alone needs too much memory; send smaller batches")
        limit = BYTES_MAX if ticket.size_bytes <= SMALL_BYTES else LARGE_BYTES_MAX
        slow_s = min(time.monotonic() - SLOW_UPLOAD_S, ticket.started_s)
        while self.size_bytes > limit:
            slow = (each for each in self.tickets if each.is_uploading and each.started_s < slow_s)
            largest = max(slow, key=lambda each: each.size_bytes, default=None)
            busy = Refusal(503, "busy", "too many bytes are in flight; send the request again")
            is_slow = ticket.is_uploading and time.monotonic() - ticket.started_s > SLOW_UPLOAD_S
            # Among slow uploads, the older ones may finish.
            if largest is None or not largest.size_bytes or is_slow:
                raise busy
            largest.end(busy)


class Ticket:
    """One open request. Its `with` block raises Refusal if the request exceeds a limit."""

    def __init__(self, in_flight: InFlight) -> None:
        self.started_s = self.heard_s = time.monotonic()
        self.is_uploading = True
        self.size_bytes = 0
        self._all = in_flight
        self._task = cast("asyncio.Task[None]", asyncio.current_task())
        self._refusal: Refusal | None = None

    def __enter__(self) -> Ticket:
        self._all.tickets.add(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        self._all.tickets.remove(self)
        self._release()
        if kind is asyncio.CancelledError:
            self._task.uncancel()
            raise self._refusal or not_accepting() from None

    def reserve(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self._all.size_bytes += size_bytes
        if self._all.size_bytes > LARGE_BYTES_MAX:
            self._all.make_room(self)

    def _release(self) -> None:
        self._all.size_bytes -= self.size_bytes
        self.size_bytes = 0

    def end(self, refusal: Refusal) -> None:
        if self._refusal is None:
            self._refusal = refusal
            self._release()
            self._task.cancel()

    async def run[T](self, steps: Steps[T]) -> T:
        """Let other requests run between steps. Only one at a time does long work.

        That bounds the memory of half-split bodies, and the delay of small requests.
        """
        try:
            for _ in range(FREE_STEPS):
                next(steps)
                self.reserve(STEP_BYTES)
                await asyncio.sleep(0)
            async with self._all.long_work:
                while True:
                    # With one tiny step in each turn of a busy loop, the work would never end.
                    end_s = time.perf_counter() + SLICE_MS / 1000
                    while time.perf_counter() < end_s:
                        next(steps)
                    await asyncio.sleep(0)
        except StopIteration as end:
            return cast("T", end.value)


def unacknowledged() -> Refusal:
    message = (
        "the cluster has not acknowledged all records; send the request again. "
        "If this lasts, ask `raftlog doctor`, or send smaller batches"
    )
    return Refusal(503, "cluster", message)


def not_accepting() -> Refusal:
    message = "the input is paused, starting or stopping; send the request again later"
    return Refusal(503, "paused", message)
