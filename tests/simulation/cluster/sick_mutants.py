"""Planted bugs in what nodes do about one sick machine."""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest import mock

from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.controller.fencing import Fencing
from raftlog.node.core.controller import judge, pace
from raftlog.node.core.controller.judge import Judge
from raftlog.node.core.metadata.entities import Fault
from raftlog.node.core.overload import Overload
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.quorum.quorum import Quorum
from tests.simulation.cluster import sick_scenes as scenes
from tests.simulation.cluster.planting import around, mutant

HOLD_S = 20.0


def _in(scene: type[scenes.SickRun]) -> Any:
    return partial(scene.of_seed, hold_s=HOLD_S)


@mutant("a voter flushes on its loop although its disk hangs", own_run=_in(scenes.HungDisk))
def voter_blocks_loop() -> Any:
    return mock.patch.object(Quorum, "avoid_hung_disk", lambda *_: None)


@mutant("a deposed broker without new metadata keeps its clients", own_run=_in(scenes.HungDisk))
def replaced_broker_not_told() -> Any:
    return mock.patch.object(Judge, "must_isolate", lambda *_, **__: False)


@mutant("metadata that stands still is no fault", own_run=_in(scenes.MissedTopic))
def stale_metadata_ignored() -> Any:
    return mock.patch.object(Judge, "note_metadata", lambda *_, **__: None)


@mutant("a leader waits for a slow follower, and takes it back", own_run=_in(scenes.SlowDisk))
def slow_follower_rejoins() -> Any:
    return mock.patch.object(LeaderState, "_is_kept_out", lambda *_: False)


@mutant("a slow follower stays out of an ISR that needs it", own_run=_in(scenes.SlowDisk))
def slow_follower_never_needed() -> Any:
    return mock.patch.object(Fault, "allows_isr_removal", lambda *_, **__: True)


@mutant("a leader does not time its writes", own_run=_in(scenes.StarvedNode))
def writes_not_timed() -> Any:
    return mock.patch.object(LeaderState, "time_write", lambda *_, **__: None)


@mutant(
    "a slow node returns because no write waits for it",
    own_run=partial(scenes.SlowLink.of_seed, hold_s=HOLD_S + pace.PROBATION_MS / 1000),
)
def slow_node_returns_at_once() -> Any:
    return mock.patch.object(pace._Evidence, "lags", lambda *_: False)


@mutant("a slow node is blamed without a look at the others", own_run=_in(scenes.AllLinksSlow))
def pace_not_compared() -> Any:
    def wrong(self: Any, _suspects: Any) -> frozenset[int]:
        return frozenset(pair.target for pair in self._slow[:1])

    return mock.patch.multiple(pace._Evidence, culprit=wrong, suspects=lambda self: self._slow)


@mutant("a controller ignores that its machine is starved", own_run=_in(scenes.OverloadedMachine))
def overload_ignored() -> Any:
    return mock.patch.object(Overload, "is_present", lambda *_, **__: False)


@mutant("the controller ignores full disks", own_run=_in(scenes.FullDisk))
def full_disk_not_judged() -> Any:
    return mock.patch.object(judge._Peers, "have_room", False)


@mutant("a disk is judged without a look at the others", own_run=_in(scenes.AllAlike))
def disks_not_compared() -> Any:
    return mock.patch.object(judge._Peers, "do_most_flush", True)


@mutant("a short stall counts as a hang", own_run=_in(scenes.ShortStalls))
def stall_taken_for_hang() -> Any:
    return mock.patch.object(judge, "HUNG_MS", 0)


@mutant("fetches for a good disk wait for a bad one", own_run=_in(scenes.OneOfTwoDisksHangs))
def bad_disk_holds_good_one() -> Any:
    return mock.patch.object(HostedPartitions, "is_on_faulty_disk", lambda *_: False)


@mutant("a new controller fences for silence in an outage", own_run=_in(scenes.SwitchOutage))
def outage_counts_for_fencing() -> Any:
    return mock.patch.object(Fencing, "_silent_in_outage", lambda *_: frozenset())


@mutant("a new controller blames links for silence in an outage", own_run=_in(scenes.SwitchOutage))
def outage_counts_for_links() -> Any:
    def wrong(right: Any, self: Fencing, image: Any) -> Any:
        live = right(self, image)
        return {node_id: each._replace(steady_ms=10**9) for node_id, each in live.items()}

    return around(Fencing, "live_brokers", wrong)
