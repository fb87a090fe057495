"""The log of the registry: the topic `_schemas`, which all instances read and write.

Invariant: a decision is written only if it was made on the newest state. So ids are unique,
although the instances have no leader.

The instances use the broker's sequence check as a compare-and-set. All of them write as the same
idempotent producer, with an id that no cluster assigns. A write has these steps:

1. `catch_up` reads the log to its end, and returns the next sequence number (the "turn").
2. The caller decides on that state.
3. `append` sends the records with that sequence number. If another instance has written in the
   meantime, the number is taken, and the broker does not append them.
4. `append` reads the batch with that number back, and compares it with its own. The response is not
   enough, because the broker acknowledges a recently used sequence number as a duplicate.

The records of a decision are one batch. An instance that crashes has written all of them or none,
and no other instance waits for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from typing import Any, Final, NamedTuple

from raftlog.base.background import lasting
from raftlog.base.errors import (
    ApiError,
    InvalidProducerEpoch,
    MessageTooLarge,
    OffsetOutOfRange,
    OutOfOrderSequenceNumber,
    RaftlogError,
    UnknownTopicOrPartition,
)
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    SEQUENCE_END,
    BatchHeader,
    Record,
    iterate_batches,
    iterate_records,
)
from raftlog.base.protocol.compression import decompress_bounded
from raftlog.base.slices import in_slices
from raftlog.clients.registry.records import NOOP, Key, encode_key
from raftlog.clients.registry.state import State
from raftlog.clients.registry.topic import Topic
from raftlog.node.network.peers import PeerRefused, PeerUnreachable

PRODUCER_ID: Final = int.from_bytes(b"REGISTRY", "big")  # Clusters assign ids upwards from 0.
RECENT_MAX: Final = 64  # The number of batches whose digests are kept for `append`.
# The limit for one batch after decompression. No registry writes that much at once.
UNPACKED_BYTES_MAX: Final = 32 * 1024 * 1024
TIMEOUT_S: Final = 30.0
RETRY_PAUSE_S: Final = 0.05
OTHERS_WAIT_S: Final = 5.0  # How long to wait for another instance's batch to be committed.
SLICE_RECORDS: Final = 100

type Records = Sequence[tuple[bytes, bytes | None]]

_log = logging.getLogger(__name__)


class Turn(NamedTuple):
    """The producer epoch and sequence number of a batch, which order all writes."""

    epoch: int
    sequence: int


class SchemaLog:
    """Replays the topic into `state` in the background, and appends decisions to it."""

    def __init__(self, topic: Topic) -> None:
        self.topic = topic
        self.state = State()
        self._position: Offset = 0
        self._resets = 0  # How often the log was read again after a deletion or truncation.
        self._next = Turn(0, 0)
        self._recent_digests: dict[Turn, bytes] = {}
        self._advanced = asyncio.Event()
        self._reader: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Create the topic if it is missing, and read it. Raises RaftlogError."""
        await self._retried(self.topic.prepare)
        await self._retried(self.topic.check_policy)
        self._reader = asyncio.create_task(lasting(self._read, "reading the schemas"))
        await self.catch_up()

    async def close(self) -> None:
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.gather(self._reader, return_exceptions=True)
        self.topic.close()

    async def catch_up(self) -> Turn:
        """Wait until all earlier writes of all instances are replayed.

        Return the turn of the next write. Raises RaftlogError.
        """
        while True:
            resets = self._resets
            position = self._position
            end = await self._retried(self.topic.end)
            if end >= position:
                await self._wait(lambda end=end: self._position >= end, TIMEOUT_S)  # type: ignore[misc]
                return self._next
            # The log is shorter than what was read. Wait until the reader has reset the state.
            await self._wait(lambda before=resets: self._resets > before, TIMEOUT_S)  # type: ignore[misc]

    async def append(self, records: Records, turn: Turn) -> bool:
        """Append the records of a decision, and wait until they are read back.

        `turn` is the result of the `catch_up` before the decision.

        Return False if another instance was faster. Then nothing is written, and the decision must
        be made again. Raises RaftlogError.
        """
        # These errors usually mean that another instance has taken the turn. The log will show it.
        with contextlib.suppress(OutOfOrderSequenceNumber, InvalidProducerEpoch):
            await self._retried(
                lambda: self.topic.write(
                    records, producer_id=PRODUCER_ID, epoch=turn.epoch, sequence=turn.sequence
                )
            )
        try:
            await self._wait(lambda: self._next > turn, OTHERS_WAIT_S)
        except RaftlogError:
            # No batch has appeared at this turn, so the broker must expect another sequence.
            await self._begin_epoch(turn.epoch + 1)
            return False

        own = hashlib.sha256(b"".join(_digest(key, value) for key, value in records))
        return self._recent_digests.get(turn) == own.digest()

    async def _begin_epoch(self, epoch: int) -> None:
        """Start a new producer epoch, in which sequence numbers begin at 0.

        This is needed if the broker has forgotten the last sequence number, for example because the
        end of the log was lost. The first record is a NOOP, because a new epoch bypasses the
        compare-and-set. All records before it are replayed before the next decision.
        """
        _log.warning(
            "topic %s: the broker expects another sequence; epoch %d begins", self.topic.name, epoch
        )
        noop = [(encode_key(Key(NOOP)), None)]
        await self._retried(
            lambda: self.topic.write(noop, producer_id=PRODUCER_ID, epoch=epoch, sequence=0)
        )
        await self._wait(lambda: self._next.epoch >= epoch, TIMEOUT_S)

    async def _wait(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Wait until the reader has made a condition true. Raises RaftlogError on a timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._advanced.wait()
        except TimeoutError:
            raise RaftlogError(
                f"topic {self.topic.name} could not be read to its end in {timeout_s:g} s"
            ) from None

    async def _retried[Result](self, request: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Repeat a request while there is no leader, or no connection to it.

        Raises RaftlogError.
        """
        problem: RaftlogError | None = None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while True:
                    try:
                        return await request()
                    except PeerRefused:
                        raise
                    except (ApiError, PeerUnreachable) as error:
                        if isinstance(error, ApiError) and not error.retriable:
                            raise
                        problem = error
                    await asyncio.sleep(RETRY_PAUSE_S)
        except TimeoutError:
            raise RaftlogError(
                f"the cluster did not answer in {TIMEOUT_S:g} s: {problem or self.topic.name}"
            ) from None

    async def _read(self) -> None:
        """Follow the log. Start again if it was deleted, or if the position is out of range."""
        while True:
            try:
                batches = await self.topic.read(self._position)
            except UnknownTopicOrPartition:
                await self._retried(self.topic.prepare)
                self._reset(0)
            except OffsetOutOfRange:
                self._reset(await self._retried(self.topic.start))
            except (ApiError, PeerUnreachable) as error:
                _log.debug("reading again: %s", error)
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                await in_slices(self._apply(batches))

    def _reset(self, position: Offset) -> None:
        """Discard the state, and continue reading at `position`."""
        self.state = State()
        self._position = position
        self._next = Turn(0, 0)
        self._recent_digests.clear()
        self._resets += 1
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._advanced.set()
        self._advanced.clear()

    def _apply(self, batches: memoryview) -> Generator[None]:
        """Replay batches. Yield to the event loop after every SLICE_RECORDS records."""
        count = 0
        for header, batch in iterate_batches(batches):
            if header.end_offset <= self._position:
                continue
            digest = hashlib.sha256()
            for record in self._records(header, batch):
                digest.update(_digest(record.key, record.value))
                if record.offset >= self._position and record.key is not None:
                    self._replay(record.offset, record.key, record.value, record.timestamp_ms)
                count += 1
                if count % SLICE_RECORDS == 0:
                    yield
            # The turn advances only after the whole batch is replayed. A decision that was made on
            # a part of the batch therefore has an old turn, and is not written.
            if header.producer_id == PRODUCER_ID:
                self._advance_turn(header, digest.digest())
            self._position = header.end_offset
            self._wake_waiters()

    def _records(self, header: BatchHeader, batch: memoryview) -> Iterator[Record]:
        if header.is_control or not header.record_count:
            return
        try:
            if header.compression:
                # This only checks the size, before `iterate_records` decompresses the batch.
                decompress_bounded(
                    batch[HEADER_BYTES:], header.compression, size_bytes_max=UNPACKED_BYTES_MAX
                )
        except MessageTooLarge as error:
            _log.warning(
                "topic %s, offset %d is not a batch of a schema registry, and is left out: %s",
                self.topic.name,
                header.base_offset,
                error,
            )
            return
        yield from iterate_records(batch)

    def _replay(self, offset: Offset, key: bytes, value: bytes | None, timestamp_ms: int) -> None:
        try:
            self.state.replay(key, value, timestamp_ms)
        except (ValueError, RecursionError) as error:
            _log.warning(
                "topic %s, offset %d is not a record of a schema registry: %s",
                self.topic.name,
                offset,
                error,
            )

    def _advance_turn(self, header: BatchHeader, digest: bytes) -> None:
        """Remember the digest of a batch that an instance wrote, and compute the next turn."""
        self._recent_digests[Turn(header.producer_epoch, header.base_sequence)] = digest
        while len(self._recent_digests) > RECENT_MAX:
            del self._recent_digests[next(iter(self._recent_digests))]
        self._next = Turn(header.producer_epoch, (header.last_sequence + 1) % SEQUENCE_END)


def _digest(key: bytes | None, value: bytes | None) -> bytes:
    return b"".join(
        bytes(32) if part is None else hashlib.sha256(part).digest() for part in (key, value)
    )
