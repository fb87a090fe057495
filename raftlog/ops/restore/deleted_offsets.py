"""PURE. Finds the offsets that groups had in a topic when it was deleted.

The deletion has written a tombstone for each of them, but the commits stay in the log until it is
compacted. An offset names its topic without the id. So only time tells it from an offset in a later
topic of the same name.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftlog.base.ids import ProducerId, TopicName
from raftlog.base.protocol.batches import iterate_batches, iterate_records
from raftlog.base.protocol.control_records import ControlType, control_type_of
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.records import OffsetKey, OffsetValue
from raftlog.ops.restore.groups import GroupLog
from raftlog.ops.restore.transactions import SKEW_MS_MAX

# We assume that coordinators remove the offsets of a deleted topic within this time.
TOMBSTONES_MS_MAX: Final = 30_000
NOTE_MS_MAX: Final = 600_000  # We assume that the archive notes a deletion within this time.


class _Change(NamedTuple):
    time_ms: int
    key: OffsetKey
    value: OffsetValue | None


def offsets_at_deletion(
    logs: Sequence[GroupLog], topic: TopicName, *, noted_ms: int
) -> dict[OffsetKey, OffsetValue]:
    """Return the last offsets in a topic whose deletion the archive has noted at `noted_ms`.

    Raises CorruptMessage, InvalidRecord.
    """
    # First find the time of the deletion: that of the last tombstone before the note. This reads
    # the logs twice, because a busy group has too many commits to keep.
    recent = range(noted_ms - NOTE_MS_MAX, noted_ms + SKEW_MS_MAX + 1)
    tombstones_ms = (each.time_ms for each in _changes(logs, topic) if each.value is None)
    deleted_ms = max((each for each in tombstones_ms if each in recent), default=noted_ms)

    # Then replay the commits up to that time, without the tombstones of the deletion itself.
    found = {}
    for time_ms, key, value in _changes(logs, topic):
        if value is not None and time_ms <= deleted_ms:
            found[key] = value
        elif value is None and time_ms < deleted_ms - TOMBSTONES_MS_MAX:
            found.pop(key, None)  # The group was deleted earlier, or has expired.
    return found


def _changes(logs: Iterable[GroupLog], topic: TopicName) -> Iterator[_Change]:
    """Yield the commits and tombstones of a topic, in the order in which they took effect."""
    name = topic.encode()
    for log in logs:
        pending: dict[ProducerId, list[_Change]] = {}
        for header, batch in (
            each for part in log.at_restore_point for each in iterate_batches(part)
        ):
            records = list(iterate_records(batch))
            if header.is_control:
                changes = pending.pop(header.producer_id, [])
                if records and control_type_of(records[0]) == ControlType.COMMIT:
                    yield from changes
                continue
            decoded = (
                codec.decode(each.key, each.value)
                for each in records
                if each.key and name in each.key
            )
            changes = [
                _Change(header.max_timestamp_ms, each.key, each.value)
                for each in decoded
                if each is not None and isinstance(each.key, OffsetKey) and each.key.topic == topic
                if isinstance(each.value, OffsetValue | None)
            ]
            if header.is_transactional:
                pending.setdefault(header.producer_id, []).extend(changes)
            else:
                yield from changes
