"""Reads the records that a replica has set aside, and finds those that a partition still lacks.

`raftlog log restore` and `raftlog doctor` use it. The node may be running.

A record is recognized by its *fingerprint*: a hash of its timestamp, key, value and headers. So it
does not matter who has written it again: an earlier restore, a restore from another replica, or the
producer itself. That makes a restore safe to repeat.

A record whose leader epoch and offset are in the partition's history was never lost. If readers do
not get it, it was deleted on purpose, or is not committed yet. It is not written either.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from raftlog.base.errors import CorruptMessage, MessageTooLarge, StorageError
from raftlog.base.ids import LeaderEpoch, Offset, ProducerId, TopicPartition
from raftlog.base.protocol.batches import BatchHeader, Record
from raftlog.base.protocol.control_records import ControlType, control_type_of
from raftlog.base.system.files import absolute_path, native_path, open_file
from raftlog.base.text.display import size_text
from raftlog.node.core.log.placeholders import stands_for_damage
from raftlog.node.storage.directories import set_aside_logs
from raftlog.node.storage.directories.set_aside_logs import SetAsideInfo
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.segments.scanning import Scan
from raftlog.ops.datadir.unpacking import unpack

Batches = Iterable[tuple[BatchHeader, memoryview]]
_BatchId = tuple[ProducerId, int, int, int]

GAPS_SHOWN_MAX: Final = 5


class StoredSetAside(NamedTuple):
    """A directory with records that were set aside."""

    path: str
    about: SetAsideInfo
    is_restored: bool

    @classmethod
    def at(cls, path: str) -> StoredSetAside:
        """Read the description of a directory. Raises StorageError if it is no such directory."""
        path = absolute_path(path)
        files = OsFiles()
        if not os.path.isdir(native_path(path)):
            raise StorageError(
                f"{path}: no such directory; run the command on the machine of the broker that "
                "has set the records aside"
            )
        if not set_aside_logs.is_aside(path) and not files.exists(
            f"{path}/{set_aside_logs.DESCRIPTION}"
        ):
            raise StorageError(
                f"{path} has no records that were set aside; "
                "`raftlog doctor` names the directories that have"
            )
        return cls(
            path,
            set_aside_logs.read(files, path, now_ms=time.time_ns() // 1_000_000),
            set_aside_logs.is_restored(files, path),
        )

    def siblings(self) -> list[StoredSetAside]:
        """Return this partition's readable set-aside directories in the same log directory."""
        found = []
        with contextlib.suppress(StorageError):
            for path in paths_in(os.path.dirname(self.path)):
                with contextlib.suppress(StorageError):
                    found.append(StoredSetAside.at(path))
        return [each for each in found if each.about.name == self.about.name]

    def batches(self, damages: dict[str, str]) -> Batches:
        """Yield the batches that can be read.

        If the rest of a file can't be read, its path and the reason are added to `damages`.
        Raises OSError, StorageError.
        """
        for path in segments_in(self.path):
            with open(path, "rb", opener=open_file) as file:
                scan = Scan(0, os.fstat(file.fileno()).st_size, crc=True)
                while (wanted := scan.wanted()) is not None:
                    position, size_bytes = wanted
                    file.seek(position)
                    for _, header, batch in scan.feed(file.read(size_bytes)):
                        yield header, batch
            if scan.problem is not None:
                damages[path] = f"damaged at byte {scan.position}: {scan.problem}"

    def shortage(self) -> str | None:
        """Describe the missing offsets if the segments are smaller than they were, else None.

        Gaps alone prove nothing: compaction leaves some.
        """
        about = self.about
        size_bytes = set_aside_logs.size_of(OsFiles(), self.path)
        if size_bytes >= about.size_bytes:
            return None

        gaps: list[str] = []
        offset = about.start_offset
        for header, _ in self.batches({}):
            if header.base_offset > offset and len(gaps) <= GAPS_SHOWN_MAX:
                gaps.append(f"{offset} to {header.base_offset - 1}")
            offset = max(offset, header.end_offset)
        if offset < about.end_offset or not gaps:
            last = about.end_offset - 1 if offset < about.end_offset else "the end"
            gaps.append(f"{offset} to {last}")

        shown = ", ".join(gaps[:GAPS_SHOWN_MAX])
        if len(gaps) > GAPS_SHOWN_MAX:
            shown += " and more"
        return (
            f"has only {size_bytes:,} of its {about.size_bytes:,} bytes, and lacks offsets {shown}"
        )

    def fingerprints(self, *, batch_mib_max: int) -> Iterator[bytes]:
        """Yield the fingerprint of each record that can be read. Raises OSError, StorageError."""
        for header, batch in self.batches({}):
            with contextlib.suppress(CorruptMessage, MessageTooLarge):
                yield from map(fingerprint, unpack(header, batch, mib_max=batch_mib_max))

    def mark_restored(self, target: TopicPartition) -> None:
        """Mark the directory as restored, which ends the warnings about it. Raises StorageError."""
        mark = {
            "topic": target.topic,
            "partition": target.partition,
            "time_ms": time.time_ns() // 1_000_000,
        }
        OsFiles().replace(
            f"{self.path}/{set_aside_logs.RESTORED}", msgspec.json.encode(mark) + b"\n"
        )

    def remove(self) -> None:
        """Delete the directory. Raises StorageError."""
        asyncio.run(set_aside_logs.remove(OsFiles(), self.path))


