"""Downloads the copies of partitions into a folder. So each is checked before the archive is taken over, and is read from the store once."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.core.log.producers import ProducerStates
from raftlog.core.tiering.copies import Head
from raftlog.core.tiering.segments import RemoteName
from raftlog.environment import ObjectStore
from raftlog.errors import CorruptMessage, ObjectDamaged, UnsupportedForMessageFormat
from raftlog.ids import Offset
from raftlog.protocol.batches import iterate_batches, verify
from raftlog.restore.segments import Lineage
from raftlog.storage.archived_copies import read_batches
from raftlog.storage.markers import end_marker

AGES_MAX: Final = 256  # The offsets of a copy are divided into this many ranges.

_LENGTH: Final = struct.Struct(">I")


class Age(NamedTuple):
    """A range of a log. Each of its batches or segments counts with its newest timestamp, as it does for the retention."""

    end_offset: Offset
    oldest_ms: int
    newest_ms: int


@dataclass(frozen=True, slots=True)
class Download:
    """The batches of a copy. Each iteration yields them from the first on, several at a time. `producers` are as of their end."""

    head: Head
    path: Path
    first_offset: Offset  # Where the local log must begin.
    producers: ProducerStates
    ages: list[Age]

    def __iter__(self) -> Iterator[bytes]:
        with self.path.open("rb") as file:
            while length := file.read(_LENGTH.size):
                yield file.read(_LENGTH.unpack(length)[0])


class Downloads:
    def __init__(self, store: ObjectStore, folder: Path) -> None:
        self._store = store
        self._folder = folder
        self._done: dict[RemoteName, tuple[object, Download]] = {}

    async def get(self, name: RemoteName, head: Head, *, after: Lineage | None, is_kept: bool) -> Download:
        """Return the batches of a copy that follow some segments. Unless it `is_kept`, they are only checked. Raises StoreError, OSError."""
        request = head.stamp, None if after is None else after.last.id
        if name in self._done and self._done[name][0] == request:
            return self._done[name][1]
        self._done.pop(name, None)
        path = self._folder / f"{name.topic_id.hex}-{name.partition}"
        producers = ProducerStates() if after is None else after.producers()
        first_offset = start_offset = head.start_offset if after is None else after.last.end_offset
        ages, stride = dict[int, Age](), 1 + max(0, head.end_offset - start_offset) // AGES_MAX
        with path.open("wb") as file:
            async for part in read_batches(self._store, name, head):
                batches = []
                try:
                    for header, batch in iterate_batches(part):
                        if verify(batch).end_offset > start_offset:
                            first_offset = min(first_offset, header.base_offset)
                            batches.append(batch)
                            number, time_ms = header.end_offset // stride, header.max_timestamp_ms
                            _, oldest_ms, newest_ms = ages.get(number, (0, time_ms, time_ms))
                            ages[number] = Age(header.end_offset, min(oldest_ms, time_ms), max(newest_ms, time_ms))
                            if header.is_transactional:
                                producers.update(header, base_offset=header.base_offset, now_ms=0, marker=end_marker(header, batch))
                except (CorruptMessage, UnsupportedForMessageFormat) as error:
                    raise ObjectDamaged(f"the copy of {name} has a damaged batch: {error}") from None
                if is_kept and batches:
                    file.writelines((_LENGTH.pack(sum(map(len, batches))), *batches))
        self._done[name] = request, Download(head, path, first_offset, producers, list(ages.values()))
        return self._done[name][1]
