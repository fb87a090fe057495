"""Voters that have lost their disks: what they must not do, and that they vote again."""

from __future__ import annotations

import pytest
from voter_bench import Bench, led

from raftlog.base.ids import NO_NODE

HEARTBEATS_MAX = 40


def return_all(bench: Bench, leader: int) -> None:
    """Let all voters return."""
    for _ in range(HEARTBEATS_MAX):
        bench.heartbeat(leader)
        bench.run()
    assert not bench.returning, "they still do not vote"


def test_a_voter_that_has_forgotten_its_vote_does_not_help_the_old_leader() -> None:
    """Voter 3 elects voter 2 and loses its disk.

    Voter 1, which does not know of its successor, must not commit with it.
    """
    bench = led(3)
    bench.elect(2, by={2, 3})
    bench.lose_disk(3)
    assert bench.voters[1].raft.is_leader
    assert bench.voters[2].raft.is_leader
    answers = bench.propose(1, b"too late")
    bench.run({1, 3})
    bench.heartbeat(1)
    bench.run({1, 3})
    assert not answers, "the entry is lost when voter 1 meets its successor"
    return_all(bench, 2)
    assert all(values.records == [b"a"] for values in bench.values.values())


def test_a_leader_without_a_majority_of_disks_steps_down() -> None:
    """Otherwise its proposals would never be answered."""
    bench = led(3)
    bench.lose_disk(3)
    answers = bench.propose(1, b"a")
    for _ in range(HEARTBEATS_MAX):
        bench.run({1, 3})
        bench.heartbeat(1)
    assert not bench.voters[1].raft.is_leader
    assert len(answers) == 1
    assert bench.voters[3].applier.leadership.leader_id == NO_NODE, "voter 3 must know it, too"


@pytest.mark.parametrize("lost", [(4, 5), (5,)], ids=["two-lost", "one-lost"])
def test_all_voters_without_their_disks_return(lost: tuple[int, ...]) -> None:
    """They do not wait for each other. Afterwards a majority may need all of them."""
    bench = led(5)
    for node_id in lost:
        bench.lose_disk(node_id)
    return_all(bench, 1)
    bench.now_s += 10
    bench.elect(2, by={2, 4, 5})
    bench.propose(2, b"new")
    bench.run({2, 4, 5})
    assert bench.values[2].records == [b"a", b"new"]


def test_one_of_two_voters_returns() -> None:
    """The other voter needs its vote.

    It has all committed entries, and knows all votes that count.
    """
    bench = led(2)
    bench.start(1)
    bench.lose_disk(2)
    bench.elect(1)
    return_all(bench, 1)
    assert bench.values[2].records == [b"a"]
