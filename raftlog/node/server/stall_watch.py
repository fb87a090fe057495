"""A thread that notices when the event loop stalls, for example in a call to a hung disk.

In each tick, the thread puts a callback into the loop's queue. The loop is stalled for as long as
that callback has not run. Meanwhile the thread samples where the loop waits, for the LoopWatch, and
lets the StallGuard act.

Time is counted in ticks of this thread. So a pause of the whole process is no stall.

The thread must not wait for a disk. It imports nothing, and another thread writes its log lines.
There is one exception: a login with OAUTHBEARER may read the token file.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final

from raftlog.base.background import BackgroundTasks, lasting
from raftlog.base.system.loops import new_loop
from raftlog.base.system.threads import waits_in_call
from raftlog.node.core.progress import PROBE_AFTER_MS, TICK_MS
from raftlog.node.server.metrics.loop_watch import LoopWatch, describe
from raftlog.node.server.stall_guard import StallGuard

_TICK_S: Final = TICK_MS / 1000


@dataclass(slots=True)
class _Ping:
    """One callback in the queue of the watched loop."""

    is_answered: bool = False
    # The function that the loop was waiting in, for each tick in which it was waiting.
    waits: list[str] = field(default_factory=list)


class StallWatch:
    """Watches the running event loop from another thread, as a context manager."""

    def __init__(self, loop_watch: LoopWatch, guard: StallGuard) -> None:
        self._loop_watch = loop_watch
        self._guard = guard
        self._watched_loop = asyncio.get_running_loop()
        self._watched_thread = threading.current_thread()
        self._thread = threading.Thread(target=self._run, name="stall-watch", daemon=True)
        self._log_writer = ThreadPoolExecutor(1, "stall-log")  # Its thread starts on demand.

    def __enter__(self) -> StallWatch:
        self._own_loop = new_loop()
        self._task = self._own_loop.create_task(lasting(self._watch, "watching the event loop"))
        for handler in logging.root.handlers:
            handler.addFilter(self._divert)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._own_loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join()
        self._log_writer.shutdown(wait=False)
        for handler in logging.root.handlers:
            handler.removeFilter(self._divert)

    def _divert(self, record: logging.LogRecord) -> bool:
        """Filter the log, so that the thread waits neither for the file nor for its lock."""
        if threading.current_thread() is not self._thread:
            return True
        # Lines about the connections of the probes could pile up for as long as the disk hangs.
        if not record.name.startswith("raftlog.node.network."):
            self._log_writer.submit(logging.root.handle, record)
        return False

    def _run(self) -> None:
        with contextlib.closing(self._own_loop), contextlib.suppress(asyncio.CancelledError):
            self._own_loop.run_until_complete(self._task)

    async def _watch(self) -> None:
        while True:
            ping = _Ping()
            self._watched_loop.call_soon_threadsafe(self._answer, ping)
            await self._sample_until_answered(ping, until_ms=PROBE_AFTER_MS)
            if not ping.is_answered:
                await self._guard_until_answered(ping)

    async def _guard_until_answered(self, ping: _Ping) -> None:
        tasks = BackgroundTasks()
        tasks.spawn(self._guard.run(is_stalled=lambda: not ping.is_answered))
        try:
            await self._sample_until_answered(ping, until_ms=math.inf)
        finally:
            tasks.cancel()
            await tasks.wait()

    async def _sample_until_answered(self, ping: _Ping, *, until_ms: float) -> None:
        """Sample the loop in each tick, until it has answered or has stalled for this long."""
        stalled_ms = 0
        while stalled_ms < until_ms:
            began_s = time.monotonic()
            cpu_began_s = time.process_time()
            await asyncio.sleep(_TICK_S)
            if ping.is_answered:
                return
            # After a late tick, this thread has not run either, and knows nothing.
            if time.monotonic() - began_s < 2 * _TICK_S:
                stalled_ms += TICK_MS
                self._sample(ping, cpu_share=(time.process_time() - cpu_began_s) / _TICK_S)

    def _sample(self, ping: _Ping, *, cpu_share: float) -> None:
        thread = self._watched_thread
        assert thread.ident is not None
        assert thread.native_id is not None
        if waits_in_call(thread.native_id, cpu_share=cpu_share):
            # Equal names share their memory, because a disk may hang for days.
            ping.waits.append(sys.intern(describe(sys._current_frames().get(thread.ident))))

    def _answer(self, ping: _Ping) -> None:
        ping.is_answered = True
        # A single sample may have met a short call at the end of a long computation.
        if len(ping.waits) > 1:
            self._loop_watch.note_wait(ping.waits.copy(), sample_s=_TICK_S)