def discard_records(
    directories: Iterable[str],
    *,
    confirm: Callable[[str], object],
    on_deleted: Callable[[StoredSetAside], object] | None = None,
) -> None:
    """Delete directories with records that were set aside.

    If some records were not restored, `confirm` is called with a question first. It must raise an
    error to refuse.

    Raises StorageError, before anything is deleted, if a directory has no set-aside records.
    """
    found = list({stored.path: stored for stored in map(StoredSetAside.at, directories)}.values())
    if unrestored := [stored for stored in found if not stored.is_restored]:
        size = size_text(sum(stored.about.size_bytes for stored in unrestored))
        confirm(f"Delete {size} of records that were not restored? They may be the last copy.")
    for stored in found:
        stored.remove()
        if on_deleted is not None:
            on_deleted(stored)


def paths_in(log_directory: str) -> list[str]:
    """Return the directories with records that were set aside. Raises StorageError."""
    return set_aside_logs.find(OsFiles(), log_directory)


def segments_in(directory: str) -> list[str]:
    """Return the paths of the segments in the directory of a log, oldest first.

    Raises StorageError.
    """
    return set_aside_logs.segments_in(OsFiles(), directory)


@dataclass(slots=True, kw_only=True)
class Counts:
    """The outcome of a restore, in numbers of records."""

    written: int = 0
    present: int = 0  # The partition has them already.
    superseded: int = 0  # The partition is compacted, and has a newer record with the same key.
    aborted: int = 0
    undecided: int = 0  # The end of their transaction is not in the files, so they are not written.
    deleted: int = 0  # They are below the partition's start, or compaction has removed them.


class History(NamedTuple):
    """The offsets of the records' own partition. The defaults are for any other target."""

    start_offset: Offset = 0
    high_watermark: Offset = 0
    shared_end: Offset = 0  # Below it, the partition has had the same records as the files.


class _Seen(NamedTuple):
    """A record of the target, without its value.

    `place` is its leader epoch and offset, or None if these do not show when it was first written.
    """

    fingerprint: bytes
    key: bytes | None
    timestamp_ms: int
    place: tuple[LeaderEpoch, Offset] | None


