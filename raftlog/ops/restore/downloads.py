"""Downloads a range of a log into a folder.

The download comes before the takeover of the archive, so that damage is found while nothing has
changed yet. The second plan and all replicas reuse the file, so the store is read only once.

Each offset comes from the first source that has it intact. If no source has it, the log gets a hole
and continues after it.

A transaction that may reach into a hole is aborted, so that none is committed in part. Its records
before the hole are aborted in the hole, if that has room for a marker. All others are aborted at
their producer's next marker.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ObjectDamaged, ObjectMissing
from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset, ProducerId
from raftlog.base.protocol.batches import EPOCH_END, BatchHeader, parse_header, patch
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.core.archive.objects import LOG, Manifest
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.segments.markers import end_marker
from raftlog.ops.restore.segments import Lineage
from raftlog.ops.restore.sources import (
    Batch,
    Source,
    WrongChecksum,
    read_whole,
    salvage,
    salvage_changed,
)
from raftlog.ops.restore.transactions import abort_markers

AGES_MAX: Final = 256  # The offsets of a download are divided into this many ranges.
OBJECT_BYTES_MAX: Final = 2**31  # The largest possible segment.

_LENGTH: Final = struct.Struct(">I")


class Age(NamedTuple):
    """The oldest and the newest timestamp in a range of a log.

    Each batch or segment counts with its largest timestamp, as it does for retention.
    """

    end_offset: Offset
    oldest_ms: int
    newest_ms: int


class Wanted(NamedTuple):
    """A range of a log, and where it may be found.

    `spares` returns more sources, which are needed only after damage.
    """

    start_offset: Offset
    end_offset: Offset
    epochs: EpochCache
    sources: Sequence[Source]  # The better ones come first.
    spares: Callable[[], Awaitable[Sequence[Source]]]
    after: Lineage | None  # The remote segments that lead up to the range.


@dataclass(slots=True, kw_only=True)
class Download:
    """The downloaded batches of a range.

    Each iteration reads the file from its start, and yields several batches at a time. `producers`
    is the producer state after the last batch.
    """

    path: Path
    first_offset: Offset  # Where the local log must begin.
    end_offset: Offset
    producers: ProducerStates
    ages: list[Age] = field(default_factory=list)
    used: list[Source] = field(default_factory=list)
    whole_keys: set[str] = field(default_factory=set)  # These objects were read without damage.
    holes: list[range] = field(default_factory=list)  # The last one may begin at `end_offset`.
    aborted_count: int = 0  # The transactions that may reach into a hole.
    problems: list[str] = field(default_factory=list)

    def __iter__(self) -> Iterator[bytes]:
        with self.path.open("rb") as file:
            while length := file.read(_LENGTH.size):
                yield file.read(_LENGTH.unpack(length)[0])


class _RankedSource(NamedTuple):
    rank: int  # A lower rank is better.
    source: Source


class Downloads:
    """The downloads of all partitions. Each is reused while its range and sources stay the same."""

    def __init__(self, store: ObjectStore, folder: Path, *, suffix: str = "") -> None:
        """The names of the files end with `suffix`."""
        self._store = store
        self._folder = folder
        self._suffix = suffix
        self._done: dict[ArchiveName, tuple[object, Download]] = {}
        self._whole: set[str] = set()  # These objects were read without damage.

    async def get(self, name: ArchiveName, wanted: Wanted, *, is_kept: bool) -> Download:
        """Return the batches of a range.

        Without `is_kept`, the batches are checked but not stored. Raises StoreError, OSError.
        """
        request = (wanted.start_offset, wanted.end_offset, tuple(wanted.sources))
        former_request, download = self._done.pop(name, (None, None))
        if download is None or download.problems or former_request != request:
            path = self._folder / f"{name.topic_id.hex}-{name.partition}{self._suffix}"
            with path.open("wb") as file:
                download = await _Downloader(
                    self._store, wanted, path, file if is_kept else None
                ).run()
        self._done[name] = (request, download)
        self._whole |= download.whole_keys
        return download

    async def check(self, wanted: Wanted) -> Download:
        """Return only the holes and the problems of a range. Raises StoreError."""
        downloader = _Downloader(self._store, wanted, self._folder, None, skipped=self._whole)
        download = await downloader.run()
        self._whole |= download.whole_keys
        return download


class _Downloader:
    def __init__(
        self,
        store: ObjectStore,
        wanted: Wanted,
        path: Path,
        file: BinaryIO | None,
        *,
        skipped: Container[str] = (),
    ) -> None:
        producers = ProducerStates() if wanted.after is None else wanted.after.producers()
        self._result = Download(
            path=path,
            first_offset=wanted.start_offset,
            end_offset=wanted.start_offset,
            producers=producers,
        )
        self._store = store
        self._wanted = wanted
        self._file = file
        self._skipped = skipped  # These objects count as whole without a read.
        self._offset = wanted.start_offset  # Each lower offset is written, or is in a hole.
        self._ages: dict[int, Age] = {}
        self._last_epoch = (
            NO_LEADER_EPOCH if wanted.after is None else wanted.after.epochs.latest_epoch
        )
        # The sources that start after `_offset`. The one that starts next is last in the list.
        self._ahead: list[_RankedSource] = []
        self._begun: list[_RankedSource] = []  # The sources that start at or before `_offset`.
        self._source_count = 0
        self._failed: set[Source] = set()
        self._changed: dict[Source, Manifest] = {}  # Those that have failed with a wrong checksum.
        self._has_spares = False
        self._is_after_hole = False  # No batch has been written since the last hole.
        self._must_abort: set[ProducerId] = set()  # Their next marker becomes an abort marker.
        self._seen: set[ProducerId] = set()  # They have a transactional batch after the last hole.
        # Their transaction was open at a hole, and they have had no batch since.
        self._interrupted: set[ProducerId] = set()

    async def run(self) -> Download:
        self._add_sources(self._wanted.sources)
        while self._offset < self._wanted.end_offset:
            await self._advance()
        self._result.ages = list(self._ages.values())
        return self._result

    def _add_sources(self, sources: Sequence[Source]) -> None:
        self._ahead += (
            _RankedSource(rank, source) for rank, source in enumerate(sources, self._source_count)
        )
        self._ahead.sort(key=lambda ranked: -ranked.source.start_offset)
        self._source_count += len(sources)

    def _holding(self) -> list[Source]:
        """Return the sources that may have the next offset, the best first."""
        while self._ahead and self._ahead[-1].source.start_offset <= self._offset:
            self._begun.append(self._ahead.pop())
        self._begun = [ranked for ranked in self._begun if ranked.source.end_offset > self._offset]
        return [ranked.source for ranked in sorted(self._begun, key=lambda ranked: ranked.rank)]

    async def _advance(self) -> None:
        """Try the best remaining way to get the next offset.

        The ways are, in this order: read an intact source, add the spare sources, salvage a damaged
        source, and leave a hole up to the next source. Each call either advances the offset or uses
        up one way, so the download always ends.
        """
        holding = self._holding()
        whole = [
            source
            for source in holding
            if source not in self._failed and source.size_bytes is not None
        ]
        if whole:
            await self._read(whole[0])
        elif not self._has_spares:
            self._has_spares = True
            self._add_sources(await self._wanted.spares())
        elif holding:
            self._begun = [ranked for ranked in self._begun if ranked.source != holding[0]]
            await self._salvage(holding[0])
        else:
            next_offset = (
                self._ahead[-1].source.start_offset if self._ahead else self._wanted.end_offset
            )
            self._skip_to(min(next_offset, self._wanted.end_offset))

    async def _read(self, source: Source) -> None:
        end_offset = min(source.end_offset, self._wanted.end_offset)
        if (
            source.key is not None
            and source.size_bytes is not None
            and source.key not in self._skipped
        ):
            try:
                reader = read_whole(self._store, source.key, source.size_bytes)
                async with aclosing(reader) as parts:  # type: ignore[type-var]
                    async for batches in parts:
                        self._write(
                            batch
                            for batch in batches
                            if self._offset < batch.header.end_offset <= end_offset
                        )
            except (ObjectMissing, ObjectDamaged) as error:
                self._failed.add(source)
                if isinstance(error, WrongChecksum):
                    self._changed[source] = error.manifest
                self._result.problems.append(str(error))
                return
            self._result.whole_keys.add(source.key)
        self._result.used.append(source)
        self._reach(end_offset)

    async def _salvage(self, source: Source) -> None:
        """Write the intact batches of a damaged source.

        Damage at its end does not become a hole here, because other sources may have those offsets.
        """
        end_offset = min(source.end_offset, self._wanted.end_offset)
        try:
            content = bytes(
                await self._store.get(
                    f"{source.key}{LOG}", start=0, end=source.size_bytes or OBJECT_BYTES_MAX
                )
            )
        except ObjectMissing, ObjectDamaged:
            return

        is_after_damage = False
        first_offset = self._offset
        manifest = self._changed.get(source)
        batches = (
            salvage_changed(content, manifest) if manifest else salvage(content, source.size_bytes)
        )
        for batch in batches:
            if batch is None or not self._is_of_log(batch.header, source):
                is_after_damage = True
            elif batch.header.end_offset <= self._offset:
                is_after_damage = False
            elif batch.header.end_offset > end_offset:
                break
            else:
                if is_after_damage:
                    self._skip_to(batch.header.base_offset)
                is_after_damage = False
                self._write([batch])
        if not is_after_damage and source.size_bytes is not None:
            self._reach(end_offset)
        if self._offset > first_offset:
            self._result.used.append(source)

    def _is_of_log(self, header: BatchHeader, source: Source) -> bool:
        """Return True if a salvaged batch fits the history of the log.

        The checksum of a batch covers neither its offset nor its leader epoch, and a segment may be
        from another history.
        """
        epochs = self._wanted.epochs
        if header.end_offset <= source.start_offset:
            return False
        known = epochs.epoch_at(header.last_offset)
        return known in (NO_LEADER_EPOCH, header.leader_epoch)

    def _reach(self, offset: Offset) -> None:
        """Note that the log has no more records below an offset."""
        if offset > self._offset:
            self._offset = self._result.end_offset = offset

    def _skip_to(self, offset: Offset) -> None:
        """Record a hole up to `offset`. Adjacent holes are merged."""
        if offset <= self._offset:
            return
        holes = self._result.holes
        start_offset = self._offset
        if holes and holes[-1].stop == self._offset:
            start_offset = holes.pop().start
        holes.append(range(start_offset, offset))
        self._is_after_hole = True
        self._offset = offset

    def _write(self, batches: Iterable[Batch]) -> None:
        result = self._result
        contents = list[bytes | memoryview]()
        for batch in batches:
            if self._is_after_hole:
                self._is_after_hole = False
                contents += self._abort_in(result.holes[-1], before=batch.header)
            if result.holes and batch.header.is_transactional:
                self._check_first_after_hole(batch.header)
            written = (
                self._abort_at(batch) if batch.header.producer_id in self._must_abort else batch
            )
            self._note(written)
            contents.append(written.content)
        if self._file is not None and contents:
            self._file.writelines((_LENGTH.pack(sum(map(len, contents))), *contents))

    def _abort_in(self, hole: range, *, before: BatchHeader) -> list[bytes]:
        """Return abort markers, with offsets in the hole, for the transactions that are open there.

        Their own markers may have been lost in the hole. Without new ones, the producer's next
        commit marker would commit them, too. The hole has room for one marker for each offset.
        The other transactions are left to `_abort_at`.
        """
        producers = self._result.producers
        markers = abort_markers(producers, now_ms=before.max_timestamp_ms, fences=False)
        open_ids = _with_open_transaction(producers)
        # Those in `_must_abort` were counted at an earlier hole.
        self._result.aborted_count += len(open_ids - self._must_abort)
        self._interrupted |= open_ids
        self._seen.clear()
        epoch: LeaderEpoch = max(self._last_epoch, 0)
        contents = []
        free_offsets = range(hole.start, min(hole.stop, before.base_offset))
        for offset, marker in zip(free_offsets, markers, strict=False):
            batch = _numbered(marker, offset=offset, epoch=epoch)
            self._note(batch)
            contents.append(bytes(batch.content))
        self._must_abort = _with_open_transaction(producers)
        return contents

    def _check_first_after_hole(self, header: BatchHeader) -> None:
        """Abort a producer's first transaction after a hole, unless it certainly begins here.

        It does if its batch is the first of an epoch, or if it follows a finished transaction
        without a gap in the sequence numbers.
        """
        producer_id = header.producer_id
        if producer_id in self._seen:
            return
        self._seen.add(producer_id)
        was_open = producer_id in self._interrupted
        self._interrupted.discard(producer_id)
        if header.is_control or header.base_sequence == 0:
            return

        state = self._result.producers.get(producer_id)
        lost_nothing = (
            state is not None
            and state.epoch == header.producer_epoch
            and state.last_sequence + 1 == header.base_sequence
        )
        if was_open or not lost_nothing:
            self._must_abort.add(producer_id)
            self._result.aborted_count += not was_open

    def _abort_at(self, batch: Batch) -> Batch:
        """Return an abort marker in place of a marker, and any other batch as it is.

        The batch is from a producer in `_must_abort`.
        """
        header = batch.header
        marker = end_marker(header, batch.content)
        if marker is None:
            return batch
        self._must_abort.remove(header.producer_id)
        abort = encode_end_marker(
            header.producer_id,
            header.producer_epoch,
            committed=False,
            coordinator_epoch=marker.coordinator_epoch,
            timestamp_ms=header.max_timestamp_ms,
        )
        return _numbered(abort, offset=header.base_offset, epoch=header.leader_epoch)

    def _note(self, batch: Batch) -> None:
        """Update the offsets, the ages and the producer state for a batch that is written."""
        header = batch.header
        result = self._result
        result.first_offset = min(result.first_offset, header.base_offset)
        self._reach(header.end_offset)
        self._last_epoch = header.leader_epoch

        # The empty batches of a mirror topic have no time, and nothing that could expire.
        if header.record_count or header.max_timestamp_ms >= 0:
            self._note_age(header)
        if header.is_transactional:
            result.producers.update(
                header,
                base_offset=header.base_offset,
                now_ms=0,
                marker=end_marker(header, batch.content),
            )

    def _note_age(self, header: BatchHeader) -> None:
        wanted = self._wanted
        offsets_per_age = 1 + (wanted.end_offset - wanted.start_offset) // AGES_MAX
        number = header.end_offset // offsets_per_age
        time_ms = header.max_timestamp_ms
        former = self._ages.get(number, Age(0, time_ms, time_ms))
        self._ages[number] = Age(
            header.end_offset, min(former.oldest_ms, time_ms), max(former.newest_ms, time_ms)
        )


def _with_open_transaction(producers: ProducerStates) -> set[ProducerId]:
    return {
        producer_id for producer_id, state in producers.all() if state.transaction_start is not None
    }


def _numbered(marker: bytes, *, offset: Offset, epoch: LeaderEpoch) -> Batch:
    """Give a new marker its place in the log."""
    prefix = patch(parse_header(marker).length, base_offset=offset, leader_epoch=epoch)
    content = prefix + marker[EPOCH_END:]
    return Batch(parse_header(content), memoryview(content))
