"""When a link is broken, and when a broker is isolated."""

from __future__ import annotations

import pytest

from raftlog.node.core.progress import TICK_MS
from raftlog.node.core.replication.early_acks import EarlyAcks
from raftlog.node.core.replication.links import BrokerLinks, Link, StallDetector, neighbours_of


def connected(session_timeout_ms=2000):
    links = BrokerLinks(machine=1, session_timeout_ms=session_timeout_ms)
    for peer in (2, 3):
        links.by_peer[peer] = Link(machine=peer, lag_ms_max=30_000)
        links.by_peer[peer].note_progress()
    return links


def wait(links, for_ms, *, heard=(), is_cut_off=False, offset=10):
    for _ in range(for_ms // TICK_MS):
        links.advance(TICK_MS, is_cut_off=is_cut_off, followed=frozenset({2}))
        for peer in heard:
            links.by_peer[peer].note_progress()
        links.judge_isolation(metadata_offset=offset, others=(2, 3))


@pytest.mark.parametrize(
    ("session_ms", "peer", "limit_ms"), [(2000, 2, 3000), (2000, 3, 4500), (20_000, 2, 20_000)]
)
def test_a_silent_link_breaks(session_ms, peer, limit_ms):
    links = connected(session_ms)
    wait(links, limit_ms - TICK_MS)
    assert peer not in links.unreliable_leaders()
    wait(links, TICK_MS)
    assert peer in links.unreliable_leaders()
    assert not links.successors


def test_a_failover_does_not_extend_the_time_of_a_silent_link():
    links = connected()
    wait(links, 2750)
    links.advance(TICK_MS, is_cut_off=False, followed=frozenset())
    assert links.unreliable_leaders() == {2}


def test_the_probation_grows_and_is_forgotten():
    links = connected()
    link = links.by_peer[2]
    probations_s = []
    for working_ms in (1000, 1000, 1000, 1000, 1000, 1000, 300_000):
        wait(links, working_ms, heard=(2, 3))
        wait(links, 3000, heard=(3,))
        link.note_progress()
        probations_s.append(link.probation_ms / 1000)
    assert probations_s == [0, 10, 20, 40, 60, 60, 0]


def test_an_isolation_lasts_until_the_metadata_is_current():
    links = connected()
    wait(links, 10_000, heard=(2, 3), is_cut_off=True)
    assert not links.successors
    wait(links, 2500, is_cut_off=True)
    assert links.successors == {2, 3}

    wait(links, 1000, heard=(2, 3))
    links.note_controller(metadata_offset=20, must_rejoin=False)
    wait(links, 1000, heard=(2, 3), offset=19)
    assert links.successors == {2, 3}
    wait(links, TICK_MS, offset=20)
    assert not links.successors


@pytest.mark.parametrize(("peer_offset", "successors"), [(9, set()), (11, {2, 3})])
def test_only_newer_metadata_of_a_peer_counts(peer_offset, successors):
    links = connected()
    links.note_fenced(peer_offset)
    wait(links, TICK_MS, heard=(2, 3), is_cut_off=True)
    assert links.successors == successors


def test_one_silent_machine_of_three_isolates_nobody():
    links = connected()
    wait(links, 10_000, heard=(2,), is_cut_off=True)
    assert not links.successors


def test_a_silent_broker_of_the_same_machine_isolates_nobody():
    links = connected()
    for link in links.by_peer.values():
        link.machine = 1
    wait(links, 10_000, heard=(2,), is_cut_off=True)
    assert not links.successors


@pytest.mark.parametrize("has_closed", [False, True], ids=["firewall", "ended"])
def test_refusals_isolate_a_broker_unless_its_peers_have_closed_their_connections(has_closed):
    links = connected()
    for link in links.by_peer.values():
        if has_closed:
            link.note_closed()
        link.note_refused()
    wait(links, 5000, is_cut_off=True)
    assert links.successors == (set() if has_closed else {2, 3})


def test_a_large_cluster_does_not_probe_all_pairs():
    assert neighbours_of(298, set(range(1, 301)) - {298}) == [299, 300, 1, 2]


def test_each_stalled_connection_gets_more_time():
    stall = StallDetector(fetch_wait_ms=500)
    ends_ms = [ms for ms in range(500, 16_000, 500) if stall.advance(500, is_waiting=True)]
    assert ends_ms == [2500, 7000, 15_500]


def test_a_truncation_counts_only_the_records_with_early_acks():
    acks = EarlyAcks()
    for first_offset, end_offset in ((0, 3), (3, 5), (8, 10), (12, 13)):
        acks.add(first_offset, end_offset, 2)
    assert [acks.truncate_to(offset) for offset in (13, 9, 9, 4)] == [0, 2, 0, 2]
