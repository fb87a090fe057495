"""PURE. Decides which history of a log is restored: its leader epochs, and its end.

Objects of several histories may lie side by side: after an unclean election, or after a restore
that has cut the log. Two records with the same offset and leader epoch are the same. The history of
the moment counts, and after it the one with the highest leader epoch.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple, TypeAlias

from raftlog.core.log.epochs import EpochCache
from raftlog.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset

Entries: TypeAlias = Sequence[tuple[LeaderEpoch, Offset]]
"""Leader epochs, each with its first offset."""


class History(NamedTuple):
    """A log as an object describes it. It knows nothing of the offsets before its first epoch."""

    entries: Entries
    end_offset: Offset

    @property
    def last_epoch(self) -> LeaderEpoch:
        return self.entries[-1][0] if self.entries else NO_LEADER_EPOCH

    @property
    def start_offset(self) -> Offset:
        return self.entries[0][1] if self.entries else self.end_offset

    @property
    def rank(self) -> tuple[LeaderEpoch, Offset]:
        """Orders the ends of logs: the later leader counts, and then the longer log."""
        return self.last_epoch, self.end_offset

    def epochs(self) -> EpochCache:
        return _cache_of(self.entries)

    def continues(self, earlier: History) -> bool:
        """Return True if this log may have had all records of another one.

        It must have the same epoch at the other's last offset. If it has deleted that offset, and
        so knows no epoch for it, its first epoch must not be an older one.
        """
        if self.end_offset < earlier.end_offset:
            return False
        if not self.entries or not earlier.entries:
            return True
        epoch = self.epochs().epoch_at(earlier.end_offset - 1)
        return (
            self.entries[0][0] >= earlier.last_epoch
            if epoch == NO_LEADER_EPOCH
            else epoch == earlier.last_epoch
        )


def joined(earlier: History, later: History, others: Iterable[Entries]) -> History:
    """Return a log that continues another one.

    `others` tell the epochs between the two, whose records `later` has deleted.
    """
    between = [
        (epoch, max(offset, earlier.end_offset))
        for entries in others
        for epoch, offset in entries
        if offset < later.start_offset
        and earlier.last_epoch < epoch
        and (not later.entries or epoch <= later.entries[0][0])
    ]
    after = [
        (epoch, max(offset, earlier.end_offset))
        for epoch, offset in later.entries
        if epoch > earlier.last_epoch
    ]
    return History(
        _cache_of([*earlier.entries, *sorted(between), *after]).entries(), later.end_offset
    )


def overlaid(history: History, last: History) -> History:
    """Return a log whose end is replaced by a range that knows only its own epochs."""
    return History(_cache_of([*history.entries, *last.entries]).entries(), last.end_offset)


def _cache_of(entries: Entries) -> EpochCache:
    epochs = EpochCache()
    for epoch, offset in entries:
        if epoch >= 0 and offset >= 0:
            epochs.assign(epoch, offset)
    return epochs
