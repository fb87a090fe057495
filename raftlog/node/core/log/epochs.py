"""Where each leader epoch begins in a log. Followers use it to find out where to truncate.

Source: KIP-101, KIP-279, KIP-320.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final

from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset
from raftlog.node.core.log.checkpoint_text import format_checkpoint, parse_checkpoint

NO_OFFSET: Final[Offset] = -1


class EpochCache:
    """The leader epochs of a log with their start offsets. Both increase from entry to entry."""

    __slots__ = ("_epochs", "_starts")

    def __init__(self) -> None:
        self._epochs: list[LeaderEpoch] = []
        self._starts: list[Offset] = []

    def __len__(self) -> int:
        return len(self._epochs)

    def entries(self) -> list[tuple[LeaderEpoch, Offset]]:
        return list(zip(self._epochs, self._starts, strict=True))

    @property
    def latest_epoch(self) -> LeaderEpoch:
        """The last leader epoch, or NO_LEADER_EPOCH."""
        return self._epochs[-1] if self._epochs else NO_LEADER_EPOCH

    @property
    def start_offset(self) -> Offset | None:
        """Where the first leader epoch begins, or None."""
        return self._starts[0] if self._starts else None

    def assign(self, epoch: LeaderEpoch, start_offset: Offset) -> None:
        """Record that `epoch` begins at `start_offset`, and remove entries that contradict it."""
        assert epoch >= 0
        assert start_offset >= 0
        self.truncate_from_end(start_offset)
        if self._epochs and self._epochs[-1] == epoch:
            return
        while self._epochs and self._epochs[-1] >= epoch:
            self._epochs.pop()
            self._starts.pop()
        self._epochs.append(epoch)
        self._starts.append(start_offset)
        assert self._grows_after(len(self) - 2)

    def end_offset_for(
        self, epoch: LeaderEpoch, log_end_offset: Offset
    ) -> tuple[LeaderEpoch, Offset]:
        """Return the largest epoch at or below `epoch`, and its end offset.

        Return (-1, -1) if `epoch` is not known yet. If it is older than the log, return `epoch`
        itself with the log's first offset.
        """
        if epoch == NO_LEADER_EPOCH or not self._epochs:
            return NO_LEADER_EPOCH, NO_OFFSET
        if epoch == self._epochs[-1]:
            return epoch, log_end_offset
        after = bisect_right(self._epochs, epoch)
        if after == len(self._epochs):
            return NO_LEADER_EPOCH, NO_OFFSET
        if after == 0:
            return epoch, self._starts[0]
        return self._epochs[after - 1], self._starts[after]

    def epoch_at(self, offset: Offset) -> LeaderEpoch:
        """Return the epoch of the record at `offset`, or NO_LEADER_EPOCH if it is unknown."""
        after = bisect_right(self._starts, offset)
        return self._epochs[after - 1] if after else NO_LEADER_EPOCH

    def starts_between(self, start_offset: Offset, end_offset: Offset) -> list[Offset]:
        """Return where epochs begin after `start_offset` and before `end_offset`."""
        first = bisect_right(self._starts, start_offset)
        end = bisect_left(self._starts, end_offset)
        return self._starts[first:end]

    def truncate_from_end(self, end_offset: Offset) -> None:
        """Remove the epochs that begin at or after `end_offset`."""
        keep = bisect_left(self._starts, end_offset)
        del self._epochs[keep:], self._starts[keep:]

    def truncate_from_start(self, start_offset: Offset) -> None:
        """Remove the epochs that end at or before `start_offset`.

        The epoch that contains `start_offset` then begins there.
        """
        after = bisect_right(self._starts, start_offset)
        if after:
            del self._epochs[: after - 1], self._starts[: after - 1]
            self._starts[0] = start_offset
            assert self._grows_after(0)

    def _grows_after(self, index: int) -> bool:
        """True unless the entry after this one has an epoch or a start that is not higher."""
        return not 0 <= index < len(self) - 1 or (
            self._epochs[index] < self._epochs[index + 1]
            and self._starts[index] < self._starts[index + 1]
        )

    def known_below(self, end_offset: Offset) -> EpochCache:
        """Return a copy in which `epoch_at` returns NO_LEADER_EPOCH from `end_offset` on."""
        known = EpochCache()
        keep = bisect_left(self._starts, end_offset)
        known._epochs = [*self._epochs[:keep], NO_LEADER_EPOCH]
        known._starts = [*self._starts[:keep], end_offset]
        return known

    def clear(self) -> None:
        self._epochs.clear()
        self._starts.clear()

    def to_text(self) -> str:
        """The content of `leader-epoch-checkpoint`."""
        return format_checkpoint(self.entries())

    @classmethod
    def from_text(cls, text: str) -> EpochCache:
        """Read the content of `leader-epoch-checkpoint`. Raises ValueError."""
        cache = cls()
        for epoch, start in parse_checkpoint(text):
            if int(epoch) < 0 or int(start) < 0:
                raise ValueError(f"its entry {epoch} {start} has a negative number")
            cache.assign(int(epoch), int(start))
        return cache
