"""Snapshots that a leader sends to a voter far behind."""

from __future__ import annotations

from voter_bench import Bench


def behind() -> Bench:
    """Return three voters.

    Voter 1 leads, and its log no longer has the entries that voter 3 needs.
    """
    bench = Bench(3, snapshot_bytes=4000, segment_bytes=1000)
    bench.elect(1, by={1, 2})
    write(bench, 1, {1, 2})
    assert bench.voters[1].journal.start_offset > 0
    return bench


def write(bench: Bench, leader: int, among: set[int]) -> None:
    for number in range(60):
        bench.propose(leader, b"%d" % number + b"x" * 200)
        bench.run(among)
        for node_id in among:
            bench.voters[node_id].turn()


def test_a_replaced_leader_deletes_its_log_again() -> None:
    """The unfinished transfer must not keep all later entries."""
    bench = behind()
    for _ in range(12):  # The first chunk was lost. It is sent again after a while.
        bench.heartbeat(1)
        bench.run(keep=lambda sent: sent.message["type"] == "snapshot_chunk")
    assert any(sent.message["type"] == "snapshot_chunk" for sent in bench.sent)
    bench.sent.clear()
    bench.voters[2].disconnected(3, hasten_s=None)
    bench.elect(2, by={1, 2})
    for _ in range(3):
        write(bench, 2, {1, 2})
    assert bench.voters[1].journal.start_offset == bench.voters[2].journal.start_offset
