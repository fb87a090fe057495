"""Decides whether a segment is still the one that a ticket was issued for.

A node removes a ticket before it replaces the bytes under it. But `cp -a` and `rsync -a` do not
copy removals. After a second pass, a revoked ticket lies beside a segment that was compacted,
truncated or created again. So a ticket counts only if the log's other files do not contradict it.

One damaged file must not look like a contradiction: the journal may have the only copy of records.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import closing, suppress

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_UUID, Offset, TopicId, TopicPartition
from raftlog.base.protocol.batches import iterate_headers
from raftlog.node.storage.journal.layout import Entry, topic_tag_of
from raftlog.node.storage.segments.scanning import Scan
from raftlog.node.storage.segments.segment_files import LOG_SUFFIX, base_of
from raftlog.node.storage.side_files import checkpoints
from raftlog.node.storage.side_files.checkpoints import TaggedOffsets


class RecoveryPoints:
    """The recovery points of a log directory whose logs are not open. A damaged file has none."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._stored = TaggedOffsets({}, {})
        path = f"{directory}/{checkpoints.RECOVERY_POINTS}"
        with suppress(StorageError):
            self._stored = checkpoints.read(files, path, TaggedOffsets.parse)

    def tag_of(self, log: str) -> str:
        return self._stored.tags.get(_partition_of(log), "")

    def offset_of(self, log: str) -> Offset:
        """Return the offset for the log with this path, or 0 if there is none for its topic."""
        if checkpoints.is_other_topic(self.tag_of(log), _topic_id_of(self._files, log)):
            return 0
        return self._stored.offsets.get(_partition_of(log), 0)


def _partition_of(log: str) -> TopicPartition:
    topic, _, index = log.rpartition("/")[2].rpartition("-")
    return TopicPartition(topic, int(index) if index.isdecimal() else -1)


def _topic_id_of(files: Files, log: str) -> TopicId:
    path = f"{log}/{checkpoints.PARTITION_METADATA}"
    try:
        return checkpoints.read(files, path, checkpoints.parse_partition_metadata)
    except StorageError:
        return NO_UUID


def is_of_another_topic(
    files: Files, log: str, ticket: int, recovery_points: RecoveryPoints
) -> bool:
    """True if the log's topic id differs from the ticket's, and no checkpoint overrules it."""
    tag = topic_tag_of(ticket)
    is_confirmed = tag == recovery_points.tag_of(log)
    return not is_confirmed and checkpoints.is_other_topic(tag, _topic_id_of(files, log))


def is_closed_and_flushed(
    files: Files, log: str, base_offset: Offset, recovery_points: RecoveryPoints
) -> bool:
    """True if a segment needs no journal any more, and may have been compacted.

    The active segment is always replayed: after a truncation, its recovery point may be outdated.
    """
    bases = (base_of(name) for name in files.list(log) if name.endswith(LOG_SUFFIX))
    later = [base for base in bases if base > base_offset]
    return bool(later) and min(later) <= recovery_points.offset_of(log)


def has_other_batches(
    files: Files, path: str, entries: Sequence[Entry]
) -> Generator[None, None, bool]:
    """True if the entries of a ticket would overwrite an intact batch with other records.

    Neither a crash nor damage can produce such a batch. Works in slices.
    """
    with suppress(StorageError), closing(files.open(path)) as file:
        crcs: dict[int, int] = {}  # The CRC of each batch in a differing entry, by position.
        for entry in entries:
            # A crash usually leaves the first part of an entry, or zeros. That needs no scan.
            stored = bytes(file.read_at(entry.position, len(entry.content))).rstrip(b"\0")
            if not bytes(entry.content).startswith(stored):
                for position, header in iterate_headers(entry.content):
                    crcs[entry.position + position] = header.crc
            yield

        starts = sorted(crcs, reverse=True)
        scan = Scan(0, file.size(), crc=True)
        while starts and (wanted := scan.wanted()) is not None:
            for position, header, _ in scan.feed(file.read_at(*wanted)):
                if starts and starts[-1] < position + header.size_bytes:
                    start = starts.pop()
                    if (start, crcs[start]) != (position, header.crc):
                        return True
            yield
    return False
