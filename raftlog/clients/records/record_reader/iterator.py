"""The iterator that `Admin.consume` returns.

Asking for a record commits the one before it, so nothing here reads ahead.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, wait
from contextlib import suppress
from inspect import GEN_RUNNING, getgeneratorstate
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakKeyDictionary

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.record import ConsumedRecord

from .reader import Events

if TYPE_CHECKING:
    import asyncio


class _Closed(Exception):
    """Ends the wait of a reader whose iterator was closed."""


class _UntilClosed(Events):
    is_closed = False

    def polling(self) -> None:
        if self.is_closed:
            raise _Closed


type Read = Callable[[Events], Generator[list[ConsumedRecord]]]


class _Reading:
    """A generator of lists of records, which threads use in turn.

    A waiting thread refers only to this, so that it does not keep an abandoned iterator alive.
    """

    def __init__(self, read: Read) -> None:
        self.events = _UntilClosed()
        self.chunks = read(self.events)
        # The rest of the latest list. Taking a record from it is atomic, so it needs no lock.
        self.ready: Iterator[ConsumedRecord] = iter(())
        self._lock = threading.RLock()  # A signal handler may run in the thread that holds it.
        _open[self] = os.getpid()

    def next(self) -> ConsumedRecord | None:
        with self._lock, suppress(_Closed, StopIteration):
            while not self.events.is_closed:
                for record in self.ready:
                    return record
                self.ready = iter(next(self.chunks))
        return None

    def close(self) -> None:
        self.events.is_closed = True
        with self._lock:
            # If a signal has interrupted the generator, it ends when the handler has returned.
            if getgeneratorstate(self.chunks) != GEN_RUNNING:
                self.chunks.close()


class RecordIterator(Generator[ConsumedRecord]):
    """The result of `consume`, for `for` and `async for`.

    A wait that is cancelled loses no record: the next wait gets it.
    """

    def __init__(self, read: Read) -> None:
        self._reading = _Reading(read)
        self._awaited: _Call | None = None

    def __del__(self) -> None:
        self._reading.events.is_closed = True

    def send(self, value: None = None) -> ConsumedRecord:
        """Return the next record, as a generator does."""
        awaited = self._awaited
        if awaited is not None:
            wait([awaited])  # If this is interrupted, the next call gets the record.
        self._awaited = None
        record = self._reading.next() if awaited is None else awaited.result()
        if record is None or self._reading.events.is_closed:
            self.close()
            raise StopIteration
        return record

    def __next__(self) -> ConsumedRecord:
        reading = self._reading
        if self._awaited is None and not reading.events.is_closed:
            for record in reading.ready:
                return record
        return self.send()

    def throw(self, *exception: Any) -> ConsumedRecord:
        """End the iterator with an exception, as a generator does."""
        self._reading.ready = iter(())
        self._reading.chunks.throw(*exception)
        raise StopIteration

    def close(self) -> None:
        """Commit the finished records, leave the group, and end a waiting loop.

        Any thread or signal handler may call this.
        """
        self._reading.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedRecord:
        # Loop, because another task may have taken the record that this one has waited for.
        while self._awaited is None or not self._awaited.done():
            self._awaited = self._awaited or _Call(self._reading.next)
            await self._awaited.wait()
        if (record := next(self, None)) is None:
            raise StopAsyncIteration
        return record

    async def aclose(self) -> None:
        """Close the iterator without blocking the event loop."""
        closing = _Call(self.close)
        await closing.wait()
        closing.result()


class _Call(Future[ConsumedRecord | None]):
    """A call of a function in a daemon thread.

    In asyncio's own pool, a few quiet topics would occupy all threads, and prevent the exit.
    """

    def __init__(self, function: Callable[[], ConsumedRecord | None]) -> None:
        super().__init__()
        self._wrapper: asyncio.Future[ConsumedRecord | None] | None = None

        def run() -> None:
            try:
                self.set_result(function())
            except BaseException as error:
                self.set_exception(error)

        threading.Thread(target=run, name="raftlog-consume", daemon=True).start()

    async def wait(self) -> None:
        """Wait for the end of the call. Cancelling the wait does not cancel the call."""
        import asyncio  # The commands start faster without it.

        # A wrapper lives as long as the call. One for each wait would pile up on a quiet topic.
        if self._wrapper is None or self._wrapper.get_loop() is not asyncio.get_running_loop():
            self._wrapper = asyncio.wrap_future(self)
        (ended,), _ = await asyncio.wait([self._wrapper])
        ended.exception()  # `result` raises it, so asyncio need not log it.


# The open iterators, each with the id of the process that created it. A forked child must not
# close those of its parent.
_open: Final[WeakKeyDictionary[_Reading, int]] = WeakKeyDictionary()


@atexit.register
def _close_all() -> None:
    """Close the iterators while their threads still run, so that they can leave their groups."""
    for reading, process_id in list(_open.items()):
        with suppress(ClientError):
            if process_id == os.getpid():
                reading.close()
