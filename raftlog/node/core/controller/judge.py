"""Decides which running brokers are faulty. demotion.py moves leaders and ISRs away from them.

Brokers report facts: the progress of their links (node/core/replication/links.py), of their disks
(node/core/replication/disks.py) and of their metadata, and how long their writes wait for each
replica (node/core/replication/waits.py). Only this module and pace.py judge them, by one rule:

    A broker is faulty where it makes no progress, or far less than the others, while it and the
    others send heartbeats.

So if all machines are equally slow, none is faulty. A broker without heartbeats is fenced instead,
by node/controller/fencing.py. Silence from a time without a quorum does not count, because no
controller has witnessed that the brokers ran then.

    fault            the broker reports                     and the other brokers
    broken link      a link is silent for 3 s               one of its two ends is demoted
    hung disk        no flush completes for 3.75 s          most flush without a stall
    slow node, disk  writes wait 100 ms for it, for 5 s     are four times as fast: see pace.py
    full disk        a log directory is full                one has room
    stale metadata   its metadata stands still for 3 s      most have newer metadata

A hung disk is a fault at once only if writes wait for it. If none wait, it becomes a fault after
`replica.lag.time.max.ms`.

All faults but broken links are committed to the metadata log, so that leaders keep such replicas
out of their ISRs, and the next controller knows them. Brokers repeat their broken links.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.base.ids import NO_UUID, DirectoryId, NodeId, Offset
from raftlog.node.core.controller.pace import Pace
from raftlog.node.core.metadata.entities import Broker, Fault, FaultKind
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.progress import (
    BROKEN_MS,
    HUNG_MS,
    LATE_MS,
    TICK_MS,
    WINDOW_MS,
    DiskFacts,
    Report,
    ReportedLink,
    background_hang_ms_max,
)

REPORT_LIFETIME_MS: Final = 5000  # A broker with something to report does so in each tick.
STEADY_MS: Final = WINDOW_MS // 2  # A disk works again if it has not stalled for this long.


class Liveness(NamedTuple):
    """What the heartbeats say about a broker whose last heartbeat is recent."""

    steady_ms: int  # For how long it has been unfenced, without a late heartbeat or an outage.
    timeout_ms: int  # Its session timeout, which is longer on an overloaded machine.
    usual_timeout_ms: int  # The same without that extra time.


class Verdict(NamedTuple):
    """What demotion.py acts on."""

    broken: frozenset[tuple[NodeId, NodeId]] = frozenset()  # Pairs of a source and a target.
    demoted_for_links: frozenset[NodeId] = frozenset()  # One end of each broken link.
    live: frozenset[NodeId] = frozenset()  # Only these brokers may take over.
    faults: Mapping[NodeId, tuple[Fault, ...]] = {}  # Of each live broker that has some.


@dataclass(slots=True)
class _Standstill:
    """The metadata of a broker that is behind the controller's."""

    offset: Offset
    since_ms: int
    duration_ms: int = 0  # Until the broker last named this offset.

    def restart(self) -> None:
        self.since_ms += self.duration_ms
        self.duration_ms = 0


