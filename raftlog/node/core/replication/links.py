"""Judges a broker's links to the other brokers by their progress.

A link is the way from this broker to the port of another one. It makes progress when bytes of a
response arrive. Bytes count, and not whole responses, so a saturated link is not silent. If fetches
bring nothing, the broker sends a probe on another connection. A probe needs no disk, so a slow
flush on either side is not silence either.

    late          silent for 1.5 s
    broken        silent for 3 s or the session timeout; longer if it is new or has no fetches
    on probation  it works again, but has failed more than once; each failure doubles the time
    unreliable    broken or on probation
    suspect       late or unreliable

The verdicts have four effects, and none of them commits a record or elects a leader:

- The broker reports suspect links to the controller, which moves leaders and shrinks ISRs. See
  node/core/controller/judge.py.
- The broker does not catch up over an unreliable link, unless an ISR needs it.
- Its other requests over a broken link fail at once.
- A broker without a controller is *cut off*. If it has lost the other brokers too, or they say
  that it is fenced, it is *isolated*, and sends its clients away. So is a broker that the
  controller has demoted, until its own metadata shows that.

Time passes only by `advance`. So a process that was paused blames no link for that pause.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftlog.base.ids import NodeId, Offset
from raftlog.node.core.overload import Overload
from raftlog.node.core.progress import BROKEN_MS, LATE_MS, MEMORY_MS, PROBE_AFTER_MS
from raftlog.node.core.replication.waits import WaitTimes

# A connection to a leader is replaced if a response is this late. The time doubles each time.
STALLED_MS: Final = 2000
STALLS_MEMORY_MS: Final = 60_000
NEIGHBOURS_MAX: Final = 4


def neighbours_of(own_id: NodeId, peers: Iterable[NodeId]) -> list[NodeId]:
    """Return the peers that a broker watches even if it sends them nothing else.

    In a small cluster these are all. In a large one, probes between all pairs would cost too much.
    """
    return sorted(peers, key=lambda peer: (peer < own_id, peer))[:NEIGHBOURS_MAX]


class Link:
    """The link to one other broker."""

    def __init__(self, *, machine: str | NodeId, lag_ms_max: int) -> None:
        """`lag_ms_max` is `replica.lag.time.max.ms`, which scales the probation."""
        self.machine = machine  # The peer's.
        self._lag_ms_max = lag_ms_max
        self.silent_ms = 0
        self.is_broken = False
        self.is_down = False  # True if the peer's process has probably ended.
        self._was_heard = False
        self._was_fetched = False
        self._failure_count = 0
        self._working_ms = 0  # Since the last failure.

    def advance(self, elapsed_ms: int, *, session_timeout_ms: int, is_fetched: bool) -> None:
        """Let time pass. `is_fetched` is True if this broker follows the peer."""
        # A failover may end the fetches in the middle of a silence. That must not extend it.
        self._was_fetched = is_fetched or (self._was_fetched and self.silent_ms > 0)
        self.silent_ms += elapsed_ms
        if self.is_broken:
            return
        self._working_ms += elapsed_ms
        if self._working_ms >= MEMORY_MS:
            self._failure_count = 0

        limit_ms = max(BROKEN_MS, session_timeout_ms)
        if not self._was_heard:
            limit_ms += BROKEN_MS  # The peer may still be starting, and a login takes time.
        elif not self._was_fetched:
            limit_ms += LATE_MS  # Only one connection can show progress.
        if self.silent_ms >= limit_ms:
            self.is_broken = True
            self._failure_count += 1
            self._working_ms = 0

    def note_progress(self) -> None:
        self.silent_ms = 0
        self.is_broken = False
        self._was_heard = True

    def note_probe_answered(self) -> None:
        """Only this shows that the peer runs. Bytes of a fetch may be older than a close."""
        self.note_progress()
        self.is_down = False

    def note_closed(self) -> None:
        """Note that the peer has closed an open connection, as happens when its process ends."""
        self.is_down = True

    def note_refused(self) -> None:
        """Note that a new connection was refused.

        A peer that has answered before would have closed a connection if its process had ended. So
        a firewall may be rejecting this broker, while the peer takes over its partitions.
        """
        if not self._was_heard:
            self.is_down = True

    @property
    def probation_ms(self) -> int:
        """The remaining probation. One failure has none, and later ones 10, 20, 40 and 60 s."""
        if self._failure_count < 2:
            return 0
        doubled_ms = (self._lag_ms_max // 3) << (self._failure_count - 2)
        return max(min(doubled_ms, 2 * self._lag_ms_max) - self._working_ms, 0)

    @property
    def is_reliable(self) -> bool:
        return not self.is_broken and not self.probation_ms

    @property
    def is_suspect(self) -> bool:
        """True if the controller should know of this link."""
        return self.silent_ms >= LATE_MS or not self.is_reliable


class BrokerLinks:
    """All links of one broker, and whether it is isolated."""

    def __init__(self, *, machine: str | NodeId, session_timeout_ms: int) -> None:
        self._machine = machine
        self.by_peer: dict[NodeId, Link] = {}
        self.round_trips = WaitTimes()  # How long the probes take.
        self.overload = Overload()
        self.session_timeout_ms = session_timeout_ms
        # The brokers that may have taken over from this one without its knowledge. It is isolated
        # while there is one.
        self.successors: frozenset[NodeId] = frozenset()
        self.is_cut_off = False  # True while no controller answers its heartbeats.
        self._cut_off_ms = 0
        self._must_rejoin = False
        # True until the controller knows that a link, and not a pause, has delayed the heartbeats.
        self.has_outlived_a_cut = False
        # The end of the newest metadata in which another broker has seen this one fenced.
        self._fenced_offset: Offset = 0
        # The controller's end of the metadata, or None if it has not answered since the last cut.
        self._controller_offset: Offset | None = None
        # The controller has said that this broker is isolated until its metadata reaches this end.
        self._isolated_until_offset: Offset = 0
        self._since_asked_ms = LATE_MS

    def note_asked(self) -> None:
        """Note that the controller wants reports, also of things that look healthy here."""
        self._since_asked_ms = 0

    @property
    def is_asked(self) -> bool:
        """True a little longer than the controller asks, so that its successor has the facts."""
        return self._since_asked_ms < LATE_MS

    def advance(self, elapsed_ms: int, *, is_cut_off: bool, followed: frozenset[NodeId]) -> None:
        """Let time pass. `followed` has the leaders from which this broker fetches."""
        self._since_asked_ms += elapsed_ms
        self.is_cut_off = is_cut_off
        self._cut_off_ms = self._cut_off_ms + elapsed_ms if is_cut_off else 0
        if is_cut_off:
            self._controller_offset = None
        for peer, link in self.by_peer.items():
            link.advance(
                elapsed_ms, session_timeout_ms=self.session_timeout_ms, is_fetched=peer in followed
            )
            if is_cut_off and link.silent_ms >= BROKEN_MS and not link.is_down:
                self.has_outlived_a_cut = True

    @property
    def is_healthy(self) -> bool:
        """True if there is nothing to report or to act on."""
        if (
            self.is_cut_off
            or self.successors
            or self.has_outlived_a_cut
            or self._isolated_until_offset
        ):
            return False
        return not any(link.is_suspect for link in self.by_peer.values())

    def needs_probe(self, link: Link, *, is_neighbour: bool) -> bool:
        # Without a controller, only the responses to probes can say that this broker is fenced.
        return (self.is_cut_off and is_neighbour) or link.silent_ms >= PROBE_AFTER_MS

    def note_fenced(self, metadata_offset: Offset) -> None:
        """Note that this broker is fenced in a peer's metadata, which ends at this offset."""
        self._fenced_offset = max(self._fenced_offset, metadata_offset)

    def note_controller(
        self, *, metadata_offset: Offset, must_rejoin: bool, must_isolate: bool = False
    ) -> None:
        """Note the controller's response to a report."""
        # After a recovery of the quorum, its log may be shorter. Do not wait for a lost offset.
        if must_isolate or metadata_offset < self._isolated_until_offset:
            self._isolated_until_offset = metadata_offset
        if self._controller_offset is None:
            self._controller_offset = metadata_offset
            # After a recovery of the quorum, its log may be shorter than the one a peer has seen.
            self._fenced_offset = min(self._fenced_offset, metadata_offset)
        self._must_rejoin = must_rejoin
        self.has_outlived_a_cut = False

    def unreliable_leaders(self) -> frozenset[NodeId]:
        """Return the brokers whose ISRs this broker should not rejoin yet."""
        if self._must_rejoin:
            return frozenset()
        return frozenset(peer for peer, link in self.by_peer.items() if not link.is_reliable)

    def judge_isolation(self, *, metadata_offset: Offset, others: Iterable[NodeId]) -> None:
        """Update `successors`. `metadata_offset` is the end of this broker's own metadata.

        A broker that has lost only the controller is not isolated: the quorum may be down, and then
        no leader can change.
        """
        if metadata_offset >= self._isolated_until_offset:
            self._isolated_until_offset = 0
        if self._isolated_until_offset:
            self.successors = frozenset(others)
        elif not self.is_cut_off:
            # Heartbeats can return before the metadata that names the new leaders.
            offset = self._controller_offset
            if offset is not None and metadata_offset >= max(offset, self._fenced_offset):
                self.successors = frozenset()
        elif metadata_offset < self._fenced_offset:
            self.successors = frozenset(others)
        elif self._cut_off_ms >= self.session_timeout_ms // 2:
            # `is_cut_off` turns True after half a session, so a whole session has now passed.
            self.successors = self._unreachable_from_minority(others)

    def _unreachable_from_minority(self, others: Iterable[NodeId]) -> frozenset[NodeId]:
        """Return the brokers out of reach, unless this one still reaches most running machines."""
        silent_machines = set()
        reached_machines = {self._machine}
        out_of_reach = set(others)
        for peer, link in self.by_peer.items():
            if link.is_down:  # It can't take over.
                out_of_reach.discard(peer)
            elif link.silent_ms > self.session_timeout_ms:
                silent_machines.add(link.machine)
            else:
                out_of_reach.discard(peer)
                reached_machines.add(link.machine)
        if len(reached_machines) > len(silent_machines - reached_machines):
            return frozenset()
        return frozenset(out_of_reach)


class StallDetector:
    """Decides when a follower replaces a connection that brings nothing.

    After a repair, TCP can take as long again as the fault lasted before it retransmits.
    """

    def __init__(self, *, fetch_wait_ms: int) -> None:
        self._fetch_wait_ms = fetch_wait_ms
        self._patience_ms = STALLED_MS
        self._waited_ms = 0
        self._since_late_ms = 0  # Since a response was last late.

    def advance(self, elapsed_ms: int, *, is_waiting: bool) -> bool:
        """Return True to reconnect. `is_waiting`: a fetch is open, and no byte has arrived."""
        self._waited_ms = self._waited_ms + elapsed_ms if is_waiting else 0
        is_late = self._waited_ms >= self._fetch_wait_ms + STALLED_MS
        self._since_late_ms = 0 if is_late else self._since_late_ms + elapsed_ms
        if self._since_late_ms >= STALLS_MEMORY_MS:
            self._patience_ms = STALLED_MS
        if self._waited_ms < self._fetch_wait_ms + self._patience_ms:
            return False
        self._waited_ms = 0
        self._patience_ms *= 2  # The leader's disk or the link may just be slow.
        return True
