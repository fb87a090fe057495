"""PreVote: a voter that can't win does not disturb the leader.

A voter that can win is not delayed.
"""

from __future__ import annotations

from voter_bench import Bench, Sent, led


def ask(bench: Bench, node_id: int) -> None:
    """Let the voter's election timeout end."""
    voter = bench.voters[node_id]
    while not any(
        sent.sender == node_id and sent.message["type"] in ("pre_vote", "request_vote")
        for sent in bench.sent
    ):
        voter.raft.hasten_election(delay_s=-0.001)  # The first one after a pause is put off.
        voter.turn()


def terms(bench: Bench) -> set[int]:
    return {voter.raft.term for voter in bench.voters.values()}


def test_a_voter_that_misses_the_leader_does_not_depose_it() -> None:
    bench = led()
    for _ in range(5):
        ask(bench, 3)
        bench.run()
    assert bench.voters[1].raft.is_leader
    assert terms(bench) == {1}


def test_a_voter_that_is_behind_does_not_start_elections() -> None:
    """Without the leader, the other voter wins although the first one asks all the time."""
    bench = led()
    bench.propose(1, b"b")
    bench.run({1, 2})
    bench.now_s += 0.6
    for _ in range(5):
        ask(bench, 3)
        bench.run({2, 3})
    assert bench.voters[3].raft.term == 1
    ask(bench, 2)
    bench.run({2, 3})
    assert bench.voters[2].raft.is_leader
    assert bench.values[2].records == [b"a", b"b"]


def test_a_closed_connection_to_the_leader_counts_at_once() -> None:
    """The leader's process has died. Nobody waits for the end of a timeout."""
    bench = led()
    for node_id in (2, 3):
        bench.voters[node_id].disconnected(1, hasten_s=None)
    ask(bench, 2)
    bench.run({2, 3})
    assert bench.voters[2].raft.is_leader


def test_a_voter_in_a_later_term_joins_again() -> None:
    """It can't follow a leader of an older term any more. One election brings all to one term."""
    bench = led()
    bench.voters[3].receive(
        2, {"type": "request_vote", "term": 9, "last_log_index": 0, "last_log_term": 0}
    )
    assert bench.voters[3].raft.term == 9
    ask(bench, 3)
    bench.run()
    assert bench.voters[3].raft.is_leader
    assert terms(bench) == {10}


def test_a_late_answer_does_not_start_an_election() -> None:
    """Meanwhile the voter has heard a leader."""
    bench = led()
    ask(bench, 3)
    bench.sent.clear()
    bench.heartbeat(1)
    bench.run()
    bench.deliver(Sent(2, 3, {"type": "pre_vote_answer", "term": 1, "granted": True}))
    bench.run()
    assert terms(bench) == {1}
