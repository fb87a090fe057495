"""Keeps track of the operations that wait for a disk, for `environment.Files`."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable

from raftlog.base.environment import DiskObserver, DiskWait


class DiskWaits:
    """The disk operations that are running in threads. Several threads may use this object."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._waits: dict[DiskWait, None] = {}
        self._observers: tuple[DiskObserver, ...] = ()

    def __reduce__(self) -> tuple[type[DiskWaits], tuple[Callable[[], float]]]:
        """The copy of a simulated disk has no operations under way, and no observers."""
        return DiskWaits, (self._now_s,)

    def current(self) -> list[DiskWait]:
        return list(self._waits.copy())

    def observe(self, observer: DiskObserver) -> Callable[[], None]:
        """See `Files.observe`."""

        def stop() -> None:
            self._observers = tuple(each for each in self._observers if each is not observer)

        self._observers += (observer,)
        return stop

    async def during[Result](
        self, work: Awaitable[Result], path: str, *, flushes: int = 0
    ) -> Result:
        """Await `work`, and list it as waiting for the disk until it ends.

        `flushes` is the number of flushes that the operation makes, one after the other.
        """
        wait = DiskWait(path)
        self._waits[wait] = None
        began_s = self._now_s()
        try:
            result = await work
        finally:
            del self._waits[wait]
        if flushes:
            self.note_flush(path, (self._now_s() - began_s) / flushes)
        return result

    def note_flush(self, path: str, duration_s: float) -> None:
        for observer in self._observers:
            observer.flushed(path, duration_s)


OS_WAITS = DiskWaits(time.perf_counter)  # For all files of this process.
