"""PURE. Decides which history of a log is restored: its leader epochs, and its end.

The archive may have objects of several diverging histories: after an unclean election, or after a
restore that has truncated the log. Two records with the same offset and leader epoch are the same
record. Up to the restore point, the history of the restore point wins. After it, the highest leader
epoch wins.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset
from raftlog.node.core.log.epochs import EpochCache

type Entries = Sequence[tuple[LeaderEpoch, Offset]]
"""Leader epochs, each with its first offset."""


class History(NamedTuple):
    """A log as one object describes it. The offsets before its first epoch are unknown."""

    entries: Entries
    end_offset: Offset

    @property
    def first_epoch(self) -> LeaderEpoch:
        if not self.entries:
            return NO_LEADER_EPOCH
        epoch, _ = self.entries[0]
        return epoch

    @property
    def last_epoch(self) -> LeaderEpoch:
        if not self.entries:
            return NO_LEADER_EPOCH
        epoch, _ = self.entries[-1]
        return epoch

    @property
    def start_offset(self) -> Offset:
        if not self.entries:
            return self.end_offset
        _, offset = self.entries[0]
        return offset

    @property
    def rank(self) -> tuple[LeaderEpoch, Offset]:
        """The sort key of logs: the later leader epoch wins, and then the longer log."""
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
        if epoch == NO_LEADER_EPOCH:
            return self.first_epoch >= earlier.last_epoch
        return epoch == earlier.last_epoch


def joined(earlier: History, later: History, others: Iterable[Entries]) -> History:
    """Return the history `earlier`, extended to the end of `later`.

    `later` may start after the end of `earlier`. `others` supply the epochs of that gap.
    """
    between = [
        (epoch, max(offset, earlier.end_offset))
        for entries in others
        for epoch, offset in entries
        if offset < later.start_offset
        and earlier.last_epoch < epoch
        and (not later.entries or epoch <= later.first_epoch)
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
    """Return `history` with its end replaced by `last`, which has the epochs of one segment."""
    return History(_cache_of([*history.entries, *last.entries]).entries(), last.end_offset)


def _cache_of(entries: Entries) -> EpochCache:
    epochs = EpochCache()
    for epoch, offset in entries:
        if epoch >= 0 and offset >= 0:
            epochs.assign(epoch, offset)
    return epochs
