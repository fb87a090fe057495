"""A topic as a table: the one reader behind `raftlog.read`, SQL and files."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.progress import OnProgress, Progress
from raftlog.clients.connection.session import Session
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.schemas.declared_types import Place

from .columns import (
    ERROR,
    HEADERS,
    KEY,
    OF_RECORD,
    OFFSET,
    ORIGINAL_NAME,
    PARTITION,
    RAW_KEY,
    RAW_VALUE,
    TIMESTAMP,
    TIMESTAMP_TYPE,
    TOMBSTONE,
    UNDECODED,
    WHOLE_VALUE,
    distinct,
)
from .decoding import KEPT, Decoder, Reasons
from .formats.types import VALUE, item_width_max
from .late_values import ReadAgain
from .scan import Chunk, Offsets, Scanner, Topic, chunk_limits, count_of
from .split_keys import VERSIONS, last_in_partitions, latest_of, split_warning
from .traced_types import TracedType

# From the year 1 to 9999. Python and many databases support no other years.
TIMES_MS: Final = range(-62_135_596_800_000, 253_402_300_800_000)
NO_TIME: Final = -1
VERSIONS_PENDING_MIN: Final = 2**18  # The search for latest records thins out this many at once.


@dataclass(frozen=True)
class Cut:
    """The records to read: a selection by offset and by time.

    `since_ms` is inclusive and `until_ms` is exclusive. With `is_latest`, only the last selected
    record of each key is read, unless it is a tombstone. See split_keys.py.
    """

    offsets: Offsets
    since_ms: int | None = None
    until_ms: int | None = None
    is_latest: bool = False
    is_by_partition: bool = False  # If True, a key has a latest record in each of its partitions.


class TopicTable:
    """A topic with fixed end offsets and columns. It can be read repeatedly, and concurrently."""

    value_formats: Sequence[Any] = ()  # The parsed schemas of the values, if they are known.
    is_guessing = False  # True if reading may raise ReadAgain.
    may_lack_fields = False  # True if a field that is not in the sample gets no column.
    latest: LatestOffsets | None = None  # Known already if they were needed to choose the types.

    def __init__(
        self,
        session: Session,
        topic: Topic,
        *,
        keys: Decoder,
        values: Decoder,
        numbers: Mapping[Place, TracedType] = {},
    ) -> None:
        """`numbers` are the types with which SQL computes, for fields of text or JSON."""
        self.topic = topic
        # It gets the records, and what the decoder has made of their values.
        self.on_decoded: Callable[[pa.RecordBatch, list[pa.Array], Reasons], object] | None = None
        self._numbers = numbers
        self._session = session
        self._keys = keys
        self._values = values
        self._fields = distinct(values.type.names, reserved=OF_RECORD)

        fields = []
        for name, field in zip(self._fields, values.type, strict=True):
            marks = {ORIGINAL_NAME: field.name} if values.has_fields else {WHOLE_VALUE: "true"}
            # Only a renamed column, or one named `value`, is ambiguous for the writer.
            needs_marks = name == VALUE or name != field.name
            fields.append(pa.field(name, field.type, metadata=marks if needs_marks else None))
        own = dict(zip(UNDECODED.names, UNDECODED.types, strict=True))
        own |= {
            KEY: keys.type[0].type,
            ERROR: pa.string(),
            RAW_KEY: pa.binary(),
            RAW_VALUE: pa.binary(),
        }
        self.schema = pa.schema([*fields, *((name, own[name]) for name in OF_RECORD)])

        width = max(item_width_max(keys.type), item_width_max(values.type))
        self.rows_max, self.part_bytes = chunk_limits(len(self.schema), width)

    @property
    def traced_types(self) -> dict[Place, TracedType]:
        """The types with which SQL computes, for fields of text or JSON."""
        names = dict(zip(self._values.type.names, self._fields, strict=True))
        return {(names[at[0]], *at[1:]): each for at, each in self._numbers.items()}

    def chunks(self, cut: Cut, events: Events, *, is_decoded: bool = True) -> Generator[Chunk]:
        """Yield the rows in the order of each partition.

        If not `is_decoded`, they have only the columns UNDECODED. Raises ClientError.
        """
        rows_max = self.rows_max
        part_bytes = self.part_bytes if is_decoded else None
        with closing(Scanner(self._session, self.topic, events)) as scanner:

            def selected() -> Iterator[Chunk]:
                scanned = scanner.chunks(cut.offsets, rows_max=rows_max, part_bytes=part_bytes)
                return (Chunk(within(raw, cut), offsets) for raw, offsets in scanned)

            chunks = selected()
            if cut.is_latest:
                latest = self.latest
                if latest is None or latest.cut != cut:
                    latest = LatestOffsets(cut, selected())
                chunks = latest.chunks(chunks, self.topic.name, events)
            for raw, offsets in chunks:
                if is_decoded:
                    yield Chunk(self.decoded(raw), offsets)
                else:
                    yield Chunk(pa.record_batch(undecoded(raw), schema=UNDECODED), offsets)

    def decoded(self, raw: pa.RecordBatch) -> pa.RecordBatch:
        """Return one row for each record of a Scanner. Raises ClientError."""
        (keys,), key_problems = self._keys.decode(raw)
        values, value_problems = self._values.decode(raw)
        if self.on_decoded is not None:
            self.on_decoded(raw, values, value_problems)
        times_ms = raw["timestamp_ms"].to_numpy()
        odd_times = np.flatnonzero(~_has_time(times_ms) & (times_ms != NO_TIME)).tolist()
        time_problems = {
            row: f"{times_ms[row]} is not within the years 1 to 9999" for row in odd_times
        }

        reasons: dict[int, list[str]] = {}
        for part, problems in (
            ("key", key_problems),
            ("value", value_problems),
            ("timestamp", time_problems),
        ):
            for row, problem in problems.items():
                if problem is not KEPT:
                    reasons.setdefault(row, []).append(f"the {part} {problem}")
        texts = [
            "; ".join(reasons[row]).encode(errors="backslashreplace") if row in reasons else None
            for row in range(len(raw) if reasons else 0)
        ]

        columns = dict(zip(self._fields, values, strict=True)) | undecoded(raw)
        columns |= {
            KEY: keys,
            ERROR: pa.array(texts, pa.string()) if reasons else pa.nulls(len(raw), pa.string()),
            RAW_KEY: _only(raw["key"], key_problems),
            RAW_VALUE: _only(raw["value"], value_problems),
        }
        return pa.record_batch([columns[name] for name in self.schema.names], schema=self.schema)


def undecoded(raw: pa.RecordBatch) -> dict[str, pa.Array]:
    times_ms = raw["timestamp_ms"].to_numpy()
    times = pa.array(times_ms * 1000, mask=~_has_time(times_ms)).view(TIMESTAMP_TYPE)
    return {
        PARTITION: raw["partition"],
        OFFSET: raw["offset"],
        TIMESTAMP: times,
        HEADERS: raw["headers"],
        TOMBSTONE: raw["value"].is_null(),
    }


def _only(data: pa.BinaryArray, problems: Reasons) -> pa.BinaryArray:
    """Return the bytes of the rows that have a problem, and null for the others."""
    is_null = np.ones(len(data), bool)
    is_null[list(problems)] = False
    return data.take(pa.array(np.arange(len(data)), mask=is_null))


def _has_time(times_ms: np.ndarray) -> np.ndarray:
    return (times_ms != NO_TIME) & (times_ms >= TIMES_MS.start) & (times_ms < TIMES_MS.stop)


def within(raw: pa.RecordBatch, cut: Cut) -> pa.RecordBatch:
    """Filter by time. Each record is checked, because timestamps need not be in order."""
    if cut.since_ms is None and cut.until_ms is None:
        return raw
    times_ms = raw["timestamp_ms"].to_numpy()
    since_ms = TIMES_MS.start if cut.since_ms is None else cut.since_ms
    until_ms = TIMES_MS.stop if cut.until_ms is None else cut.until_ms
    return raw.filter(_has_time(times_ms) & (times_ms >= since_ms) & (times_ms < until_ms))


class LatestOffsets:
    """Selects the latest record of each key, and all records without a key.

    A first pass finds the offset of each key, so only the keys have to be in memory.
    """

    def __init__(self, cut: Cut, chunks: Iterable[Chunk]) -> None:
        self.cut = cut
        latest = latest_of(_versions_in(within(raw, cut) for raw, _ in chunks))
        self._has_split_keys = len(latest.outdated) > 0
        rows = latest.all_rows if cut.is_by_partition else latest.current
        partitions = rows["partition"].to_numpy()
        offsets = rows["offset"].to_numpy()
        self._sorted = {
            partition: np.sort(offsets[partitions == partition])
            for partition in np.unique(partitions).tolist()
        }
        self.key_count = len(rows)

    def select(self, raw: pa.RecordBatch) -> pa.RecordBatch:
        """Return those of the records that a reader of the cut gets."""
        partitions = raw["partition"].to_numpy()
        is_last = raw["key"].is_null().to_numpy(zero_copy_only=False)
        for partition in self._sorted.keys() & np.unique(partitions).tolist():
            rows = partitions == partition
            offsets = raw["offset"].to_numpy()[rows]
            last = self._sorted[partition]
            is_last[rows] |= last.take(last.searchsorted(offsets), mode="clip") == offsets
        return within(raw.filter(is_last), self.cut)

    def chunks(self, chunks: Iterable[Chunk], topic: str, events: Events) -> Iterator[Chunk]:
        """Select from a later pass, or raise ClientError if a last record is gone meanwhile."""
        if self._has_split_keys:
            events.warn(split_warning(topic, is_merged=not self.cut.is_by_partition))
        missing = self.key_count
        for raw, offsets in chunks:
            found = self.select(raw)
            missing -= len(found) - found["key"].null_count
            yield Chunk(found, offsets)

        if missing:
            raise ClientError(
                f"{topic}: {missing:,} keys are missing, because compaction "
                "has replaced their records with newer ones meanwhile; read again"
            )


def _versions_in(batches: Iterable[pa.RecordBatch]) -> pa.Table:
    """Return the versions of the records that have a key, without most of the replaced ones."""
    schema = VERSIONS.append(pa.field("offset", pa.int64()))
    parts = [schema.empty_table()]
    pending_count = 0
    for raw in batches:
        versions = raw.append_column("is_row", raw["value"].is_valid()).select(schema.names)
        parts.append(pa.table(versions.filter(raw["key"].is_valid())).cast(schema))
        pending_count += len(raw)
        # The memory follows the number of keys, and each version is sorted only a few times.
        if pending_count > max(len(parts[0]), VERSIONS_PENDING_MIN):
            parts = [last_in_partitions(pa.concat_tables(parts))]
            pending_count = 0
    return pa.concat_tables(parts)


class Misfits:
    """Counts the records of one scan that do not fit their columns."""

    def __init__(self, topic: str) -> None:
        self.count = 0
        self._topic = topic
        self._first = ""
        self._columns = ERROR

    def add(self, batch: pa.RecordBatch) -> None:
        if ERROR not in batch.schema.names:
            return
        count = len(batch) - batch[ERROR].null_count
        if count and not self._first:
            misfits = batch.select([PARTITION, OFFSET, ERROR]).filter(batch[ERROR].is_valid())
            (row,) = misfits[:1].to_pylist()
            if RAW_KEY in batch.schema.names:
                self._columns = f"{ERROR}, {RAW_KEY} and {RAW_VALUE}"
            self._first = f"partition {row[PARTITION]}, offset {row[OFFSET]}: {row[ERROR]}"
        self.count += count

    def __str__(self) -> str:
        records = "1 record does" if self.count == 1 else f"{self.count:,} records do"
        return (
            f"{self._topic}: {records} not fit the columns; see {self._columns}. "
            f"The first is in {self._first}"
        )


def progress_of(topic: Topic, completed: int, total: int) -> Progress:
    return Progress(f"reading {topic.name}: {completed:,} of {total:,} offsets …", completed, total)


def batches_of(
    table: TopicTable, cut: Cut, events: Events, progress: OnProgress = lambda report: None
) -> Generator[pa.RecordBatch]:
    """Yield the rows, and warn at the end if some do not fit. Raises ClientError."""
    misfits = Misfits(table.topic.name)
    completed = 0
    total = count_of(cut.offsets)
    try:
        with closing(table.chunks(cut, events)) as chunks:
            for batch, offsets in chunks:
                misfits.add(batch)
                completed += count_of(offsets)
                progress(progress_of(table.topic, completed, total))
                if len(batch):
                    yield batch
    except ReadAgain:
        misfits.count = 0  # The next attempt counts them again.
        raise
    finally:
        if misfits.count:
            events.warn(str(misfits))
