"""The log of the registry, the topic `_schemas`, which all instances read and any may write to.

Instances agree by a compare-and-set. All write as the same idempotent producer, with a number that
no cluster gives to others. A batch has the sequence that follows the last one in the log. The
broker appends it only if no other instance has written since this one read, because then the
sequence is taken. So a decision is made on the newest state or not at all, and ids are unique,
without a leader among the instances. The records of a decision are one batch: an instance that dies
has written all of them or none, and nobody waits for it.

The broker answers a batch as a repeated one if its sequence was written lately. So the instance
looks into the log whose batch it was.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from raftlog.background import lasting
from raftlog.errors import (
    ApiError,
    InvalidProducerEpoch,
    MessageTooLarge,
    OffsetOutOfRange,
    OutOfOrderSequenceNumber,
    RaftlogError,
    UnknownTopicOrPartition,
)
from raftlog.ids import Offset
from raftlog.network.peers import PeerRefused, PeerUnreachable
from raftlog.protocol.batches import (
    HEADER_BYTES,
    SEQUENCE_END,
    BatchHeader,
    Record,
    iterate_batches,
    iterate_records,
)
from raftlog.protocol.compression import decompress_bounded
from raftlog.registry.records import NOOP, Key, encode_key
from raftlog.registry.state import State
from raftlog.registry.topic import Topic
from raftlog.slices import in_slices

PRODUCER_ID: Final = int.from_bytes(b"REGISTRY", "big")  # Clusters count up from 0.
RECENT_MAX: Final = 64  # Batches whose digests are kept to compare them.
# Per compressed batch. No registry writes that much at once.
UNPACKED_BYTES_MAX: Final = 32 * 1024 * 1024
TIMEOUT_S: Final = 30.0
RETRY_PAUSE_S: Final = 0.05
OTHERS_WAIT_S: Final = 5.0  # For the batch of another instance to be committed.
SLICE_RECORDS: Final = 100

Records: TypeAlias = Sequence[tuple[bytes, bytes | None]]
Result = TypeVar("Result")

_log = logging.getLogger(__name__)


class Turn(NamedTuple):
    """The place of a batch in the order of all writes."""

    epoch: int
    sequence: int


class SchemaLog:
    def __init__(self, topic: Topic) -> None:
        self.topic = topic
        self.state = State()
        self._position: Offset = 0
        self._beginnings = 0  # How often the log was deleted or cut off, so that it was read anew.
        self._next = Turn(0, 0)
        self._recent: dict[Turn, bytes] = {}
        self._advanced = asyncio.Event()
        self._reader: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Make the topic if it is missing, and read it. Raises RaftlogError."""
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
        """Wait until everything is read that any instance has written before this call.

        Return the turn of the next write.

        Raises RaftlogError.
        """
        while True:
            beginnings = self._beginnings
            position = self._position
            end = await self._retried(self.topic.end)
            if end >= position:
                await self._wait(lambda end=end: self._position >= end, TIMEOUT_S)  # type: ignore[misc]
                return self._next
            await self._wait(lambda before=beginnings: self._beginnings > before, TIMEOUT_S)  # type: ignore[misc]

    async def append(self, records: Records, turn: Turn) -> bool:
        """Append the records of a decision, and wait until they are read back.

        `turn` is from before the decision.

        Return False if another instance was faster. Then nothing is written, and the decision must
        be made again. Raises RaftlogError.
        """
        with contextlib.suppress(OutOfOrderSequenceNumber, InvalidProducerEpoch):
            await self._retried(
                lambda: self.topic.write(
                    records, producer_id=PRODUCER_ID, epoch=turn.epoch, sequence=turn.sequence
                )
            )
        try:
            await self._wait(lambda: self._next > turn, OTHERS_WAIT_S)
        except RaftlogError:
            await self._begin_epoch(turn.epoch + 1)
            return False
        return (
            self._recent.get(turn)
            == hashlib.sha256(b"".join(_digest(key, value) for key, value in records)).digest()
        )

    async def _begin_epoch(self, epoch: int) -> None:
        """Count the sequences anew, because the broker has forgotten the last one, for example with
        the end of the log.

        The first record says nothing. What was written before it is read before the next decision.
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
        """Raises RaftlogError."""
        try:
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._advanced.wait()
        except TimeoutError:
            raise RaftlogError(
                f"topic {self.topic.name} could not be read to its end in {timeout_s:g} s"
            ) from None

    async def _retried(self, request: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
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
        """Follow the log. Begin anew if it was deleted, or cut off behind this instance."""
        while True:
            try:
                batches = await self.topic.read(self._position)
            except UnknownTopicOrPartition:
                await self._retried(self.topic.prepare)
                self._forget(0)
            except OffsetOutOfRange:
                self._forget(await self._retried(self.topic.start))
            except (ApiError, PeerUnreachable) as error:
                _log.debug("reading again: %s", error)
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                await in_slices(self._apply(batches))

    def _forget(self, position: Offset) -> None:
        self.state, self._position, self._next = State(), position, Turn(0, 0)
        self._recent.clear()
        self._beginnings += 1
        self._advanced.set()
        self._advanced.clear()

    def _apply(self, batches: memoryview) -> Generator[None, None, None]:
        """Replay batches. Let others run after each hundred records."""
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
            if header.producer_id == PRODUCER_ID:
                self._note(header, digest.digest())
            self._position = header.end_offset
            self._advanced.set()
            self._advanced.clear()

    def _records(self, header: BatchHeader, batch: memoryview) -> Iterator[Record]:
        if header.is_control or not header.record_count:
            return
        try:
            if header.compression:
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

    def _note(self, header: BatchHeader, digest: bytes) -> None:
        self._recent[Turn(header.producer_epoch, header.base_sequence)] = digest
        while len(self._recent) > RECENT_MAX:
            del self._recent[next(iter(self._recent))]
        self._next = Turn(header.producer_epoch, (header.last_sequence + 1) % SEQUENCE_END)


def _digest(key: bytes | None, value: bytes | None) -> bytes:
    return b"".join(
        bytes(32) if part is None else hashlib.sha256(part).digest() for part in (key, value)
    )
