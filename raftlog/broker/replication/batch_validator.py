"""Validates sampled batches without holding the event loop. `core/log/sampling.py` chooses them.

A small batch is validated at once, while the loop's turn has time for it. Any other is decompressed
in a thread, and its records are read on the loop in steps. A thread that read them would hold the
GIL, and delay each system call of the loop.

A sampled batch is never changed, and is refused only if Kafka refuses it.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from raftlog.core.log.intake import OPENED_INLINE_BYTES_MAX, STORED_CONTENT_BYTES_MAX, SampledBatch
from raftlog.core.log.sampling import Sampler, opening_work
from raftlog.errors import ApiError, MessageTooLarge
from raftlog.protocol.produced_content import sampled_content
from raftlog.system.thread_pools import shared_pool

# Decompressed. Java's producer fills batches up to 16 KiB.
INLINE_CONTENT_BYTES_MAX: Final = 17 * 1024
TURN_WORK_MAX: Final = 4_000_000  # For all connections together: about 2 ms.
# Each of these batches is in memory decompressed, and takes one step in each turn.
STEPWISE_BATCHES_MAX: Final = 4
# A sample ends after this many records and headers. A kilobyte of zstd can have millions, and other
# connections would wait for seconds.
SAMPLED_ITEMS_MAX: Final = 200_000
# Threads that decompress and compress batches. They take CPU time from the event loop.
OPENERS_MAX: Final = 2

openers: Final = shared_pool("raftlog-opener", threads_max=OPENERS_MAX)


class BatchValidator:
    """Validates the sampled batches of all connections of a broker."""

    def __init__(self, *, opens_all: bool) -> None:
        self.opens_all = opens_all  # The setting `log.validate.all.batches`.
        self._turn_work = 0
        self._stepwise = asyncio.Semaphore(STEPWISE_BATCHES_MAX)

    def passes_at_once(self, sampled: SampledBatch, sampler: Sampler) -> bool:
        """Return True if the batch is valid, and that was quick to find. Else use `validate`."""
        intake, batch, header, now_ms = sampled
        codec = header.compression
        size_bytes_max = OPENED_INLINE_BYTES_MAX if codec else INLINE_CONTENT_BYTES_MAX
        if len(batch) > size_bytes_max or self._turn_work >= TURN_WORK_MAX:
            return False

        scan = intake.sample_scan(header, now_ms)
        content_bytes = INLINE_CONTENT_BYTES_MAX
        try:
            content = sampled_content(header, batch, size_bytes_max=content_bytes)
            if content is None:
                return False
            content_bytes = len(content)
            for _ in scan.steps(content):
                return False  # It needs more than one step.
            intake.check_records(scan, now_ms)
        except ApiError:
            return False
        finally:
            work = opening_work(codec, content_bytes=content_bytes, item_count=scan.item_count)
            self._spend(work)
        sampler.opened(codec, work)
        return True

    async def validate(self, sampled: SampledBatch, sampler: Sampler) -> None:
        """Validate a batch of any size.

        Raises MalformedBatch, InvalidTimestamp, and with `opens_all` MessageTooLarge.
        """
        intake, batch, header, now_ms = sampled
        codec = header.compression
        # An earlier batch of the same request may have been the sample.
        if not self.opens_all and sampler.skips(codec, len(batch)):
            return

        scan = intake.sample_scan(header, now_ms)
        content_bytes = STORED_CONTENT_BYTES_MAX
        async with self._stepwise:
            if self.passes_at_once(sampled, sampler):
                return
            content = await self._decompress(sampled)
            if content is not None:
                content_bytes = len(content)
                for _ in scan.steps(content):
                    if scan.item_count >= SAMPLED_ITEMS_MAX and not self.opens_all:
                        break
                    await asyncio.sleep(0)
        intake.check_records(scan, now_ms)
        sampler.opened(
            codec, opening_work(codec, content_bytes=content_bytes, item_count=scan.item_count)
        )

    async def _decompress(self, sampled: SampledBatch) -> bytes | None:
        """Return the batch's records, or None if it is to be stored without validation."""
        intake, batch, header, _ = sampled
        opens_all = self.opens_all
        size_bytes_max = STORED_CONTENT_BYTES_MAX
        if opens_all:
            size_bytes_max = max(size_bytes_max, intake.content_bytes_max)
        decompress = partial(sampled_content, header, batch, size_bytes_max=size_bytes_max)
        try:
            return await asyncio.get_running_loop().run_in_executor(openers(), decompress)
        except (MessageTooLarge, MemoryError):
            if opens_all:
                raise
            return None

    def _spend(self, work: int) -> None:
        if not self._turn_work:
            asyncio.get_running_loop().call_soon(self._begin_turn)
        self._turn_work += work

    def _begin_turn(self) -> None:
        self._turn_work = 0
