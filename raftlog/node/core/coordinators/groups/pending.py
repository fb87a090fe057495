"""Offsets that were committed in transactions which are still open."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from raftlog.base.ids import Offset, ProducerId
from raftlog.node.core.coordinators.groups.records import OffsetKey, OffsetValue


class PendingOffset(NamedTuple):
    """An offset in an open transaction.

    `log_offset` is the position of its record in the log. `value` is None if a later commit has
    replaced it.
    """

    log_offset: Offset
    value: OffsetValue | None


class PendingOffsets:
    """The pending offsets by group, then by topic and partition, then by producer."""

    def __init__(self) -> None:
        self._stored: dict[str, dict[tuple[str, int], dict[ProducerId, PendingOffset]]] = {}
        # The keys that each open transaction has written. Some may have been deleted since.
        self._keys: dict[ProducerId, set[OffsetKey]] = {}

    @property
    def group_ids(self) -> Collection[str]:
        """The groups that have pending offsets."""
        return self._stored.keys()

    def of_group(self, group_id: str) -> Collection[tuple[str, int]]:
        """Return the topics and partitions that have a pending offset."""
        return self._stored.get(group_id, {}).keys()

    def values_of(self, group_id: str) -> Iterator[tuple[tuple[str, int], OffsetValue]]:
        """Yield the offsets that may still become valid, each after its topic and partition."""
        for place, by_producer in self._stored.get(group_id, {}).items():
            for pending in by_producer.values():
                if pending.value is not None:
                    yield place, pending.value

    def add(self, producer_id: ProducerId, key: OffsetKey, pending: PendingOffset) -> None:
        places = self._stored.setdefault(key.group_id, {})
        by_producer = places.setdefault((key.topic, key.partition), {})
        by_producer[producer_id] = pending
        self._keys.setdefault(producer_id, set()).add(key)

    def replace(self, key: OffsetKey, log_offset: Offset, *, deleted: bool) -> None:
        """Cancel the pending offsets of `key` that are older than the record at `log_offset`.

        After a commit they stay pending without a value. After a deletion they are removed.
        """
        offsets = self._stored.get(key.group_id, {}).get((key.topic, key.partition), {})
        replaced = [
            producer_id
            for producer_id, pending in offsets.items()
            if pending.log_offset < log_offset
        ]
        for producer_id in replaced:
            if deleted:
                self._remove(key, producer_id)
            else:
                offsets[producer_id] = PendingOffset(log_offset, None)

    def end(self, producer_id: ProducerId) -> Iterator[tuple[OffsetKey, PendingOffset]]:
        """Remove the offsets of a producer's transaction one by one, and yield each."""
        keys = self._keys.pop(producer_id, set())
        while keys:
            key = keys.pop()
            if (pending := self._remove(key, producer_id)) is not None:
                yield key, pending

    def _remove(self, key: OffsetKey, producer_id: ProducerId) -> PendingOffset | None:
        places = self._stored.get(key.group_id, {})
        offsets = places.get((key.topic, key.partition), {})
        removed = offsets.pop(producer_id, None)
        if removed is not None and not offsets:
            del places[key.topic, key.partition]
            if not places:
                del self._stored[key.group_id]
        return removed
