"""A voter that was suspended or disconnected waits for the leader before it starts an election."""

from __future__ import annotations

import pytest
from voter_bench import Bench

ASLEEP_S = 5.0
ELECTION_S_MAX = 1.0  # With the timing of the test bench.


def led() -> Bench:
    """Return three voters. Voter 1 leads, and voter 3 has been suspended since then."""
    bench = Bench(3)
    bench.elect(1)
    bench.run()
    pass_time(bench)
    return bench


def pass_time(bench: Bench) -> None:
    """Let voters 1 and 2 continue without voter 3."""
    end_s = bench.now_s + ASLEEP_S
    while bench.now_s < end_s:
        bench.heartbeat(1)
        bench.run({1, 2})


def test_a_resumed_voter_does_not_depose_a_running_leader() -> None:
    bench = led()
    term = bench.voters[1].raft.term
    bench.voters[3].turn()
    assert not bench.sent
    bench.heartbeat(1)
    bench.run()
    assert bench.voters[1].raft.is_leader
    assert {voter.raft.term for voter in bench.voters.values()} == {term}


def test_a_reconnected_voter_does_not_depose_a_running_leader() -> None:
    bench = led()
    term = bench.voters[1].raft.term
    for peer in (1, 2):
        bench.voters[3].disconnected(peer, hasten_s=None)
    pass_time(bench)
    for peer in (1, 2):
        bench.voters[3].connected(peer, hasten_s=None)
    bench.voters[3].turn()
    assert {sent.message["type"] for sent in bench.sent} == {"member"}
    bench.heartbeat(1)
    bench.run()
    assert bench.voters[3].raft.term == term


@pytest.mark.parametrize("late_s", [ELECTION_S_MAX, ASLEEP_S], ids=["one-timeout-late", "asleep"])
def test_a_resumed_voter_without_a_leader_starts_an_election_after_one_more_timeout(
    late_s: float,
) -> None:
    """This holds however late the voter runs: a slow machine must still get a leader."""
    bench = led()
    bench.voters[3].turn()
    bench.now_s += late_s
    bench.voters[3].turn()
    bench.run({2, 3})
    assert bench.voters[3].raft.is_leader
