"""PURE.

Moves the groups of an archive without a moment back, where it shows that they would skip input.

In such an archive, the groups and the records are from different times. A group may have committed
in a transaction whose records are lost, or for a deleted topic that had the same name.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from raftlog.core.coordinators.groups import codec
from raftlog.core.coordinators.groups.records import OffsetKey, OffsetValue
from raftlog.core.coordinators.keys import partition_of
from raftlog.ids import ProducerId, TopicName
from raftlog.protocol.batches import (
    BatchHeader,
    Record,
    encode_batch,
    iterate_batches,
    iterate_records,
)
from raftlog.protocol.control_records import encode_end_marker
from raftlog.restore.groups import BackupBatches, EarlierOffset, ValueKey, newest_values
from raftlog.restore.transactions import Rewind
from raftlog.storage.segments.markers import end_marker


class Rewound(NamedTuple):
    """`applied` are the rewinds that were possible, and those of the producers that continued after
    them.
    """

    offsets: Mapping[OffsetKey, EarlierOffset]
    applied: Mapping[ProducerId, Rewind]


def rewind_groups(
    backups: Sequence[BackupBatches],
    wanted: Mapping[ProducerId, Rewind],
    *,
    deleted_ms: Mapping[tuple[TopicName, int], int],
) -> Rewound:
    """Take each partition of `__consumer_offsets`. Raises CorruptMessage, InvalidRecord.

    `deleted_ms` has the deletions that a copy may not know of, by the topic's name and the number
    of that copy.
    """
    archived = {key: value for backup in backups for key, value in newest_values(backup).items()}
    kept, applied = _rewound(backups, archived, wanted)
    offsets: dict[OffsetKey, EarlierOffset] = {}
    for (kind, key), last in archived.items():
        if not isinstance(key, OffsetKey):
            continue
        value = kept.get((kind, key))
        deletion_ms = deleted_ms.get((key.topic, partition_of(key.group_id, len(backups))))
        if not isinstance(value, OffsetValue):
            offsets[key] = EarlierOffset(None, "transaction")
        elif deletion_ms is not None and value.commit_timestamp_ms <= deletion_ms:
            offsets[key] = EarlierOffset(None, "recreated")
        elif value != last:
            offsets[key] = EarlierOffset(value, "transaction")
    return Rewound(offsets, applied)


def _rewound(
    backups: Sequence[BackupBatches],
    archived: dict[ValueKey, Struct],
    wanted: Mapping[ProducerId, Rewind],
) -> tuple[dict[ValueKey, Struct], Mapping[ProducerId, Rewind]]:
    """Return the values without the commits of `wanted` and those that build on them, and the
    rewinds that were applied.

    A producer is left as it is if compaction may have removed an offset that its group would have
    to go back to, or if such a producer has overwritten one of its offsets.
    """
    left: set[ProducerId] = set()
    rewinds = dict(wanted)
    while rewinds:
        before = dict(rewinds)
        found = [_undone(backup, rewinds, left) for backup in backups]
        if rewinds != before:
            continue
        kept: dict[ValueKey, Struct] = {}
        impossible: set[ProducerId] = set()
        for backup, (undone, overwritten) in zip(backups, found, strict=True):
            kept |= _values_before(backup, rewinds, undone)
            impossible.update(undone[key].producer_id for key in overwritten)
            if (
                without_earlier := [key for key in undone if key in archived and key not in kept]
            ) and _has_gaps(backup):
                impossible.update(undone[key].producer_id for key in without_earlier)
        if not impossible:
            return kept, rewinds
        left |= impossible
        rewinds = {
            producer_id: rewind for producer_id, rewind in wanted.items() if producer_id not in left
        }
    return archived, rewinds


def _undone(
    backup: BackupBatches, rewinds: dict[ProducerId, Rewind], left: Container[ProducerId]
) -> tuple[dict[ValueKey, BatchHeader], set[ValueKey]]:
    """Return the offsets that `rewinds` undo, each with its first such batch, and those of them
    that a producer in `left` commits later.

    Any other producer that commits one of them later is added to `rewinds`. It has continued after
    the input that must be read again.
    """
    undone: dict[ValueKey, BatchHeader] = {}
    overwritten: set[ValueKey] = set()
    pending: dict[ProducerId, list[tuple[BatchHeader, bytes | memoryview]]] = {}
    for header, batch in (
        each for part in backup for each in iterate_batches(part) if each[0].is_transactional
    ):
        producer_id, place = (
            header.producer_id,
            Rewind(header.producer_epoch, header.max_timestamp_ms),
        )
        if not header.is_control:
            pending.setdefault(producer_id, []).append((header, batch))
            continue
        batches, is_rewound = (
            pending.pop(producer_id, []),
            producer_id in rewinds and place >= rewinds[producer_id],
        )
        if (
            not (undone or is_rewound)
            or (marker := end_marker(header, batch)) is None
            or not marker.committed
        ):
            continue
        keys = {key: first for first, each in reversed(batches) for key in _keys(each)}
        if producer_id in left:
            overwritten |= keys.keys() & undone.keys()
        elif is_rewound or keys.keys() & undone.keys():
            rewinds[producer_id] = min(rewinds.get(producer_id, place), place)
            undone |= {key: first for key, first in keys.items() if key not in undone}
    return undone, overwritten


def _keys(batch: bytes | memoryview) -> list[ValueKey]:
    records = (codec.decode(record.key or b"", None) for record in iterate_records(batch))
    return [(type(record.key), record.key) for record in records if record is not None]


def _values_before(
    backup: BackupBatches,
    rewinds: Mapping[ProducerId, Rewind],
    undone: Mapping[ValueKey, BatchHeader],
) -> dict[ValueKey, Struct]:
    """Return what a log adds up to without `rewinds`.

    A later commit outside a transaction may move an undone offset back, but not forward.
    """
    values = newest_values(_aborting(backup, rewinds))
    if not undone:
        return values
    first_offset = min(header.base_offset for header in undone.values())

    def is_later(record: Record) -> bool:
        found = codec.decode(record.key or b"", None)
        first = None if found is None else undone.get((type(found.key), found.key))
        return first is not None and first.base_offset < record.offset

    def without_later(header: BatchHeader, batch: bytes | memoryview) -> bytes | memoryview:
        if header.is_transactional or header.base_offset < first_offset:
            return batch
        kept = (record for record in iterate_records(batch) if not is_later(record))
        return b"".join(
            record.offset.to_bytes(8) + encode_batch([Record(0, 0, record.key, record.value)])[8:]
            for record in kept
        )

    earlier = newest_values(
        b"".join(without_later(*each) for each in iterate_batches(part))
        for part in _aborting(backup, rewinds)
    )
    for key in undone:
        value = values.get(key)
        before = earlier.get(key)
        if before is None:
            values.pop(key, None)
        elif (
            isinstance(value, OffsetValue)
            and isinstance(before, OffsetValue)
            and before.offset < value.offset
        ):
            values[key] = before
    return values


def _aborting(backup: BackupBatches, rewinds: Mapping[ProducerId, Rewind]) -> Iterator[bytes]:
    """Yield a log in which the markers of `rewinds` abort their transactions."""
    for part in backup:
        batches: list[bytes | memoryview] = []
        for header, batch in iterate_batches(part):
            rewind = rewinds.get(header.producer_id) if header.is_control else None
            if rewind is not None and (header.producer_epoch, header.max_timestamp_ms) >= rewind:
                batches.append(
                    encode_end_marker(
                        header.producer_id,
                        header.producer_epoch,
                        committed=False,
                        coordinator_epoch=0,
                        timestamp_ms=0,
                    )
                )
            else:
                batches.append(batch)
        yield b"".join(batches)


def _has_gaps(backup: BackupBatches) -> bool:
    count = 0
    for part in backup:
        for header, _ in iterate_batches(part):
            count += header.record_count
            if count != header.end_offset:
                return True
    return False
