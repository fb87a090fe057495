"""The limits and the facts on which brokers and the controller's judge agree.

Brokers measure progress in node/core/replication/, and node/core/controller/judge.py judges it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftlog.base.ids import NO_UUID, DirectoryId, NodeId

TICK_MS: Final = 250
PROBE_AFTER_MS: Final = 750  # Longer than an idle fetch waits at the leader.
LATE_MS: Final = 1500  # A link, a disk or metadata without progress for this long is suspect.
# With 10 % packet loss, one connection is sometimes silent for 2 s.
BROKEN_MS: Final = 3000
# A failure of a link, or the delay of a machine, is forgotten after this long without another.
MEMORY_MS: Final = 300_000
# The probe of a disk starts after PROBE_AFTER_MS, and gets as long as a silent link.
HUNG_MS: Final = PROBE_AFTER_MS + BROKEN_MS
# Waits and flush times cover this long. One stall of less than HUNG_MS can't raise their median.
WINDOW_MS: Final = 10_000
SLOW_MS: Final = 100  # A laptop or a busy hard disk needs a few tens of milliseconds for a write.


class DiskFacts(NamedTuple):
    """What a broker reports about one log directory."""

    directory_id: DirectoryId
    is_full: bool
    has_room: bool  # A disk that is nearly full is neither full nor has room.
    stalled_ms: int  # For how long operations have waited while no flush has completed.
    delays_writes: bool  # Writes have lately waited for its flushes.
    has_recent_flush: bool  # A flush has completed within LATE_MS.
    # The flush times only name the cause of slow writes. A controller of 0.8.0 judges by them.
    median_flush_ms: int  # Over the ticks of the window. An idle tick counts as 0.
    mean_flush_ms: int  # Over the same ticks, without the idle ones.
    latest_flush_ms: int = 0

    @property
    def is_suspect(self) -> bool:
        """True if the controller should compare this disk with those of other brokers."""
        is_slow = self.delays_writes and self.median_flush_ms >= SLOW_MS
        return self.is_full or self.stalled_ms >= LATE_MS or is_slow


class Route(NamedTuple):
    """The way of a write from a leader to one replica, or of a probe to another broker."""

    peer: NodeId  # For its own flush, the leader itself.
    own_directory: DirectoryId = NO_UUID
    peer_directory: DirectoryId = NO_UUID
    is_in_sync: bool = True


class Wait(NamedTuple):
    """How long one route has taken within the last WINDOW_MS."""

    route: Route
    mean_ms: int
    is_slow: bool  # It has mostly taken SLOW_MS or more, for at least half of the window.
    load_bytes_per_s: int = 0


class ReportedLink(NamedTuple):
    """A link that is late, broken or on probation: `source` connects to the port of `target`."""

    source: NodeId
    target: NodeId
    silent_ms: int
    is_broken: bool

    @property
    def ends(self) -> tuple[NodeId, NodeId]:
        return self.source, self.target


class Report(NamedTuple):
    """The latest facts of one broker."""

    received_ms: int
    links: Sequence[ReportedLink] = ()
    # The rest is empty unless a disk is suspect, a wait is slow, or the controller has asked.
    disks: Sequence[DiskFacts] = ()
    waits: Sequence[Wait] = ()  # How long its writes wait for each replica.
    probes: Sequence[Wait] = ()  # The round trips to other brokers.
    is_overloaded: bool = False  # See node/core/overload.py.


def background_hang_ms_max(lag_ms_max: int) -> int:
    """Return for how long a disk may hang if no write waits for it.

    Background flushes can stall a healthy disk for seconds. It gets as long as a lagging follower.
    """
    return max(lag_ms_max, WINDOW_MS)
