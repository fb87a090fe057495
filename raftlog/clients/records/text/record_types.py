"""The records that `produce` sends and `consume` reads, inside raftlog."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from operator import add
from types import MappingProxyType
from typing import Any, Final, NamedTuple, cast, final

from raftlog.base.text.decimal_marks import DecimalMarks
from raftlog.base.text.item_groups import flattened, groups_of

type Headers = list[tuple[str, bytes | None]]

ANY_PARTITION: Final = -1
NOW: Final = 0  # With this timestamp, librdkafka uses the time of sending.
CHUNK_RECORDS: Final = 256  # A sender looks for failures only between chunks.
CHUNK_VALUE_BYTES_MAX: Final = 4096  # On average, so that a chunk has about 1 MiB at most.


class Row(NamedTuple):
    """The texts of a row of a CSV by column, and the number of its first line."""

    cells: Mapping[str, str]
    line: int
    marks: DecimalMarks | None = None  # Shared by all rows of the file.
    key_column: str | None = None


@final
class Record(NamedTuple):
    """A record to produce."""

    key: bytes | None
    value: bytes | None
    headers: Headers
    partition: int = ANY_PARTITION
    timestamp_ms: int = NOW
    line: bytes = b""  # The input line. It is kept only if there is a rejects file.
    row: Row | None = None  # The row of a CSV that the value was made from.
    source: str = ""  # The topic that it was read from.
    # The parts ("key", "value") that are sent as they are, even with a registry.
    as_bytes: tuple[str, ...] = ()
    # Returns other schema ids and texts to try if the key or the value does not fit its schema.
    other_forms: Callable[[str], Iterable[tuple[Any, bytes]]] | None = None
    is_copy: bool = False  # If the topic lacks its partition, its key chooses one.
    is_decoded: bool = False  # It was read with a registry, from a topic with a schema.


@final
class Chunk(NamedTuple):
    """Records to produce that differ only in their keys and values. All have a key, or none."""

    first: Record
    keys: Sequence[bytes | None]
    values: Sequence[bytes]
    # The rows of a CSV also differ in their `row`. This yields their records, from an index on.
    rows_from: Callable[[int], Iterator[Record]] | None = None
    # Further records from a program's generator. Each may take any time, so none is read ahead.
    # Only a sender and `records` expect them.
    later: Iterator[tuple[None, bytes]] | None = None

    def records(self) -> Iterator[Record]:
        if self.rows_from is not None:
            return self.rows_from(0)
        rest = self.first[2:]
        # This takes half the time of `Record(…)`.
        return (tuple.__new__(Record, pair + rest) for pair in self.pairs())

    def pairs(self) -> Iterator[tuple[bytes | None, bytes | None]]:
        pairs = zip(self.keys, self.values, strict=True)
        return pairs if self.later is None else chain(pairs, self.later)

    def largest(self) -> tuple[int, Record]:
        """Return the first of the largest records, and its index."""
        sizes = list(map(len, self.values))
        if self.first.key is not None:
            keys = cast("Sequence[bytes]", self.keys)
            sizes = list(map(add, sizes, map(len, keys), strict=True))
        index = sizes.index(max(sizes))
        if self.rows_from is not None:
            return index, next(self.rows_from(index))
        return index, self.first._replace(key=self.keys[index], value=self.values[index])


type Part = Record | Chunk


def are_small(values: Sequence[bytes]) -> bool:
    """True if the values may go in chunks. Large ones go singly, so a failure stops them soon."""
    return sum(map(len, values)) <= CHUNK_VALUE_BYTES_MAX * len(values)


def records_in(parts: Iterable[Part]) -> Iterator[Record]:
    """Return the records of the parts, so that `parts_of` finds the chunks again."""
    return flattened(parts, lambda part: part.records() if isinstance(part, Chunk) else (part,))


def parts_of(records: Iterable[Record]) -> Iterator[Part]:
    """Return the records that are left, in chunks if they were read that way."""
    return groups_of(records)


class Consumed(NamedTuple):
    """A record that was consumed."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int | None
    key: bytes | None
    value: bytes | None
    headers: Headers
    # Why the key or the value could not be decoded, although it names a schema.
    key_problem: str = ""
    value_problem: str = ""
    # The parts ("key", "value") that name no schema, although their topic has one.
    plain: tuple[str, ...] = ()
    is_decoded: bool = False  # It was read with a registry, and it or its topic has a schema.


class WithAlternative(Consumed):
    """A decoded record with a second JSON form, which filters match too."""

    # Functions that return the second form of "key" and "value". Only a filter calls them.
    conversions: Mapping[str, Callable[[], bytes]] = MappingProxyType({})

    def alternative(self) -> Consumed:
        texts = {part: convert() for part, convert in self.conversions.items()}
        return self._replace(key=texts.get("key", self.key), value=texts.get("value", self.value))