class Judge:
    """The latest facts of all brokers. A new active controller starts without any."""

    def __init__(self, *, lag_ms_max: int, demotes_slow: bool) -> None:
        """The arguments are `replica.lag.time.max.ms` and `slow.broker.demotion.enable`."""
        self._demotes_slow = demotes_slow
        self._background_hang_ms_max = background_hang_ms_max(lag_ms_max)
        self._reports: dict[NodeId, Report] = {}
        self._standstills: dict[NodeId, _Standstill] = {}
        # Since when each of these directories has been full while another broker had room.
        self._full_since_ms: dict[DirectoryId, int] = {}
        # A broker stays here until all its links are reliable again.
        self._demoted_for_links: frozenset[NodeId] = frozenset()
        self._stalled_at_ms: dict[DirectoryId, int] = {}  # When each last reported a stall.
        self._compares_disks = False
        self._pace = Pace()

    # --- Facts ---

    def note_report(self, node_id: NodeId, report: Report) -> None:
        self._reports[node_id] = report
        for disk in report.disks:
            if disk.stalled_ms >= LATE_MS:
                self._stalled_at_ms[disk.directory_id] = report.received_ms

    def note_metadata(
        self, node_id: NodeId, *, offset: Offset, committed_offset: Offset, now_ms: int
    ) -> None:
        """Note where the metadata of a broker ends, and where the committed metadata ends."""
        standstill = self._standstills.get(node_id)
        if offset >= committed_offset:
            self._standstills.pop(node_id, None)
        elif standstill is None or offset > standstill.offset:
            self._standstills[node_id] = _Standstill(offset, now_ms)
        elif offset == standstill.offset:
            standstill.duration_ms = now_ms - standstill.since_ms

    def forget(self, node_id: NodeId) -> None:
        """Forget the facts of a broker that is fenced. It may return as a new process."""
        self._reports.pop(node_id, None)
        self._standstills.pop(node_id, None)

    def _stood_still_ms(self, node_id: NodeId) -> int:
        standstill = self._standstills.get(node_id)
        return 0 if standstill is None else standstill.duration_ms

    def _recent_reports(self, now_ms: int) -> dict[NodeId, Report]:
        return {
            node_id: report
            for node_id, report in self._reports.items()
            if now_ms - report.received_ms < REPORT_LIFETIME_MS
        }

    def _suspect_links(self, now_ms: int) -> list[ReportedLink]:
        return [link for report in self._recent_reports(now_ms).values() for link in report.links]

    # --- Answers for single brokers ---

    def is_full(self, node_id: NodeId) -> bool:
        """True if the last report of a broker has a full disk."""
        report = self._reports.get(node_id)
        return report is not None and any(disk.is_full for disk in report.disks)

    def wants_reports(self, broker: Broker) -> bool:
        """True if a broker should probe and report, even if it sees nothing wrong."""
        is_in_doubt = self._is_faulty(broker) or self._stood_still_ms(broker.node_id) >= LATE_MS
        is_compared = self._compares_disks or self._pace.needs_reports
        return broker.reports_faults and (is_compared or is_in_doubt)

    def must_isolate(self, image: MetadataImage, node_id: NodeId, *, leading_count: int) -> bool:
        """True if a faulty broker must send its clients away, because its metadata misleads them.

        `image` is the committed metadata. `leading_count` is the number of partitions that the
        broker leads according to its own.
        """
        broker = image.brokers.get(node_id)
        if broker is None or self._stood_still_ms(node_id) < TICK_MS:
            return False
        if any(fault.kind == FaultKind.STALE_METADATA for fault in broker.faults):
            return True
        return self._is_faulty(broker) and image.load(node_id).leading < leading_count

    def _is_faulty(self, broker: Broker) -> bool:
        return bool(broker.faults) or broker.node_id in self._demoted_for_links

    def unfit_leaders(self, *, now_ms: int) -> frozenset[NodeId]:
        """Return the brokers to which leadership must not return yet, because of their links."""
        suspects = self._suspect_links(now_ms)
        sources = {link.source for link in suspects}
        return (self._demoted_for_links & sources) | {link.target for link in suspects}

    # --- The verdict ---

    def judge(
        self, image: MetadataImage, live: Mapping[NodeId, Liveness], *, now_ms: int
    ) -> Verdict:
        """Return the faults of the live brokers. `image` has those that were found before."""
        broken, demoted = self._judge_links(image, live, now_ms)
        faults = self._judge_disks(image, live, now_ms)
        compared = [image.brokers[node_id] for node_id in live] if self._demotes_slow else []
        slow = self._pace.judge(compared, self._recent_reports(now_ms), now_ms=now_ms)
        for node_id, found in slow.items():
            own = faults.setdefault(node_id, [])
            stopped = {fault.directory_id for fault in own}
            own += (fault for fault in found if fault.directory_id not in stopped)
        for node_id in live:
            if self._is_stale(image.brokers[node_id], live):
                faults.setdefault(node_id, []).append(Fault(FaultKind.STALE_METADATA, NO_UUID))
        return Verdict(
            broken,
            demoted,
            frozenset(live),
            _drop_mild_faults_if_needed(faults, has_broken_link=bool(broken)),
        )

    def _judge_links(
        self, image: MetadataImage, live: Mapping[NodeId, Liveness], now_ms: int
    ) -> tuple[frozenset[tuple[NodeId, NodeId]], frozenset[NodeId]]:
        """Return the broken links between live brokers, and the brokers to demote."""
        self._demoted_for_links &= self.unfit_leaders(now_ms=now_ms)
        suspects = [
            link
            for link in self._suspect_links(now_ms)
            if link.source in live and link.target in live
        ]
        confirmed = {link.ends: link for link in suspects if _is_confirmed(link, live)}
        broken = [
            link
            for link in suspects
            if link.ends in confirmed or _has_failed_with_opposite(link, confirmed)
        ]
        demoted = self._choose_demoted(image, broken, suspects)
        self._demoted_for_links |= demoted
        return frozenset(link.ends for link in broken), demoted

    def _choose_demoted(
        self, image: MetadataImage, broken: list[ReportedLink], suspects: list[ReportedLink]
    ) -> frozenset[NodeId]:
        """Return a few brokers that include an end of each broken link."""
        # The links of one faulty machine time out one after the other. So late ones count, too.
        suspect_counts = Counter(end for link in suspects for end in link.ends)

        def rank(node_id: NodeId) -> tuple[int, ...]:
            was_demoted = node_id in self._demoted_for_links
            return suspect_counts[node_id], was_demoted, -image.load(node_id).leading, node_id

        demoted = set()
        while broken:
            worst = max({end for link in broken for end in link.ends}, key=rank)
            demoted.add(worst)
            explained = [link for link in suspects if worst in link.ends]
            suspect_counts.subtract(end for link in explained for end in link.ends)
            broken = [link for link in broken if worst not in link.ends]
        return frozenset(demoted)

    def _is_stale(self, broker: Broker, live: Mapping[NodeId, Liveness]) -> bool:
        """True if a broker's metadata has stood still behind that of most others."""
        own = self._standstills.get(broker.node_id)
        if own is None or not broker.reports_faults:
            return False
        if any(fault.kind == FaultKind.STALE_METADATA for fault in broker.faults):
            return True  # It stays out until it has caught up.
        others = (self._standstills.get(node_id) for node_id in live if node_id != broker.node_id)
        if not _is_most(other is None or other.offset > own.offset for other in others):
            own.restart()  # The time in which the others stood still, too, does not count.
            return False
        liveness = live[broker.node_id]
        # A demoted broker does not fetch from the new leaders, which wait for it in their ISRs.
        limit_ms = LATE_MS if self._is_faulty(broker) else max(BROKEN_MS, liveness.timeout_ms)
        return min(own.duration_ms, liveness.steady_ms) >= limit_ms

    def _judge_disks(
        self, image: MetadataImage, live: Mapping[NodeId, Liveness], now_ms: int
    ) -> dict[NodeId, list[Fault]]:
        """Return the hung and full disks, and note whether more reports are needed."""
        disks = {node_id: report.disks for node_id, report in self._recent_reports(now_ms).items()}
        brokers = [image.brokers[node_id] for node_id in live]
        stalling = {
            directory_id
            for directory_id, stalled_at_ms in self._stalled_at_ms.items()
            if now_ms - stalled_at_ms < STEADY_MS
        }
        self._compares_disks = False
        faults: dict[NodeId, list[Fault]] = {}
        for broker in brokers:
            known = {
                fault.directory_id: fault
                for fault in broker.faults
                if fault.is_of_disk and not fault.is_mild
            }
            if not disks.get(broker.node_id):
                # A fault ends only by a report, which the next heartbeat's response asks for.
                faults[broker.node_id] = list(known.values())
                continue
            for disk in disks[broker.node_id]:
                known_fault = known.get(disk.directory_id)
                if known_fault is None and not disk.is_full and disk.stalled_ms < LATE_MS:
                    self._full_since_ms.pop(disk.directory_id, None)
                    continue
                peers = _Peers([each for each in brokers if each is not broker], disks, stalling)
                fault = self._disk_fault(disk, known_fault, peers, live[broker.node_id], now_ms)
                self._compares_disks |= fault is None or fault.kind != FaultKind.FULL_DISK
                if fault is not None:
                    faults.setdefault(broker.node_id, []).append(fault)
        return faults

    def _disk_fault(
        self, disk: DiskFacts, known: Fault | None, peers: _Peers, liveness: Liveness, now_ms: int
    ) -> Fault | None:
        """Return the worst fault of one disk. `known` is the one that the metadata has."""
        was_full = known is not None and known.kind == FaultKind.FULL_DISK
        if self._is_full_alone(disk, peers, now_ms) or (was_full and disk.is_full):
            return Fault(FaultKind.FULL_DISK, disk.directory_id)
        if self._is_hung(disk, peers, liveness):
            return Fault(FaultKind.HUNG_DISK, disk.directory_id)
        if known is not None and not was_full:
            return None if _has_recovered(disk, peers) else known
        return None

    def _is_full_alone(self, disk: DiskFacts, peers: _Peers, now_ms: int) -> bool:
        """True if a disk has been full for a while, and another broker has had room meanwhile.

        Brokers on one disk notice one after the other that it is full, or that it has room again.
        """
        if not (disk.is_full and peers.have_room):
            self._full_since_ms.pop(disk.directory_id, None)
            return False
        return now_ms - self._full_since_ms.setdefault(disk.directory_id, now_ms) >= LATE_MS

    def _is_hung(self, disk: DiskFacts, peers: _Peers, liveness: Liveness) -> bool:
        is_overdue = disk.stalled_ms >= self._background_hang_ms_max
        if peers.are_all_older:
            return is_overdue
        stops_writes = disk.delays_writes and disk.stalled_ms >= max(
            HUNG_MS, liveness.usual_timeout_ms
        )
        return (is_overdue or stops_writes) and peers.do_most_flush


