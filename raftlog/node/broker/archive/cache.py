"""An LRU cache of limited size, for objects from the store.

All callers that wait for a key share one load. The load finishes even if they are cancelled, so a
retry finds its result (KIP-1018). A cache that is not used any more returns its memory.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Final, NamedTuple

from raftlog.base.background import cancel_and_wait
from raftlog.base.errors import StoreError

# The concurrent loads in one lane. Each holds a block, or the indexes of a segment.
LOADS_MAX: Final = 32
PREFETCHES_MAX: Final = 24  # The rest of `LOADS_MAX` is reserved for loads that a caller awaits.
ENTRY_BYTES: Final = 500  # Counted for each entry besides its content.
# If the cache was not used for this long, or up to twice as long, it shrinks to KEPT_BYTES.
UNUSED_S: Final = 10.0
KEPT_BYTES: Final = 8 * 2**20

type Load[Value] = Callable[[], Awaitable[tuple[Value, int]]]
"""Returns a value and its size in bytes, or raises StoreError."""


class _Entry(NamedTuple):
    value: Any
    size_bytes: int  # With `ENTRY_BYTES`.


class Cache:
    """Values by key. The least recently used ones are evicted first.

    Each `lane` has its own limit of concurrent loads. A key must always use the same lane.
    """

    def __init__(self, size_bytes_max: int) -> None:
        self.size_bytes = 0
        self.size_bytes_max = size_bytes_max
        self._entries: OrderedDict[Hashable, _Entry] = OrderedDict()
        self._lanes: dict[str, dict[Hashable, asyncio.Task[Any]]] = defaultdict(dict)
        self._places: dict[str, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(LOADS_MAX)
        )
        self._was_used = False  # Since the timer was set.
        self._timer: asyncio.TimerHandle | None = None

    async def get[Value](self, key: Hashable, load: Load[Value], *, lane: str = "") -> Value:
        """Return the value of a key, which is loaded if necessary. Raises StoreError."""
        value: Value
        self._was_used = True
        if key in self._entries:
            self._entries.move_to_end(key)
            value = self._entries[key].value
            return value
        task = self._lanes[lane].get(key) or self._begin(key, load, lane)
        # Unlike `await task`, this does not cancel the load if the caller is cancelled.
        await asyncio.wait([task])
        if task.cancelled():
            raise StoreError("this broker is stopping")
        try:
            value = task.result()
        finally:
            # The task's error refers to this frame. That cycle would keep the blocks of all
            # callers.
            del task
        return value

    def prefetch(self, key: Hashable, load: Load[Any], *, lane: str = "") -> None:
        """Begin to load a key, unless many loads are under way."""
        if (
            key not in self._entries
            and key not in self._lanes[lane]
            and len(self._lanes[lane]) < PREFETCHES_MAX
        ):
            self._begin(key, load, lane)

    def peek(self, key: Hashable) -> Any:
        """Return the value of a key if it is there, else None."""
        return self._entries[key].value if key in self._entries else None

    def forget(self, key: Hashable) -> None:
        if key in self._entries:
            self.size_bytes -= self._entries.pop(key).size_bytes

    def demote(self, key: Hashable) -> None:
        """Evict this entry before all others, because its reader has finished with it."""
        if key in self._entries:
            self._entries.move_to_end(key, last=False)

    def _begin(self, key: Hashable, load: Load[Any], lane: str) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(self._load(key, load, lane))
        self._lanes[lane][key] = task
        # Retrieve the error. Otherwise asyncio logs it if no caller is waiting.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task

    async def _load[Value](self, key: Hashable, load: Load[Value], lane: str) -> Value:
        try:
            async with self._places[lane]:
                value, size_bytes = await load()
        finally:
            del self._lanes[lane][key]
        while self._entries and self.size_bytes + size_bytes + ENTRY_BYTES > self.size_bytes_max:
            self.forget(next(iter(self._entries)))
        self._entries[key] = _Entry(value, size_bytes + ENTRY_BYTES)
        self.size_bytes += size_bytes + ENTRY_BYTES
        if self._timer is None:
            self._watch_use()
        return value

    def _watch_use(self) -> None:
        self._was_used = False
        self._timer = asyncio.get_running_loop().call_later(UNUSED_S, self._shrink_if_unused)

    def _shrink_if_unused(self) -> None:
        self._timer = None
        if self._was_used:
            self._watch_use()
            return
        while self.size_bytes > KEPT_BYTES:
            self.forget(next(iter(self._entries)))

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        tasks = [task for loads in self._lanes.values() for task in loads.values()]
        await cancel_and_wait(tasks)
