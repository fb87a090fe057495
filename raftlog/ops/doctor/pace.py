"""How fast a group reads, how fast its topics grow, and when it will have caught up."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.base.text.display import duration_text
from raftlog.clients.admin.group_results import GroupPartition

SAMPLES_MAX: Final = 10  # The rates are averages over this many samples.
# Most consumers commit this often. Before that, a group that reads looks like one that does not.
COMMIT_S: Final = 5.0


def rate_text(per_s: float) -> str:
    """Return a rate such as `1,200`, `3` or `0.2`."""
    per_s = max(0.0, per_s)
    return f"{per_s:,.0f}" if per_s >= 10 else f"{per_s:.1f}".removesuffix(".0")


@dataclass(frozen=True)
class Pace:
    """How many records a second a group reads, and how many are written to its partitions.

    `catch_up_s` is the number of seconds until it has caught up. None means not known.
    """

    read_per_s: float | None = None
    written_per_s: float | None = None
    catch_up_s: float | None = None

    def __str__(self) -> str:
        """Return a text such as `reads 1,200/s, written 200/s, will have caught up in 2m 5s`."""
        if self.read_per_s is None or self.written_per_s is None:
            return "not known yet"
        if self.catch_up_s is None:
            end = "the lag does not shrink"
        elif self.catch_up_s:
            end = f"will have caught up in {duration_text(self.catch_up_s)}"
        else:
            end = "has caught up"
        read = rate_text(self.read_per_s)
        return f"reads {read}/s, written {rate_text(self.written_per_s)}/s, {end}"


class Sample(NamedTuple):
    """The sums over all partitions whose end is known."""

    time_s: float
    partitions: int
    end: int
    lag: int


class PaceMeter:
    """Measures the pace of one group from the changes between samples."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)

    def sample(self, partitions: Sequence[GroupPartition]) -> Pace:
        """Add a sample, and return the pace.

        A partition without a committed offset counts as unread.
        """
        known = [each for each in partitions if each.lag_max is not None]
        now = Sample(
            self._clock(),
            len(known),
            sum(each.end or 0 for each in known),
            sum(each.lag_max or 0 for each in known),
        )
        # Sums over different partitions can't be compared. One may be new, or have no leader.
        if self._samples and self._samples[-1].partitions != now.partitions:
            self._samples.clear()
        self._samples.append(now)
        first = self._samples[0]
        seconds = now.time_s - first.time_s
        if seconds <= 0:
            return Pace()
        written = (now.end - first.end) / seconds
        lag_shrinks_per_s = (first.lag - now.lag) / seconds
        read = written + lag_shrinks_per_s
        if now.lag and not read and seconds <= COMMIT_S:
            return Pace()

        catch_up_s = None
        if now.lag == 0:
            catch_up_s = 0.0
        elif lag_shrinks_per_s > 0:
            catch_up_s = round(now.lag / lag_shrinks_per_s, 1)
        return Pace(round(read, 1), round(written, 1), catch_up_s)
