"""Writes one source topic into one target topic, in transactions that include the positions.

Each such copy has its own transactional id. So two mirrors fence each other exactly if they could
write the same records. After any error the producer is dropped. The next one fences it, which
commits or aborts its last transaction. Then the positions are read again.

A broker also answers "fenced" after a transaction has timed out, as in each long outage. So only a
newer `Claim` proves that another mirror has taken over.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from raftlog.base.codes import Code
from raftlog.base.ids import TopicName
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Transient, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.request_size import RequestSize
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.clients.records.text.record_types import Consumed
from raftlog.pipelines.jobs.runtime.work import Fenced
from raftlog.pipelines.jobs.runtime.writer import TransactionalWriter

from .positions import Claim, StoredPositions, TopicIds, encode_claim, encode_position
from .target import Chunk, LastRecord, Overtaken, Position
from .target_topics import existing_topics

RECORD_BYTES_MIN: Final = 16  # The assumed overhead of each record and each header.

# The claim and the positions of a copy from before its source or its target has moved.
type Inherited = tuple[Claim, dict[int, Position]]


class Destination(NamedTuple):
    """What a producer must know of the target topic. A change needs a new producer."""

    ids: TopicIds
    partition_count: int
    batch_bytes_max: int


class TopicWriter:
    """The writer of one copy. It can write after `fence` and `resume`, until an error.

    `write` may run in another thread than the rest. All methods raise ClientError.
    """

    def __init__(
        self, session: Session, stored: StoredPositions, *, source: TopicName, target: TopicName
    ) -> None:
        self.copy = f"{source}/{target}"
        self.claim: Claim | None = None  # The last one that this mirror has committed.
        self.destination: Destination | None = None  # None while it can't write.
        self.rewind_count = 0  # How often `resume` has found that the target has lost positions.
        self.inherited: Inherited | None = None  # Set only while this copy has no claim.
        self._session = session
        self._stored = stored
        self._source = source
        self._target = target
        self._lock = threading.Lock()
        self._writer: TransactionalWriter | None = None
        self._positions: dict[int, Position] = {}

    def check_claim(self) -> None:
        """Raise Fenced if another mirror has taken over from this one."""
        stored = self._stored.claim(self.copy)
        if self.claim and stored and stored.generation > self.claim.generation:
            raise Fenced(
                f"another mirror has taken over copying {self._source} into {self._target}, "
                "so this one ends. Nothing is lost"
            )

    def fence(self, destination: Destination) -> None:
        """End the transactions of all earlier producers of this copy."""
        advice = (
            f"raise max.message.bytes of {self._target}, "
            "with --topic-config unless the mirror has --into"
        )
        with self._lock, _of_one_topic():
            self.close()
            self._writer = TransactionalWriter(
                self._session,
                f"{self._stored.topic}/{self.copy}",
                (self._target, self._stored.topic),
                message_bytes_max=destination.batch_bytes_max,
                settings={"compression.type": "zstd"},
                advice={Code.MESSAGE_TOO_LARGE: advice},
            )

    def resume(self, destination: Destination) -> None:
        """Claim the copy. The stored positions must have been read to their end since `fence`."""
        self.check_claim()
        stored = self._stored.claim(self.copy)
        ids = destination.ids
        next_generation = stored.generation + 1 if stored else 1
        generation = self.claim.generation if self.claim else next_generation
        claim = Claim(ids, generation, None, restore=self._stored.restore)
        positions: Mapping[int, Position] = {}
        if stored and stored.ids == ids:
            claim = stored
        elif self.inherited is not None:
            earlier, positions = self.inherited
            claim = claim._replace(caught_up_ms=earlier.caught_up_ms, stop=earlier.stop)
        with self._lock:
            if not self.is_stored(self._positions):
                self.rewind_count += 1
            elif self.claim and self.claim.ids == ids:
                claim = self.claim  # The target may have lost only the claim.
            self._store_claim(claim._replace(generation=generation), positions)
            self._positions = {
                number: self._stored.position(self.copy, number, ids) for number in self._positions
            }
            self._positions |= positions
            self.destination = destination

    def position(self, partition: int) -> Position:
        with self._lock:
            return self._position(partition)

    def _position(self, partition: int) -> Position:
        ids = self._writable().ids
        if partition not in self._positions:
            self._positions[partition] = self._stored.position(self.copy, partition, ids)
        return self._positions[partition]

    def committed(self) -> dict[int, Position]:
        """Return the positions as of the last commit. This does not wait for a write."""
        return dict(self._positions)

    def is_stored(self, positions: dict[int, Position]) -> bool:
        """True if the stored positions, as far as they are read, have reached these."""
        return self.claim is None or all(
            self._stored.position(self.copy, number, self.claim.ids).offset >= position.offset
            for number, position in positions.items()
        )

    def change_claim(self, *, forgotten: Collection[int] = (), **fields: Any) -> None:
        """Store these fields of the claim, and forget the positions of some partitions."""
        with self._lock:
            self._writable()
            assert self.claim is not None
            # Even if the commit's result is lost, an earlier position is no loss of the target.
            positions = dict.fromkeys(forgotten, Position())
            self._positions |= positions
            self._store_claim(self.claim._replace(**fields), positions)

    def _store_claim(self, claim: Claim, positions: Mapping[int, Position]) -> None:
        with self._using_writer() as writer, writer.transaction() as produce:
            produce(self._stored.topic, encode_claim(claim), self.copy, partition=0)
            self._add_positions(produce, claim.ids, positions)
        self.claim = claim

    def _add_positions(
        self, produce: Callable[..., object], ids: TopicIds, positions: Mapping[int, Position]
    ) -> None:
        for number, position in positions.items():
            value = encode_position(ids, position)
            produce(self._stored.topic, value, f"{self.copy}/{number}", partition=0)

    def write(self, chunks: Sequence[Chunk], brokers: Brokers, size: RequestSize) -> None:
        """Append the chunks, in transactions that are small enough for the link."""
        with self._lock:
            for chunk in chunks:
                if chunk.start_offset != self._position(chunk.key.partition).offset:
                    raise Overtaken(f"the position of {chunk.key} has moved")

            records: list[Consumed] = []
            moved: dict[int, Position] = {}
            size_bytes = 0
            for chunk in chunks:
                number = chunk.key.partition
                last = self._positions[number].last
                record = None
                for record in _records_of(chunk):
                    records.append(record)
                    size_bytes += _size_of(record)
                    if size_bytes >= size.bytes_max:
                        moved[number] = Position(record.offset + 1, LastRecord.of(record))
                        with _timed(size, size_bytes):
                            self._commit(records, moved, brokers)
                        records = []
                        moved = {}
                        size_bytes = 0
                moved[number] = Position(
                    chunk.end_offset, LastRecord.of(record) if record else last
                )
            with _timed(size, size_bytes):
                self._commit(records, moved, brokers)

    def _commit(
        self, records: list[Consumed], moved: dict[int, Position], brokers: Brokers
    ) -> None:
        ids, partition_count, _ = self._writable()
        target = self._target
        with self._using_writer() as writer, writer.transaction() as produce:
            for record in records:
                # librdkafka replaces a timestamp of 0 with the current time. 1 is the nearest.
                time_ms = record.timestamp_ms or 1
                produce(
                    target,
                    record.value,
                    record.key,
                    record.partition % partition_count,
                    timestamp=time_ms,
                    headers=record.headers or None,
                )
            self._add_positions(produce, ids, moved)
            writer.flush()

            # librdkafka finds a topic by its name. A new topic of that name is copied from the
            # start, so it would get these records twice.
            found = existing_topics(brokers, [target]).get(target)
            if found is None or found.topic_id.hex != ids.target_topic_id:
                raise ClientError(f"{target} was deleted")
        self._positions |= moved

    def _writable(self) -> Destination:
        if (destination := self.destination) is None:
            raise Overtaken(f"the last transaction for {self._target} has failed")
        return destination

    @contextmanager
    def _using_writer(self) -> Iterator[TransactionalWriter]:
        """Drop the writer after any error."""
        if (writer := self._writer) is None:
            raise ClientError(f"the producer for {self._target} is closed")
        try:
            with _of_one_topic():
                yield writer
        except ClientError:
            self.close()
            raise

    def close(self) -> None:
        self.destination = None
        self._writer = None


@contextmanager
def _of_one_topic() -> Iterator[None]:
    """Keep a writer's transient error from counting as an outage, which would fail all topics."""
    try:
        yield
    except Unreachable as error:
        raise Transient(str(error)) from None


def _records_of(chunk: Chunk) -> Iterator[Consumed]:
    """Yield the wanted records. Only one batch is unpacked at a time. Raises ClientError."""
    offset = chunk.first_offset
    for header, batch in chunk.batches:
        yield from Batches(chunk.key, bytes(batch), offset).checked()
        offset = max(offset, header.end_offset)


def _size_of(record: Consumed) -> int:
    size_bytes = RECORD_BYTES_MIN + len(record.key or b"") + len(record.value or b"")
    for name, value in record.headers:
        size_bytes += RECORD_BYTES_MIN + len(name) + len(value or b"")
    return size_bytes


@contextmanager
def _timed(size: RequestSize, size_bytes: int) -> Iterator[None]:
    started_s = time.monotonic()
    try:
        yield
    finally:
        size.took(time.monotonic() - started_s, size_bytes=size_bytes)
