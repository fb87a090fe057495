"""Finds the one machine that sets the pace of writes, whatever makes it slow. Part of judge.py.

Leaders report how long writes wait for each replica, themselves included. So each wait belongs to a
*pair* of a leader and a replica. A machine is slow if it is part of every slow pair, and all pairs
without it are four times as fast.

The round trips of probes fill two gaps. They stand in for a pair without writes. And a leader does
not see how long a request lay in its socket, so a write counts as at least one round trip to it.

Four things look like one slow machine, and are none:

- One busy partition. Heavy writes are compared only with writes that are about as heavy.
- Disks that are all slow. A probe needs no disk, so it can't vouch for one that delays writes.
- Nodes that share an overloaded machine. The busiest of them is the slowest.
- The time before a broker has returned. Its pairs are quick only because they were measured later.

If no quick pair carries a comparable load, the reports can't show whether another leader would be
quicker: one narrow link looks like three. Such a demotion is a *trial*. If the writes stay slow,
then all machines suffer alike, and no further trial is made for that load.

A slow broker returns when it follows as closely as the others. Some causes, such as slow reads,
show only while it leads. So it then has a probation, which doubles each time that it is slow again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.base.ids import NO_UUID, NodeId
from raftlog.node.core.metadata.entities import Broker, Fault, FaultKind
from raftlog.node.core.progress import MEMORY_MS, SLOW_MS, WINDOW_MS, DiskFacts, Report, Wait

SLOWER_FACTOR: Final = 4
# A broker recovers only at half the limits, so that its fault does not flap (hysteresis).
RETURN_FACTOR: Final = 2
# So little makes no healthy machine slow. If it does fill all links, the cost is one trial.
LIGHT_LOAD_BYTES_PER_S: Final = 4_000_000
TRIAL_MS: Final = 15_000  # Clients find the next leader, and its waits show whether they are slow.
LONG_WAIT_MS: Final = 1000  # A stall or a late write does not raise a mean wait so far.
# After a move, the former leader's pairs look quick while a quarter of their load still counts.
TRIED_LOAD_FACTOR: Final = 1.5
PROBATION_MS: Final = 30_000
PROBATION_MS_MAX: Final = 32 * PROBATION_MS


class _Pair(NamedTuple):
    """A wait with the broker that has measured it: a leader, or the sender of probes."""

    source: NodeId
    wait: Wait

    @property
    def target(self) -> NodeId:
        return self.wait.route.peer

    @property
    def ends(self) -> frozenset[NodeId]:
        return frozenset((self.source, self.target))


@dataclass(slots=True)
class _Probation:
    """What the judge remembers of a broker that is or was slow."""

    began_ms: int
    length_ms: int
    recovered_ms: int | None = None


@dataclass(slots=True)
class _Trial:
    """The latest demotion for which no quick pair carried a comparable load."""

    demoted: frozenset[NodeId]
    wait_ms: int
    load_bytes_per_s: int
    ends_ms: int
    has_failed: bool = False  # The writes were slow without the demoted brokers, too.
    has_paused: bool = False  # Since that load was last slow, all writes have been quick.

    def is_about(self, load_bytes_per_s: int) -> bool:
        return SLOWER_FACTOR * load_bytes_per_s >= self.load_bytes_per_s


class Pace:
    """Judges the waits. A new active controller starts without probations and trials."""

    def __init__(self) -> None:
        self.needs_reports = False  # True while all brokers should report their waits.
        self._probations: dict[NodeId, _Probation] = {}
        self._trial: _Trial | None = None
        # From when on the waits of each live broker cover a whole window. None before any is known.
        self._comparable_ms: dict[NodeId, int] | None = None

    def judge(
        self, brokers: Sequence[Broker], reports: Mapping[NodeId, Report], *, now_ms: int
    ) -> dict[NodeId, list[Fault]]:
        """Return the slow ones of these live brokers. `reports` has only recent reports."""
        evidence = _Evidence(brokers, reports)
        slow = [broker for broker in brokers if any(fault.is_mild for fault in broker.faults)]
        suspects = evidence.suspects()
        self.needs_reports = bool(slow or suspects)
        self._follow_trial(evidence, {broker.node_id for broker in slow}, now_ms)

        faults = {}
        for broker in slow:
            if not self._ends_fault(broker, evidence, now_ms):
                faults[broker.node_id] = evidence.lasting_faults(broker)
        blamed = evidence.culprit(suspects) if evidence.is_complete else frozenset()
        if self._newcomers(brokers, now_ms) - blamed:
            blamed = frozenset()
        is_slow_replica = evidence.has_slow_replica(blamed)
        # If the next leader is slow too, then the cause has moved with the partitions.
        if blamed and (is_slow_replica or not slow) and self._may_demote(blamed, evidence, now_ms):
            for node_id in sorted(blamed):
                self._begin_probation(node_id, is_slow_replica=is_slow_replica, now_ms=now_ms)
                faults[node_id] = evidence.new_faults(node_id)
        return faults

    def _may_demote(self, blamed: frozenset[NodeId], evidence: _Evidence, now_ms: int) -> bool:
        """True unless an earlier trial forbids the demotion. Begin a trial if it is one."""
        trial = self._trial
        # The load that full links report swings widely, so a lighter one needs a pause before it.
        if trial is None or (trial.has_paused and not trial.is_about(evidence.slow_load)):
            if evidence.has_slow_leader(blamed) and not evidence.has_comparable_load(blamed):
                self._trial = _Trial(
                    blamed, evidence.slow_ms, evidence.slow_load, ends_ms=now_ms + TRIAL_MS
                )
            return True
        if blamed == trial.demoted and not trial.has_failed:
            return True  # The verdict is not committed yet.
        # On full links, one wait can be many times another. So a pair must beat the trial's, too.
        limit_ms = min(trial.wait_ms, evidence.slow_ms) // SLOWER_FACTOR
        quick_load = evidence.quick_load(limit_ms, without=blamed)
        return evidence.slow_load <= TRIED_LOAD_FACTOR * quick_load

    def _follow_trial(self, evidence: _Evidence, demoted: set[NodeId], now_ms: int) -> None:
        """Note if the trial has failed. Remember that for as long as its load stays slow."""
        trial = self._trial
        if trial is None:
            return
        limit_ms = trial.wait_ms // SLOWER_FACTOR
        quick_load = evidence.quick_load(limit_ms)
        is_due = now_ms >= trial.ends_ms
        trial.has_paused |= evidence.longest_wait_without_ms(frozenset()) <= limit_ms
        if quick_load > trial.load_bytes_per_s or (is_due and trial.has_failed):
            self._trial = None
        elif is_due:
            # On a very narrow link, the waits are so long that too few end to count as slow.
            if evidence.longest_wait_without_ms(trial.demoted) > max(limit_ms, LONG_WAIT_MS):
                trial.has_failed = True
                trial.ends_ms = now_ms + MEMORY_MS
            elif trial.is_about(quick_load) or trial.demoted.isdisjoint(demoted):
                self._trial = None
        else:
            trial.has_failed |= evidence.is_slow_without(trial.demoted, limit_ms)
            if trial.has_failed and trial.is_about(evidence.slow_load):
                trial.load_bytes_per_s = max(trial.load_bytes_per_s, evidence.slow_load)
                trial.ends_ms = now_ms + MEMORY_MS
                trial.has_paused = False

    def _newcomers(self, brokers: Sequence[Broker], now_ms: int) -> set[NodeId]:
        """Note the live brokers, and return those that have come within the last WINDOW_MS."""
        known = self._comparable_ms or {}
        new_ms = now_ms if self._comparable_ms is None else now_ms + WINDOW_MS
        self._comparable_ms = {each.node_id: known.get(each.node_id, new_ms) for each in brokers}
        return {node_id for node_id, from_ms in self._comparable_ms.items() if now_ms < from_ms}

    def _begin_probation(self, node_id: NodeId, *, is_slow_replica: bool, now_ms: int) -> None:
        length_ms = 0 if is_slow_replica else PROBATION_MS
        last = self._probations.get(node_id)
        if last is not None and last.recovered_ms is None:
            # The verdict is not committed yet, or the ISRs have needed the broker.
            length_ms = max(length_ms, last.length_ms)
        elif last is not None and now_ms - (last.recovered_ms or 0) < MEMORY_MS:
            length_ms = min(max(2 * last.length_ms, PROBATION_MS), PROBATION_MS_MAX)
        self._probations[node_id] = _Probation(now_ms, length_ms)

    def _ends_fault(self, broker: Broker, evidence: _Evidence, now_ms: int) -> bool:
        # An earlier controller has found the fault if there is no probation.
        probation = self._probations.setdefault(broker.node_id, _Probation(now_ms, WINDOW_MS))
        is_on_probation = now_ms < probation.began_ms + probation.length_ms
        if is_on_probation or not evidence.is_complete or evidence.lags(broker):
            return False
        probation.recovered_ms = now_ms
        return True


def _flush_ms(disk: DiskFacts) -> int:
    """Return how long a flush takes. The median lags behind a disk that has just become slow."""
    return disk.median_flush_ms if disk.median_flush_ms >= SLOW_MS else disk.latest_flush_ms


class _Evidence:
    """The waits between the live brokers, at one moment."""

    def __init__(self, brokers: Sequence[Broker], reports: Mapping[NodeId, Report]) -> None:
        self._brokers = {broker.node_id: broker for broker in brokers}
        self._reports = {each: reports[each] for each in self._brokers if each in reports}
        # A broker that was asked always reports its disks. One with a late heartbeat may return.
        self.is_complete = len(self._reports) == len(reports) and all(
            broker.node_id in reports and reports[broker.node_id].disks
            for broker in brokers
            if broker.reports_faults
        )
        self._all_writes = self._pairs((each, own.waits) for each, own in self._reports.items())
        self._all_probes = self._pairs((each, own.probes) for each, own in self._reports.items())

        # Writes wait neither for a faulty broker, nor for a follower that catches up.
        sound = {broker.node_id for broker in brokers if not broker.faults}
        self._sound_count = len(sound)
        self._probes = [pair for pair in self._all_probes if pair.ends <= sound]
        self._slow_probes = {
            (pair.source, pair.target): pair.wait for pair in self._probes if pair.wait.is_slow
        }
        self._writes = [
            self._with_round_trip(pair)
            for pair in self._all_writes
            if pair.ends <= sound and pair.wait.route.is_in_sync and not self._flushes_for_all(pair)
        ]
        self._slow = [pair for pair in self._writes if pair.wait.is_slow]
        self.slow_ms = max((pair.wait.mean_ms for pair in self._slow), default=0)
        # Light writes share a connection with heavy ones, and then wait as long.
        self.slow_load = max((pair.wait.load_bytes_per_s for pair in self._slow), default=0)

    def _pairs(self, reported: Iterable[tuple[NodeId, Sequence[Wait]]]) -> list[_Pair]:
        return [
            _Pair(source, wait)
            for source, waits in reported
            for wait in waits
            if wait.route.peer in self._brokers
        ]

    def _with_round_trip(self, pair: _Pair) -> _Pair:
        probe = self._slow_probes.get((pair.target, pair.source))
        if probe is None:
            return pair
        mean_ms = max(pair.wait.mean_ms, probe.mean_ms)
        return _Pair(pair.source, pair.wait._replace(is_slow=True, mean_ms=mean_ms))

    def _flushes_for_all(self, pair: _Pair) -> bool:
        """True for the flush of a leader on a shared disk. Its followers do not flush."""
        disk = self._brokers[pair.source].shared_disk
        return (
            pair.source == pair.target
            and disk is not None
            and all(broker.shared_disk == disk for broker in self._brokers.values())
        )

    # --- Who is slow ---

    def suspects(self) -> list[frozenset[NodeId]]:
        """Return the brokers that are part of every slow pair, or else such machines."""
        slow = [pair.ends for pair in self._slow] or list(map(frozenset, self._slow_probes))
        if not slow:
            return []
        if common := frozenset.intersection(*slow):
            return [frozenset({node_id}) for node_id in sorted(common)]
        machines: dict[str | NodeId, set[NodeId]] = defaultdict(set)
        for node_id in sorted(frozenset.union(*slow)):
            machines[self._brokers[node_id].machine].add(node_id)
        return [frozenset(own) for own in machines.values() if all(own & ends for ends in slow)]

    def culprit(self, suspects: Sequence[frozenset[NodeId]]) -> frozenset[NodeId]:
        """Return the suspect without which writes are quick, or no broker if that is unclear."""
        if len(suspects) == self._sound_count == 2 and self._slow_probes:
            return frozenset()  # Only a third broker can show which end of a link is slow.
        proven = [suspect for suspect in suspects if self._slow and self._is_quick_without(suspect)]
        if len(proven) > 1:
            # Only one pair is slow. The leader is not the cause if it has a quick follower.
            proven = [suspect for suspect in proven if self._has_quick_sibling(suspect)]
        return proven[0] if len(proven) == 1 else frozenset()

    def has_slow_replica(self, suspect: frozenset[NodeId]) -> bool:
        return any(pair.target in suspect for pair in self._slow)

    def has_slow_leader(self, suspect: frozenset[NodeId]) -> bool:
        return any(pair.source in suspect for pair in self._slow)

    def is_slow_without(self, suspect: frozenset[NodeId], limit_ms: int) -> bool:
        return any(
            suspect.isdisjoint(pair.ends) and pair.wait.mean_ms > limit_ms for pair in self._slow
        )

    def longest_wait_without_ms(self, suspect: frozenset[NodeId]) -> int:
        waits = (pair.wait.mean_ms for pair in self._writes if suspect.isdisjoint(pair.ends))
        return max(waits, default=0)

    def quick_load(self, limit_ms: int, *, without: Collection[NodeId] = ()) -> int:
        """Return the highest load that a follower copies within `limit_ms`."""
        loads = (
            pair.wait.load_bytes_per_s
            for pair in self._writes
            if pair.wait.mean_ms <= limit_ms and pair.target not in {pair.source, *without}
        )
        return max(loads, default=0)

    def has_comparable_load(self, suspect: frozenset[NodeId]) -> bool:
        """True if the slow pairs carry at most SLOWER_FACTOR times as much as a quick one."""
        quick_load = self.quick_load(self.slow_ms // SLOWER_FACTOR, without=suspect)
        return self.slow_load <= SLOWER_FACTOR * quick_load

    def _has_quick_sibling(self, suspect: frozenset[NodeId]) -> bool:
        leaders = {pair.source for pair in self._slow} - suspect
        return any(
            pair.source in leaders and pair.target not in suspect | leaders for pair in self._writes
        )

    def _is_quick_without(self, suspect: frozenset[NodeId]) -> bool:
        others = [report for node_id, report in self._reports.items() if node_id not in suspect]
        disks = [disk for report in others for disk in report.disks]
        if any(disk.delays_writes for disk in disks):
            return False
        if any(report.is_overloaded for report in others) and self._is_overloaded(suspect):
            return False

        limit_ms = self.slow_ms // SLOWER_FACTOR
        if max(self._times_without_ms(suspect), default=limit_ms + 1) > limit_ms:
            return False
        quick = [pair for pair in self._writes if pair.wait.mean_ms <= limit_ms]
        are_disks_quick = all(disk.mean_flush_ms <= limit_ms for disk in disks)
        if not are_disks_quick and self._may_all_disks_be_slow(suspect, quick):
            return False
        return not self._may_only_be_busy(suspect)

    def _may_only_be_busy(self, suspect: frozenset[NodeId]) -> bool:
        """True if a slow pair carries so much that it may be slow on any machine."""
        return self.slow_load > LIGHT_LOAD_BYTES_PER_S and not self.has_comparable_load(suspect)

    def _may_all_disks_be_slow(self, suspect: frozenset[NodeId], quick: Sequence[_Pair]) -> bool:
        """True if all writes flush, none is quick, and probes do not point at the suspect."""
        flushes = any(pair.source == pair.target for pair in self._writes)
        return flushes and not quick and not self._answers_slowly(suspect)

    def _times_without_ms(self, suspect: frozenset[NodeId]) -> Iterator[int]:
        writes = [pair for pair in self._writes if suspect.isdisjoint(pair.ends)]
        yield from (pair.wait.mean_ms for pair in writes)
        measured = {pair.ends for pair in writes}
        for pair in self._probes:
            if suspect.isdisjoint(pair.ends) and pair.ends not in measured:
                yield pair.wait.mean_ms

    def _is_overloaded(self, suspect: Iterable[NodeId]) -> bool:
        return any(self._reports[each].is_overloaded for each in suspect if each in self._reports)

    def _answers_slowly(self, suspect: frozenset[NodeId]) -> bool:
        return any(target in suspect for _, target in self._slow_probes)

    # --- The cause. It only decides which replicas move, and what the tools say ---

    def new_faults(self, node_id: NodeId) -> list[Fault]:
        """Return the slow log directories of a slow broker, or one fault of the whole broker."""
        whole = [Fault(FaultKind.SLOW_NODE, NO_UUID)]
        own = frozenset({node_id})
        if self._answers_slowly(own):
            return whole
        disks = self._slow_disks(node_id)
        # Flushes also look slow to a process that hardly runs.
        if disks and not self._is_overloaded(own):
            return disks
        if self.has_slow_replica(own):
            return whole
        directories = set(self._brokers[node_id].directories)
        leading = {pair.wait.route.own_directory for pair in self._slow}
        if leading < directories:
            return [Fault(FaultKind.SLOW_DISK, each) for each in sorted(leading)]
        return whole

    def lasting_faults(self, broker: Broker) -> list[Fault]:
        """Return the faults of a broker that is still slow. Another disk may have become slow."""
        known = [fault for fault in broker.faults if fault.is_mild]
        awaited = {
            pair.wait.route.peer_directory
            for pair in self._all_writes
            if pair.target == broker.node_id and pair.wait.is_slow
        }
        return known + [
            each
            for each in self._slow_disks(broker.node_id)
            if each.directory_id in awaited and broker.fault_in(each.directory_id) is None
        ]

    def _slow_disks(self, node_id: NodeId) -> list[Fault]:
        disks = self._reports[node_id].disks if node_id in self._reports else ()
        return [
            Fault(FaultKind.SLOW_DISK, disk.directory_id, _flush_ms(disk))
            for disk in disks
            if disk.delays_writes and 2 * disk.mean_flush_ms >= SLOW_MS
        ]

    # --- The return ---

    def lags(self, broker: Broker) -> bool:
        """True unless a slow broker is now clearly quick, or clearly like the others."""
        node_id = broker.node_id
        own_ms = [
            pair.wait.mean_ms
            for pair in (*self._all_writes, *self._all_probes)
            if (pair.target == node_id and broker.fault_in(pair.wait.route.peer_directory))
            or (pair.source == node_id and broker.fault_in(pair.wait.route.own_directory))
        ]
        slowest_ms = max(own_ms, default=0)
        others_ms = max(self._times_without_ms(frozenset({node_id})), default=0)
        is_quick = RETURN_FACTOR * slowest_ms < SLOW_MS
        return not is_quick and RETURN_FACTOR * slowest_ms >= SLOWER_FACTOR * others_ms
