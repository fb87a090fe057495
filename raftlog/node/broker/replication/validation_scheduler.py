"""Schedules the validation of produced batches, so that it does not block the event loop.

A batch is validated at once if it is small, and the loop's turn has time for it. Any other
continues on the loop in steps. Threads run only the codecs.

A batch needs a *place* while a thread works on it, and while its decompressed records are in
memory. Huge batches have a place of their own, and no batch waits for a place while it holds
another. Clients take turns for a place. A batch whose records take long gives its place up for
those that wait, and is decompressed again when its turn has come.

Work is an estimate of CPU time, in nanoseconds on a core of 2 GHz. It is computed from the sizes
of batches, and never measured, so that a simulation repeats exactly.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import Any, Final

from raftlog.base import compiled
from raftlog.base.protocol.codec_calls import (
    COMPRESSED_INLINE_BYTES_MAX,
    DECOMPRESSED_INLINE_BYTES_MAX,
    CodecCall,
    is_tried_inline,
)
from raftlog.base.slices import others_run
from raftlog.base.system.thread_pools import shared_pool
from raftlog.node.broker.replication.shared_places import SharedPlaces
from raftlog.node.core.log.batch_validation import BatchValidation
from raftlog.node.core.log.intake import UnvalidatedBatch

BATCH_WORK: Final = 4000
ITEM_WORK: Final = 1100  # For a record, or for one of its headers.
COMPILED_ITEM_WORK: Final = 40
# For decompressing, by codec: for each byte of the input, and for each KiB of the output.
INPUT_BYTE_WORK: Final = (0, 25, 1, 1, 4)
KIB_WORK: Final = (0, 1500, 1000, 600, 1000)
COMPRESSED_BYTE_WORK: Final = 50  # For compressing, with the slower codecs.

# For the batches of all connections that are validated at once in one turn of the loop.
TURN_WORK_MAX: Final = 3_000_000
STEP_WORK: Final = 1_000_000  # For one batch in one turn.
STEPS_PER_TURN_MAX: Final = 3
# The large batches that are in memory decompressed, besides one that is huge: see `CodecCall`.
ORDINARY_PLACES: Final = 3
# While others wait, a batch keeps its place for this much work on its records, or for this many
# times the work of decompressing it.
PLACE_WORK_MIN: Final = 10_000_000
PLACE_WORK_FACTOR: Final = 3
# Threads that decompress and compress batches. They take CPU time from the event loop.
CODEC_THREADS_MAX: Final = 2

_codec_threads: Final = shared_pool("raftlog-opener", threads_max=CODEC_THREADS_MAX)


def codec_work(codec: int, input_bytes: int, content_bytes: int) -> int:
    """Return the work of decompressing a batch."""
    return input_bytes * INPUT_BYTE_WORK[codec] + content_bytes * KIB_WORK[codec] // 1024


class ValidationScheduler:
    """Schedules validation for all connections of a broker."""

    def __init__(self, *, validates_all: bool) -> None:
        self.validates_all = validates_all  # The setting `log.validate.all.batches`.
        self.item_work = COMPILED_ITEM_WORK if compiled.is_used() else ITEM_WORK
        self.steps = SharedPlaces(STEPS_PER_TURN_MAX)
        self.ordinary_places = SharedPlaces(ORDINARY_PLACES)
        self.huge_places = SharedPlaces(1)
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
        self._held: SharedPlaces | None = None  # The batch has one of these places.
        self._held_since_items = 0

    def try_at_once(self) -> bytes | None:
        """Return the batch as it is to be appended, or None if that needs `finish`."""
        if self._scheduler.turn_work < TURN_WORK_MAX:
            try:
                self._advance()
            finally:
                self._scheduler.spend_in_turn(self._work())
        return self._batch

    async def finish(self, client: Hashable) -> bytes:
        """Return the batch as it is to be appended. `client` identifies its sender."""
        steps = self._scheduler.steps
        try:
            while self._batch is None:
                if self._codec_call is not None:
                    await self._run_codec(self._codec_call, client)
                await steps.take(client)
                try:
                    await others_run()
                finally:
                    steps.give_back()
                self._advance()
                if self._batch is None and self._is_place_due():
                    await self._make_way(client)
        finally:
            self._give_place_back()
        return self._batch

    async def _run_codec(self, call: CodecCall[Any], client: Hashable) -> None:
        if self._held is None or call.is_huge:
            self._give_place_back()
            scheduler = self._scheduler
            places = scheduler.huge_places if call.is_huge else scheduler.ordinary_places
            await places.take(client)
            self._held = places
            self._held_since_items = self._validation.item_count
        await asyncio.get_running_loop().run_in_executor(_codec_threads(), call.run)

    def _give_place_back(self) -> None:
        if self._held is not None:
            self._held.give_back()
            self._held = None

    def _is_place_due(self) -> bool:
        """True if another batch waits for the place, and this one has had it long enough."""
        if self._held is None or not self._held.is_wanted:
            return False
        validation = self._validation
        header = validation.unvalidated.header
        opening_work = codec_work(header.compression, header.size_bytes, validation.content_bytes)
        work = (validation.item_count - self._held_since_items) * self._scheduler.item_work
        return work >= max(PLACE_WORK_MIN, PLACE_WORK_FACTOR * opening_work)

    async def _make_way(self, client: Hashable) -> None:
        call = self._validation.drop_content(is_huge=self._held is self._scheduler.huge_places)
        if call is not None:
            self._give_place_back()
            await self._run_codec(call, client)
            call.result()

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
        """Return the work on the event loop so far."""
        validation = self._validation
        header = validation.unvalidated.header
        work = validation.item_count * self._scheduler.item_work
        if validation.content_bytes and is_tried_inline(header):
            content_bytes = min(validation.content_bytes, DECOMPRESSED_INLINE_BYTES_MAX)
            work += codec_work(header.compression, header.size_bytes, content_bytes)
        if validation.compressed_bytes <= COMPRESSED_INLINE_BYTES_MAX:
            work += validation.compressed_bytes * COMPRESSED_BYTE_WORK
        return BATCH_WORK + work