class Restoration:
    """Compares set-aside records with the target partition.

    Call `see` with the batches of the target, then write what `missing` yields. An aborted record
    is never written. In a compacted topic, neither is a record that would replace a newer value.

    It keeps about 200 bytes for each record in memory.
    """

    def __init__(self, stored: StoredSetAside, *, is_compacted: bool, batch_mib_max: int) -> None:
        """Read the files once. Raises OSError, CorruptMessage, MessageTooLarge."""
        self._batch_mib_max = batch_mib_max
        self.counts = Counts()
        self.damages: dict[str, str] = {}  # The rest of these files can't be read.
        self.epoch_ends: dict[LeaderEpoch, Offset] = {}  # Where each epoch ends in the files.
        self.history = History()  # Set it before `see`.
        self._given_up: list[range] = []  # The target has lost these offsets to damage.
        # The batches of idempotent producers, and whether the target has them.
        self._is_resent: dict[_BatchId, bool] = {}
        self._stored = stored
        self._is_compacted = is_compacted
        self._offsets: dict[bytes, Offset] = {}  # The last offset of each fingerprint.
        self._present = Counter[bytes]()
        # The newest timestamp of each key in the target.
        self._newest_ms: dict[bytes | None, int] = {}
        # The newest leader epoch and offset of each key, if the target is the original partition.
        self._newest_place: dict[bytes | None, tuple[LeaderEpoch, Offset]] = {}
        # For each key, the last record of the files that the target has.
        self._last_present: dict[bytes | None, Offset] = {}
        self._keys: set[bytes | None] = set()  # Empty unless the target is compacted.
        # Each producer's transaction markers, the last one first. True means committed.
        self._markers: dict[ProducerId, list[tuple[Offset, bool]]] = defaultdict(list)

        for header, batch in self._stored.batches(self.damages):
            self.epoch_ends[header.leader_epoch] = header.end_offset
            if header.producer_id >= 0 and not header.is_transactional:
                self._is_resent[_batch_id(header)] = False
            if header.is_control:
                if (is_committed := self._outcome(header, batch)) is not None:
                    self._markers[header.producer_id].append((header.base_offset, is_committed))
                continue
            for record in self._records(header, batch):
                self._offsets[fingerprint(record)] = record.offset
                if is_compacted:
                    self._keys.add(record.key)
        for markers in self._markers.values():
            markers.reverse()

    def see(self, batches: Batches, *, is_own: bool, set_aside_too: Container[bytes] = ()) -> None:
        """Note the committed records of the target. Raises CorruptMessage, MessageTooLarge.

        `is_own` says that the target is the original partition. There, a record's leader epoch and
        offset show that it is newer, whatever its timestamp. This does not hold for records that
        were restored from other directories. `set_aside_too` has their fingerprints.
        """
        is_same_log = self.history != History()  # Sequence numbers count only within one log.
        ongoing: dict[ProducerId, list[_Seen]] = defaultdict(list)
        for header, batch in batches:
            if stands_for_damage(header):
                self._given_up.append(range(header.base_offset, header.end_offset))
            if is_same_log and _batch_id(header) in self._is_resent:
                # With LogAppendTime, the producer's retry has other fingerprints.
                self._is_resent[_batch_id(header)] = True
            if header.is_control:
                records = ongoing.pop(header.producer_id, [])
                self._note(records if self._outcome(header, batch) else ())
                continue
            seen = self._relevant(header, batch, is_own=is_own, set_aside_too=set_aside_too)
            if header.is_transactional:
                ongoing[header.producer_id] += seen
            else:
                self._note(seen)

    def _relevant(
        self,
        header: BatchHeader,
        batch: memoryview,
        *,
        is_own: bool,
        set_aside_too: Container[bytes],
    ) -> Iterator[_Seen]:
        """Yield the target's records that equal a set-aside record, or may supersede one."""
        for record in unpack(header, batch, mib_max=self._batch_mib_max):
            mark = fingerprint(record)
            if mark not in self._offsets and record.key not in self._keys:
                continue
            has_place = is_own and mark not in set_aside_too
            place = (header.leader_epoch, record.offset) if has_place else None
            yield _Seen(mark, record.key, record.timestamp_ms, place)

    def _note(self, records: Iterable[_Seen]) -> None:
        for record in records:
            offset = self._offsets.get(record.fingerprint)
            if offset is not None:
                self._present[record.fingerprint] += 1
            if record.key not in self._keys:
                continue
            if offset is None:
                self._newest_ms[record.key] = max(
                    record.timestamp_ms, self._newest_ms.get(record.key, -1)
                )
                if record.place is not None:
                    self._newest_place[record.key] = record.place
            else:
                self._last_present[record.key] = max(offset, self._last_present.get(record.key, -1))

    def see_written(self, fingerprints: Counter[bytes]) -> None:
        """Note written records that `see` can't recognize, because they got new timestamps."""
        self._present |= fingerprints

    def missing(
        self, *, with_undecided: bool, with_deleted: bool
    ) -> Iterator[tuple[BatchHeader, Record]]:
        """Yield the records to write, in their order, each with the header of its batch.

        Raises OSError, CorruptMessage.
        """
        counts = self.counts
        for header, batch in self._stored.batches(self.damages):
            if header.is_control:
                continue
            is_committed = self._is_committed(header)
            for record in self._records(header, batch):
                if is_committed is False:
                    counts.aborted += 1
                    continue
                mark = fingerprint(record)
                if record.offset < self.history.start_offset and not with_deleted:
                    counts.deleted += 1
                elif self._present[mark] > 0:
                    # Each record in the target accounts for only one of several equal records.
                    self._present[mark] -= 1
                    counts.present += 1
                elif self._is_superseded(header, record):
                    counts.superseded += 1
                elif self._is_unseen(header, record):
                    counts.present += 1
                elif self._is_compacted and self._is_in_history(record) and not with_deleted:
                    counts.deleted += 1
                elif is_committed is None and not with_undecided:
                    counts.undecided += 1
                else:
                    counts.written += 1
                    yield header, record

    def _is_in_history(self, record: Record) -> bool:
        is_shared = self.history.start_offset <= record.offset < self.history.shared_end
        return is_shared and not any(record.offset in offsets for offsets in self._given_up)

    def _is_unseen(self, header: BatchHeader, record: Record) -> bool:
        """True if the target has a record, although `see` could not recognize it."""
        if self._is_resent.get(_batch_id(header)):
            return True
        # If the files lack the end of a transaction, the partition decides it.
        is_undecided = self._is_committed(header) is None
        may_be_hidden = is_undecided or record.offset >= self.history.high_watermark
        return may_be_hidden and self._is_in_history(record)

    def _is_superseded(self, header: BatchHeader, record: Record) -> bool:
        """True if the target is compacted, and has a newer record with the same key."""
        if not self._is_compacted:
            return False
        place = self._newest_place.get(record.key)
        if place is not None:
            leader_epoch, offset = place
            if leader_epoch > header.leader_epoch or offset >= record.offset:
                return True
        return (
            self._newest_ms.get(record.key, -2) >= record.timestamp_ms
            or self._last_present.get(record.key, -1) > record.offset
        )

    def _is_committed(self, header: BatchHeader) -> bool | None:
        """Return whether a batch was committed, or None if the files lack its marker."""
        if not header.is_transactional:
            return True
        markers = self._markers[header.producer_id]
        while markers and markers[-1][0] < header.base_offset:
            markers.pop()
        if not markers:
            return None
        _, is_committed = markers[-1]
        return is_committed

    def _records(self, header: BatchHeader, batch: memoryview) -> Iterator[Record]:
        return (
            record
            for record in unpack(header, batch, mib_max=self._batch_mib_max)
            if record.offset >= self._stored.about.start_offset
        )

    def _outcome(self, header: BatchHeader, control_batch: memoryview) -> bool | None:
        """True for the marker of a commit, False for that of an abort, None for others.

        Compaction may have emptied the batch.
        """
        records = unpack(header, control_batch, mib_max=self._batch_mib_max)
        kind = next(map(control_type_of, records), None)
        if kind not in (ControlType.ABORT, ControlType.COMMIT):
            return None
        return kind == ControlType.COMMIT


def _batch_id(header: BatchHeader) -> _BatchId:
    return header.producer_id, header.producer_epoch, header.base_sequence, header.last_offset_delta


def fingerprint(record: Record) -> bytes:
    return hashlib.blake2b(
        msgspec.msgpack.encode((record.timestamp_ms, record.key, record.value, record.headers)),
        digest_size=16,
    ).digest()
