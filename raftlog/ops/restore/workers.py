"""Works on many objects or partitions, a limited number at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from raftlog.base.background import cancel_and_wait
from raftlog.clients.connection.progress import OnProgress, Progress

MANIFESTS_AT_ONCE: Final = 64
PARTITIONS_AT_ONCE: Final = 12  # Each may hold several MiB of records in memory.
REPORTS_MAX: Final = 500  # A step reports its progress about this many times at most.


async def for_each[Item](
    items: Sequence[Item],
    work: Callable[[Item], Awaitable[None]],
    *,
    at_once: int,
    text: str = "",
    on_progress: OnProgress = lambda _: None,
) -> None:
    """Call `work` for each item, `at_once` at a time. The first error cancels the other calls."""
    waiting = iter(items)
    done_count = 0

    async def work_on() -> None:
        nonlocal done_count
        for item in waiting:
            await work(item)
            done_count += 1
            if done_count % (1 + len(items) // REPORTS_MAX) == 0:
                on_progress(Progress(text, done_count, len(items)))

    workers = [asyncio.create_task(work_on()) for _ in range(min(at_once, len(items)))]
    try:
        await asyncio.gather(*workers)
    finally:
        await cancel_and_wait(workers)
