"""Saves the archived records that a restore leaves out, because they are after the restore point.

The new cluster reuses their offsets, and in time deletes the backups that have them. So the records
of each partition become a directory of set-aside records, which `raftlog log restore` reads. See
node/storage/directories/set_aside_logs.py. The archive gets a copy, which stays as long as the
topic.

A transaction that is open at the restore point is aborted in the new cluster, although it may have
committed later. So its earlier records are saved, too.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftlog.base.environment import Buffer, Files, ObjectStore
from raftlog.base.ids import Offset, ProducerId, TopicPartition, format_uuid
from raftlog.base.protocol.batches import BatchHeader, iterate_batches
from raftlog.clients.connection.progress import OnProgress
from raftlog.node.core.archive.backups import BACKUPS
from raftlog.node.core.archive.objects import topic_folder
from raftlog.node.storage.directories import set_aside_logs
from raftlog.node.storage.segments.segment_files import LOG_SUFFIX, file_name
from raftlog.ops.restore.partitions import LaterRecords, RestoredPartition
from raftlog.ops.restore.survey import Survey
from raftlog.ops.restore.workers import PARTITIONS_AT_ONCE, for_each

FOLDER: Final = "left-out"  # In the new cluster's directory, and in a topic's folder of backups.
INTERNAL_FOLDER: Final = "internal"
REASON: Final = "a restore has left them out, because they are after its restore point"
# A restore point needs time to be recorded, and the clocks of two brokers differ a little.
SLACK_MS: Final = 5000


@dataclass(frozen=True, slots=True)
class LeftOut:
    """The downloaded records that one restored partition lacks."""

    later: RestoredPartition
    cut_offset: Offset  # Where the restored partition ends.
    open_starts: dict[ProducerId, Offset]  # Where the transactions begin that are open there.

    def parts(self) -> Iterator[bytes]:
        """Yield the batches, several at a time."""
        for part in self.later.batches:
            batches = iterate_batches(part)
            yield b"".join(batch for header, batch in batches if self._has(header))

    def _has(self, header: BatchHeader) -> bool:
        start_offset = self.cut_offset
        if header.is_transactional:
            start_offset = self.open_starts.get(header.producer_id, start_offset)
        return header.base_offset >= start_offset

    def count_records(self) -> int:
        headers = (header for part in self.parts() for header, _ in iterate_batches(part))
        return sum(header.record_count for header in headers if not header.is_control)

    @property
    def is_internal(self) -> bool:
        """True for the topics in which jobs keep their state, which must not be appended later."""
        return self.later.name.topic.startswith("_")

    @property
    def directory_name(self) -> str:
        """The path of its directory below FOLDER. A repeated restore chooses the same one."""
        name = self.later.name
        identity = (name.topic_id.int, self.cut_offset, self.later.end_offset, self.later.epoch_max)
        partition = TopicPartition(name.topic, name.partition)
        own = set_aside_logs.name_for(partition, repr(identity).encode())
        return f"{INTERNAL_FOLDER}/{own}" if self.is_internal else own


def overdue_ms(survey: Survey) -> int:
    """Return how long archived records have waited for a restore point, or 0 if that is normal.

    The age of the restore point does not tell: an idle cluster records none. Neither do the
    timestamps of the records, which producers choose. So this is the time from the first upload of
    a record that is left out, until the cluster's last sign of life.
    """
    uploads_ms = [time_ms for each in survey.later for time_ms in each.uploads_ms]
    if not uploads_ms:
        return 0
    reports_ms = [each.position.written_ms for each in survey.all() if each.position is not None]
    waited_ms = max(*uploads_ms, *reports_ms, 0) - min(uploads_ms)
    return waited_ms if waited_ms > survey.former.archive_interval_ms + SLACK_MS else 0


async def download_left_out(survey: Survey, on_progress: OnProgress) -> list[LeftOut]:
    """Download what the partitions lack. Raises StoreError, OSError."""
    restored = {each.name: each for each in survey.all()}
    found = []

    async def download(later: LaterRecords) -> None:
        partition = restored[later.partition.name]
        open_starts = {
            producer_id: max(state.transaction_start, partition.start_offset)
            for producer_id, state in partition.archived_end().producers.all()
            if state.transaction_start is not None
        }
        cut_offset = later.offsets.start
        await later.download(min([cut_offset, *open_starts.values()]))
        found.append(LeftOut(later.partition, cut_offset, open_starts))

    await for_each(
        [each for each in survey.later if each.offsets],
        download,
        at_once=PARTITIONS_AT_ONCE,
        text="reading the records after the restore point",
        on_progress=on_progress,
    )
    return sorted(found, key=lambda each: (each.later.name.topic, each.later.name.partition))


async def set_aside(
    files: Files, folder: Path, left_out: Sequence[LeftOut], *, now_ms: int
) -> None:
    """Write a directory for each partition, and flush it. Raises StorageError, OSError."""
    for each in left_out:
        path = str(folder / each.directory_name)
        files.make_directory(path)
        size_bytes = 0
        with closing(files.open(f"{path}/{_segment_name(each)}", create=True)) as file:
            for part in each.parts():
                file.write_at(size_bytes, (part,))
                size_bytes += len(part)
        name = each.later.name
        about = set_aside_logs.SetAsideInfo(
            topic=name.topic,
            partition=name.partition,
            topic_id=format_uuid(name.topic_id),
            start_offset=each.later.start_offset,
            end_offset=each.later.end_offset,
            size_bytes=size_bytes,
            time_ms=now_ms,
            reason=REASON,
        )
        await set_aside_logs.complete(files, path, about)
    files.sync_directory(str(folder))


async def upload(
    store: ObjectStore,
    files: Files,
    folder: Path,
    left_out: Sequence[LeftOut],
    on_progress: OnProgress,
) -> None:
    """Copy what `set_aside` has written into the archive. Raises StoreError, StorageError."""

    async def upload_one(each: LeftOut) -> None:
        async def parts() -> AsyncIterator[Buffer]:
            for part in each.parts():
                yield part

        name = each.later.name
        prefix = f"{BACKUPS}{topic_folder(name.topic, name.topic_id)}{FOLDER}/"
        description = f"{each.directory_name}/{set_aside_logs.DESCRIPTION}"
        await store.put_parts(f"{prefix}{each.directory_name}/{_segment_name(each)}", parts)
        await store.put(prefix + description, files.read(str(folder / description)))

    await for_each(
        left_out,
        upload_one,
        at_once=PARTITIONS_AT_ONCE,
        text="saving the records after the restore point",
        on_progress=on_progress,
    )


def _segment_name(left_out: LeftOut) -> str:
    return file_name(left_out.later.start_offset, LOG_SUFFIX)
