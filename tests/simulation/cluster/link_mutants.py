"""Planted bugs in what nodes do about broken links."""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest import mock

from raftlog.node.broker.links.probes import Prober
from raftlog.node.broker.replication.follower.followed_leaders import FollowedLeaders
from raftlog.node.controller.fencing import Fencing
from raftlog.node.core.controller.judge import Judge
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.core.replication.links import BrokerLinks, Link
from raftlog.node.server.dispatch.isolation import StaleLookups
from tests.simulation.cluster import link_scenes as scenes
from tests.simulation.cluster.link_runs import run_breakage
from tests.simulation.cluster.planting import around, mutant


def _breaking(breakage: str) -> Any:
    return partial(run_breakage, breakage, hold_s=12.0)


@mutant("two leaders can't reach each other, and both stay", own_run=_breaking("brokers:ab,ba"))
def nobody_demoted() -> Any:
    return mock.patch.object(Judge, "_choose_demoted", lambda *_: frozenset())


@mutant("leadership returns to a broker that nobody reaches", own_run=_breaking("brokers:ba,ca"))
def unreachable_leader_returns() -> Any:
    return mock.patch.object(Judge, "unfit_leaders", lambda *_, **__: frozenset())


@mutant("a broker ignores that a peer has seen it fenced", own_run=_breaking("controllers:ac,ca"))
def fencing_by_hearsay_ignored() -> Any:
    return mock.patch.object(BrokerLinks, "note_fenced", lambda *_: None)


@mutant("an isolated leader takes writes", own_run=_breaking("both:ab,ba,ac,ca"))
def isolated_leader_writes() -> Any:
    return mock.patch.object(LeaderState, "suspend", lambda *_, **__: None)


@mutant("an isolated broker repeats its stale metadata", own_run=_breaking("both:ab,ba,ac,ca"))
def isolated_broker_keeps_clients() -> Any:
    return mock.patch.object(StaleLookups, "admit", lambda *_: True)


@mutant("a leader waits long for a follower outside the ISR", own_run=scenes.JoinerLost.of_seed)
def lost_joiner_awaited() -> Any:
    return mock.patch("raftlog.node.core.replication.leader.JOIN_WAIT_MS_MIN", 30_000)


@mutant("a controller that nobody reaches fences all", own_run=_breaking("controllers:ac,bc"))
def unreachable_controller_stays() -> Any:
    return mock.patch.object(Fencing, "_is_unreachable", lambda *_: False)


@mutant("a link that fails again and again is trusted at once", own_run=scenes.FlappingLink.of_seed)
def no_probation() -> Any:
    return mock.patch.object(Link, "probation_ms", 0)


@mutant("a follower that flushes counts as silent", own_run=scenes.SlowFlushes.of_seed)
def quiet_links_not_probed() -> Any:
    return mock.patch.object(BrokerLinks, "needs_probe", lambda *_, **__: False)


@mutant("probes are always small", own_run=scenes.LargePacketsLost.of_seed)
def probes_without_padding() -> Any:
    return around(Prober, "_probe", lambda right, self, _padding: right(self, b""))


@mutant("a last survivor believes that it is cut off", own_run=scenes.LastSurvivor.of_seed)
def refusal_taken_for_silence() -> Any:
    never = property(lambda _: False, lambda *_: None)
    return mock.patch.object(Link, "is_down", never, create=True)


@mutant("backlogs share a connection with other partitions", own_run=scenes.SlowCatchUp.of_seed)
def backlog_delays_others() -> Any:
    def wrong(right: Any, *args: Any, is_behind: bool) -> None:
        right(*args, is_behind=False)

    return around(FollowedLeaders, "_follow", wrong)
