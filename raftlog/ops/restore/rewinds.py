"""PURE. Moves groups back that would skip input, in an archive that has no restore point.

In such an archive, the group offsets and the records are from different times. A group may have
committed its offsets in a transaction whose records are lost. It may also have committed them for a
deleted topic that had the same name. In both cases it must read the input again.

To rewind a producer means to treat its commits as aborted, from a certain marker on. A rewind
spreads: a producer that later committed one of the same offsets is rewound, too.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from raftlog.base.ids import ProducerId, TopicName
from raftlog.base.protocol.batches import (
    BatchHeader,
    Record,
    encode_batch,
    iterate_batches,
    iterate_records,
)
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.records import OffsetKey, OffsetValue
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.node.storage.segments.markers import end_marker
from raftlog.ops.restore.groups import BackupBatches, EarlierOffset, ValueKey, newest_values
from raftlog.ops.restore.transactions import Rewind


class Rewound(NamedTuple):
    """The offsets that replace the archived ones.

    `applied` has the rewinds that were possible, including those that have spread from them.
    """

    offsets: Mapping[OffsetKey, EarlierOffset]
    applied: Mapping[ProducerId, Rewind]


def rewind_groups(
    backups: Sequence[BackupBatches],
    wanted: Mapping[ProducerId, Rewind],
    *,
    deleted_ms: Mapping[tuple[TopicName, int], int],
) -> Rewound:
    """Return the group offsets that must move back. Raises CorruptMessage, InvalidRecord.

    `backups` has each partition of `__consumer_offsets`. `deleted_ms` has the times of the topic
    deletions that a backup may lack, by the topic's name and the index of that backup.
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
    """Return the values that remain after the rewinds, and the rewinds that were applied.

    A producer is exempt from the rewind if compaction may have removed the offset to which its
    group would go back. It is also exempt if an exempt producer has overwritten one of its offsets.
    """
    exempt: set[ProducerId] = set()
    rewinds = dict(wanted)
    while rewinds:
        before = dict(rewinds)
        found = [_undone(backup, rewinds, exempt) for backup in backups]
        # `_undone` has added or extended rewinds, which may affect backups that were read already.
        if rewinds != before:
            continue

        kept: dict[ValueKey, Struct] = {}
        impossible: set[ProducerId] = set()
        for backup, (undone, overwritten) in zip(backups, found, strict=True):
            kept |= _values_before(backup, rewinds, undone)
            impossible.update(undone[key].producer_id for key in overwritten)
            without_earlier = [key for key in undone if key in archived and key not in kept]
            if without_earlier and _has_gaps(backup):
                impossible.update(undone[key].producer_id for key in without_earlier)
        if not impossible:
            return kept, rewinds

        # Start again from `wanted`, to drop the rewinds that have spread from exempt producers.
        exempt |= impossible
        rewinds = {
            producer_id: rewind
            for producer_id, rewind in wanted.items()
            if producer_id not in exempt
        }
    return archived, rewinds


def _undone(
    backup: BackupBatches, rewinds: dict[ProducerId, Rewind], exempt: Container[ProducerId]
) -> tuple[dict[ValueKey, BatchHeader], set[ValueKey]]:
    """Return the offsets that `rewinds` undo, and those of them that an exempt producer overwrites.

    Each undone offset comes with the header of the first batch that is undone for it.

    Any other producer that commits one of these offsets later is added to `rewinds`, because it has
    continued after input that must be read again.
    """
    undone: dict[ValueKey, BatchHeader] = {}
    overwritten: set[ValueKey] = set()
    pending: dict[ProducerId, list[tuple[BatchHeader, bytes | memoryview]]] = {}
    for header, batch in _transactional_batches(backup):
        producer_id = header.producer_id
        if not header.is_control:
            pending.setdefault(producer_id, []).append((header, batch))
            continue

        batches = pending.pop(producer_id, [])
        place = Rewind(header.producer_epoch, header.max_timestamp_ms)
        is_rewound = producer_id in rewinds and place >= rewinds[producer_id]
        if not undone and not is_rewound:
            continue
        marker = end_marker(header, batch)
        if marker is None or not marker.committed:
            continue

        # In reverse order, the first batch of each key is the one that remains.
        keys = {key: first for first, each in reversed(batches) for key in _keys(each)}
        if producer_id in exempt:
            overwritten |= keys.keys() & undone.keys()
        elif is_rewound or keys.keys() & undone.keys():
            rewinds[producer_id] = min(rewinds.get(producer_id, place), place)
            undone |= {key: first for key, first in keys.items() if key not in undone}
    return undone, overwritten


def _transactional_batches(
    backup: BackupBatches,
) -> Iterator[tuple[BatchHeader, bytes | memoryview]]:
    for part in backup:
        for header, batch in iterate_batches(part):
            if header.is_transactional:
                yield header, batch


def _keys(batch: bytes | memoryview) -> list[ValueKey]:
    records = (codec.decode(record.key or b"", None) for record in iterate_records(batch))
    return [(type(record.key), record.key) for record in records if record is not None]


def _values_before(
    backup: BackupBatches,
    rewinds: Mapping[ProducerId, Rewind],
    undone: Mapping[ValueKey, BatchHeader],
) -> dict[ValueKey, Struct]:
    """Return the latest value of each key, ignoring the commits that `rewinds` undo.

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
        # Encode each record as its own batch. The first 8 bytes of a batch are its base offset.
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
    """Return True if the log lacks any offset below its end, for example after compaction."""
    count = 0
    for part in backup:
        for header, _ in iterate_batches(part):
            count += header.record_count
            if count != header.end_offset:
                return True
    return False