class _Peers(NamedTuple):
    """The other live brokers, with which a disk is compared."""

    brokers: Sequence[Broker]
    disks: Mapping[NodeId, Sequence[DiskFacts]]
    stalling: Collection[DirectoryId]  # The disks of all brokers that have stalled lately.

    @property
    def have_room(self) -> bool:
        """True if one has room. A broker that can't report its disks is assumed to."""
        return any(
            not broker.reports_faults
            or any(disk.has_room for disk in self.disks.get(broker.node_id, ()))
            for broker in self.brokers
        )

    @property
    def are_all_older(self) -> bool:
        """True if all run Apache Kafka or a release up to 0.7.0, and so measure nothing."""
        return bool(self.brokers) and not any(broker.reports_faults for broker in self.brokers)

    @property
    def do_most_flush(self) -> bool:
        """True if most complete flushes on all their disks. Each may have a good and a bad one."""
        return _is_most(bool(disks) and all(map(self.flushes, disks)) for disks in self._probed())

    @property
    def do_most_stall(self) -> bool:
        return _is_most(
            any(disk.directory_id in self.stalling for disk in disks) for disks in self._probed()
        )

    def flushes(self, disk: DiskFacts) -> bool:
        return disk.has_recent_flush and disk.directory_id not in self.stalling

    def _probed(self) -> list[list[DiskFacts]]:
        return [
            [disk for disk in self.disks.get(broker.node_id, ()) if not disk.is_full]
            for broker in self.brokers
            if broker.reports_faults and all(fault.is_mild for fault in broker.faults)
        ]


