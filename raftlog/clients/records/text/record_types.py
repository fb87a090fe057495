"""The records that `produce` sends and `consume` reads, inside raftlog."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeAlias

from raftlog.base.text.decimal_marks import DecimalMarks

Headers: TypeAlias = list[tuple[str, bytes | None]]

ANY_PARTITION: Final = -1
NOW: Final = 0  # With this timestamp, librdkafka uses the time of sending.


class Row(NamedTuple):
    """The texts of a row of a CSV by column, and the number of its first line."""

    cells: Mapping[str, str]
    line: int
    marks: DecimalMarks | None = None  # Shared by all rows of the file.
    key_column: str | None = None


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
