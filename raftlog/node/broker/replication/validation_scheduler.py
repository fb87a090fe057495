"""Schedules the validation of produced batches, so that it does not block the event loop.

A batch is validated at once if it is small, and the loop's turn has time for it. Any other
continues on the loop in steps. Threads run only the codecs.

Work is an estimate of CPU time, in nanoseconds on a core of 2 GHz. It is computed from the sizes
of batches, and never measured, so that a simulation repeats exactly.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import Any, Final

from raftlog.base import compiled
from raftlog.base.protocol.codec_calls import CodecCall
from raftlog.base.slices import Turns
from raftlog.base.system.thread_pools import shared_pool
from raftlog.node.core.log.batch_validation import BatchValidation
from raftlog.node.core.log.intake import UnvalidatedBatch

BATCH_WORK: Final = 4000
ITEM_WORK: Final = 1100  # For a record, or for one of its headers.
COMPILED_ITEM_WORK: Final = 40
KIB_WORK: Final = (0, 3000, 1000, 600, 1500)  # For decompressing a KiB of records, by codec.

# For the batches of all connections that are validated at once in one turn of the loop.
TURN_WORK_MAX: Final = 3_000_000
STEP_WORK: Final = 1_000_000  # For one batch in one turn.
STEPS_PER_TURN_MAX: Final = 3
# The large batches that are in memory decompressed. At most one of them is huge: see `CodecCall`.
DECOMPRESSED_BATCHES_MAX: Final = 4
# Threads that decompress and compress batches. They take CPU time from the event loop.
CODEC_THREADS_MAX: Final = 2

_codec_threads: Final = shared_pool("raftlog-opener", threads_max=CODEC_THREADS_MAX)


def codec_work(codec: int, content_bytes: int) -> int:
    """Return the work of decompressing records of this size."""
    return content_bytes * KIB_WORK[codec] // 1024


class ValidationScheduler:
    """Schedules validation for all connections of a broker."""

    def __init__(self, *, validates_all: bool) -> None:
        self.validates_all = validates_all  # The setting `log.validate.all.batches`.
        self.item_work = COMPILED_ITEM_WORK if compiled.is_used() else ITEM_WORK
        self.turns = Turns(STEPS_PER_TURN_MAX)
        self.memory = asyncio.Semaphore(DECOMPRESSED_BATCHES_MAX)
        self.huge_memory = asyncio.Lock()
        self.turn_work = 0

    def begin(self, unvalidated: UnvalidatedBatch) -> ScheduledValidation:
        return ScheduledValidation(self, BatchValidation(unvalidated))

    def spend_in_turn(self, work: int) -> None:
        if not self.turn_work:
            asyncio.get_running_loop().call_soon(self._begin_turn)
        self.turn_work += work

    def _begin_turn(self) -> None:
        self.turn_work = 0


class ScheduledValidation:
    """Drives the steps of one `BatchValidation`. Both public methods raise what these raise."""

    def __init__(self, scheduler: ValidationScheduler, validation: BatchValidation) -> None:
        self._scheduler = scheduler
        self._validation = validation
        self._batch: bytes | None = None  # The result.
        self._codec_call: CodecCall[Any] | None = None  # The next step needs its result.

    def try_at_once(self) -> bytes | None:
        """Return the batch as it is to be appended, or None if that needs `finish`."""
        if self._scheduler.turn_work < TURN_WORK_MAX:
            try:
                self._advance()
            finally:
                self._scheduler.spend_in_turn(self._work())
        return self._batch

    async def finish(self) -> bytes:
        """Return the batch as it is to be appended."""
        scheduler = self._scheduler
        has_memory = False
        async with AsyncExitStack() as stack:
            while self._batch is None:
                if self._codec_call is not None:
                    if not has_memory:
                        has_memory = True
                        await stack.enter_async_context(scheduler.memory)
                    if self._codec_call.is_huge:
                        await stack.enter_async_context(scheduler.huge_memory)
                    loop = asyncio.get_running_loop()
                    await loop.run_in_executor(_codec_threads(), self._codec_call.run)
                await scheduler.turns.wait()
                self._advance()
        return self._batch

    def _advance(self) -> None:
        """Take steps until STEP_WORK is done, a codec needs a thread, or the batch is ready."""
        work_max = self._work() + STEP_WORK
        try:
            self._codec_call = None
            while self._codec_call is None and self._work() < work_max:
                self._codec_call = next(self._validation.steps)
        except StopIteration as stop:
            self._batch = stop.value

    def _work(self) -> int:
        """Return the work so far."""
        validation = self._validation
        codec = validation.unvalidated.header.compression
        scan_work = BATCH_WORK + validation.item_count * self._scheduler.item_work
        return scan_work + codec_work(codec, validation.content_bytes)