def _has_recovered(disk: DiskFacts, peers: _Peers) -> bool:
    """True if a disk that has hung flushes steadily again, or stalls no more than the others."""
    is_flushing_now = disk.has_recent_flush and disk.stalled_ms < LATE_MS
    return peers.flushes(disk) or (is_flushing_now and peers.do_most_stall)


def _drop_mild_faults_if_needed(
    faults: Mapping[NodeId, Sequence[Fault]], *, has_broken_link: bool
) -> dict[NodeId, tuple[Fault, ...]]:
    """Drop the faults of slow brokers while a link is broken, or another has a worse fault.

    The ISRs then need the slow replicas.
    """
    severe = {
        node_id: tuple(fault for fault in found if not fault.is_mild)
        for node_id, found in faults.items()
    }
    severely_faulty = {node_id for node_id, found in severe.items() if found}
    remaining = {}
    for node_id, found in faults.items():
        is_needed = has_broken_link or bool(severely_faulty - {node_id})
        if counted := severe[node_id] if is_needed else tuple(found):
            remaining[node_id] = counted
    return remaining


def _is_most(votes: Iterable[bool]) -> bool:
    counts = Counter(votes)
    return counts[True] > counts[False]


def _is_confirmed(link: ReportedLink, live: Mapping[NodeId, Liveness]) -> bool:
    """True if the link was silent for a whole session in which both brokers sent heartbeats.

    Otherwise the cause may be a process that stood still, and fencing handles that.
    """
    source = live[link.source]
    target = live[link.target]
    silent_ms = min(link.silent_ms, source.steady_ms, target.steady_ms)
    return link.is_broken and silent_ms >= max(source.timeout_ms, target.timeout_ms)


def _has_failed_with_opposite(
    link: ReportedLink, confirmed: Mapping[tuple[NodeId, NodeId], ReportedLink]
) -> bool:
    """True if the opposite direction is broken, and this one has been silent half as long.

    Both have probably failed together. A new leader must not count on this one.
    """
    opposite = confirmed.get((link.target, link.source))
    return opposite is not None and 2 * link.silent_ms >= opposite.silent_ms
