"""Lets the kernel run the syncs of one file, so that no thread of this process waits for them.

A thread costs three times the CPU time of the fdatasync itself, because the thread and the event
loop pass the interpreter's lock back and forth.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import threading
from collections.abc import Callable
from typing import Final

from raftlog.base.system.kernel_flush import KernelFlush

# Some kernels and file systems accept the request, and refuse it only in its result.
_REFUSALS: Final = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM})


class KernelSyncs:
    """Connects a `KernelFlush` to the running event loop."""

    def __init__(self, on_error: Callable[[OSError], None]) -> None:
        """`on_error` is called for each failed sync, even if its caller was cancelled.

        Raises OSError if the system can't run syncs in the background.
        """
        self._flush = KernelFlush()
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._ended: asyncio.Future[None] | None = None  # Set while a sync runs.
        self._is_closing = False
        self._has_synced = False
        self.refusal: OSError | None = None  # Set if a sync has ended without flushing anything.
        self._loop.add_reader(self._flush.ended_fd, self._collect)

    def begin(self, fd: int) -> asyncio.Future[None]:
        """Begin a sync, and return a future of its end. Raises OSError if the kernel refuses."""
        assert self._ended is None
        self._flush.begin(fd)
        self._ended = self._loop.create_future()
        return self._ended

    def _collect(self) -> None:
        error_number = self._flush.take_result()
        if error_number is None:
            return
        ended = self._ended
        assert ended is not None
        self._ended = None
        if not error_number:
            self._has_synced = True
        elif error_number in _REFUSALS and not self._has_synced:
            self.refusal = OSError(error_number, os.strerror(error_number))
        else:  # After a success, each error is the disk's. A second attempt would hide it.
            self._on_error(OSError(error_number, os.strerror(error_number)))
        if not ended.cancelled():
            ended.set_result(None)
        if self._is_closing:
            self._release()

    def close(self) -> None:
        """Release the kernel's resources, as soon as nobody waits for a sync."""
        self._is_closing = True
        if self._ended is None or self._ended.cancelled() or self._loop.is_closed():
            self._release()

    def _release(self) -> None:
        if not self._loop.is_closed():
            self._loop.remove_reader(self._flush.ended_fd)
        # A daemon, because it waits for a hung disk. Without a thread, the end of the process
        # releases the resources.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=self._flush.close, name="raftlog-sync", daemon=True).start()
