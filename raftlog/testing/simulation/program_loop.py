"""An event loop for programs that were written for a real one.

Their connections go over the simulated network.

A program can open connections and servers, start tasks, and use `asyncio.to_thread`, whose
functions run at once on this loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import socket
import sys
import warnings
from collections.abc import Callable
from typing import Any, Final, NoReturn
from unittest import mock

from raftlog.base.environment import ListeningSocket
from raftlog.testing.simulation.simulated_network import SimulatedNetwork
from raftlog.testing.simulation.virtual_time import OWNER, VirtualTimeLoop

# Everything has this host, because the simulated network knows only ports.
HOST: Final = "127.0.0.1"
OUTSIDE: Final = "outside"  # The owner of connections that neither the program nor a node opens.
CLOCK_READ_S: Final = 0.000_01
CLOSING_TRIES_MAX: Final = 100  # A coroutine that awaits something in `finally` refuses to close.


class Unsupported(RuntimeError):
    """The program does something that a simulation can't repeat."""


class _Numbered:
    """Makes the order of a set of tasks or futures the same in each run.

    The usual hash is the address in memory.
    """

    number: int

    def __hash__(self) -> int:
        return self.number

    def __eq__(self, other: object) -> bool:
        return self is other


class _Future(_Numbered, asyncio.Future[Any]): ...


class _Task(_Numbered, asyncio.Task[Any]): ...


class _Server(asyncio.AbstractServer):
    """A server that other parts of the program can reach, for example for health checks."""

    sockets = ()  # There are no real ones.

    def __init__(self, loop: ProgramLoop, listening: ListeningSocket) -> None:
        self._loop = loop
        self._listening = listening
        self._closed = loop.create_future()

    def close(self) -> None:
        self._listening.close()
        if not self._closed.done():
            self._closed.set_result(None)

    def close_clients(self) -> None:
        self._loop.refuse(
            "the program closes all connections of a server at once; "
            "only closing each of them can be simulated"
        )

    def abort_clients(self) -> None:
        self.close_clients()

    async def wait_closed(self) -> None:
        await self._closed

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    def is_serving(self) -> bool:
        return not self._closed.done()

    async def start_serving(self) -> None:
        """Do nothing: it serves from the beginning."""

    async def serve_forever(self) -> None:
        await self._closed


class ProgramLoop(VirtualTimeLoop):
    """The loop of a simulation with a user's program. Set `network` before the program starts."""

    network: SimulatedNetwork

    def __init__(self) -> None:
        super().__init__()
        self._count = 0
        self._signal_handlers: dict[
            tuple[int | str | None, int],
            tuple[Callable[..., object], tuple[Any, ...], contextvars.Context],
        ] = {}
        self.set_task_factory(self._new_task)
        self.refused = self.create_future()  # Fails when the program does what can't be simulated.

    def _number(self) -> int:
        self._count += 1
        return self._count

    def read_clock(self) -> float:
        """Return the time, and advance it a little.

        Otherwise a program that polls the clock in a busy loop would never finish.
        """
        self._now_s += CLOCK_READ_S
        return self._now_s

    def refuse(self, reason: str) -> NoReturn:
        """End the simulation with Unsupported, and raise the same error in the program."""
        if not self.refused.done():
            self.refused.set_exception(Unsupported(reason))
        raise Unsupported(reason)

    def create_future(self) -> asyncio.Future[Any]:
        future = _Future(loop=self)
        future.number = self._number()
        return future

    @staticmethod
    def _new_task(
        loop: asyncio.AbstractEventLoop, coro: Any, **options: Any
    ) -> asyncio.Future[Any]:
        assert isinstance(loop, ProgramLoop)
        task = _Task.__new__(_Task)
        task.number = loop._number()  # asyncio adds the task to a set while it is created.
        task.__init__(coro, loop=loop, **options)  # type: ignore[misc]
        return task

    async def create_connection(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        if options.get("sock") is not None:
            self.refuse(
                "the program connects a real socket; "
                "only connections by host and port can be simulated"
            )
        if options.get("ssl"):
            self.refuse(
                "the program uses TLS, but the simulated cluster has only plain connections"
            )
        return await self.network.connect(OWNER.get() or OUTSIDE, protocol_factory, int(port))

    async def create_server(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        if options.get("sock") is not None or options.get("ssl"):
            self.refuse(
                "the program opens a server with a real socket or TLS; "
                "only plain servers with a port can be simulated"
            )
        return _Server(
            self, self.network.listen(OWNER.get() or OUTSIDE, protocol_factory, int(port or 0))
        )

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        return [
            (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (HOST, int(port or 0)))
        ]

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        self._signal_handlers[OWNER.get(), sig] = (callback, args, contextvars.copy_context())

    def remove_signal_handler(self, sig: int) -> bool:
        return self._signal_handlers.pop((OWNER.get(), sig), None) is not None

    def send_signal(self, owner: str, sig: int) -> bool:
        """Call the signal handler of a process. Return False if it has none."""
        if (owner, sig) not in self._signal_handlers:
            return False
        callback, args, context = self._signal_handlers[owner, sig]
        self.call_soon(callback, *args, context=context)
        return True

    def abandon(self) -> None:
        """Close the loop.

        Tasks that are left do not run any more, apart from their `finally` blocks up to the first
        `await`.
        """
        with warnings.catch_warnings(), mock.patch.object(sys, "unraisablehook", lambda _: None):
            # Coroutines that were not awaited, and those that do not want to end.
            warnings.simplefilter("ignore")
            for task in asyncio.all_tasks(self):
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                coroutine: Any = task.get_coro()
                for _ in range(CLOSING_TRIES_MAX):
                    with contextlib.suppress(BaseException):
                        coroutine.close()
                        break
        self.close()
