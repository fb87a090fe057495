"""The event loop on Windows.

Python's proactor loop closes a listening socket if a client resets its connection before it is
accepted, and can't listen on a socket that an earlier process has used. Python's selector loop
takes only 512 sockets. Windows has no such limit, so this loop calls its `select` directly.
"""

from __future__ import annotations

import asyncio
import ctypes
import selectors
import signal
import sys
from collections.abc import Callable, Collection
from typing import Any, Final

assert sys.platform == "win32"

# Timers are due this much early. Python's own value may be 16 ms.
_CLOCK_RESOLUTION_S: Final = 1e-6
_WAIT_S_MAX: Final = 24 * 3600

_sockets: Final = ctypes.WinDLL("ws2_32", use_last_error=True)


def _socket_set(sockets: Collection[int]) -> ctypes.Array[ctypes.c_size_t]:
    """Return an fd_set, which is a count and then the sockets.

    Its size is rounded up, because ctypes keeps a type for each size.
    """
    made = (ctypes.c_size_t * (1 << len(sockets).bit_length()))()
    made[: len(sockets) + 1] = [len(sockets), *sockets]
    return made


class _Selector(selectors.SelectSelector):
    def _select(
        self,
        readers: Collection[int],
        writers: Collection[int],
        _: object,
        timeout: float | None = None,
    ) -> tuple[list[int], ...]:
        """Do what `select.select` does.

        There is always a reader, because the loop has a socket that wakes it.
        """
        # Windows reports failed connection attempts in the third set.
        sets = _socket_set(readers), _socket_set(writers), _socket_set(writers)
        wait_us = round(1e6 * (_WAIT_S_MAX if timeout is None else min(timeout, _WAIT_S_MAX)))
        if _sockets.select(0, *sets, (ctypes.c_long * 2)(*divmod(wait_us, 1_000_000))) < 0:
            raise ctypes.WinError(ctypes.get_last_error())
        readable, writable, failed = (found[1 : found[0] + 1] for found in sets)
        return readable, writable + failed, []


class Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        super().__init__(_Selector())
        self._clock_resolution = _CLOCK_RESOLUTION_S
        self._handlers_before: dict[int, Any] = {}

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        """Call `callback` on this loop when the signal arrives.

        Python runs a handler only when the main thread wakes up, so the signal also writes to the
        socket that wakes this loop.
        """
        signal.set_wakeup_fd(self._csock.fileno(), warn_on_full_buffer=False)  # type: ignore[attr-defined]
        self._handlers_before.setdefault(
            sig, signal.signal(sig, lambda *_: self.call_soon_threadsafe(callback, *args))
        )

    def close(self) -> None:
        while self._handlers_before:
            signal.signal(*self._handlers_before.popitem())
            signal.set_wakeup_fd(-1)
        super().close()
