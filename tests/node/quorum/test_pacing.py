"""Bulk data is paced to the link's bandwidth, so that heartbeats arrive in time."""

from __future__ import annotations

import heapq

import pytest
from voter_bench import Bench, Sent

from raftlog.node.quorum.engine.pacing import (
    WINDOW_BYTES_FIRST,
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    Pace,
)
from raftlog.node.quorum.messages import encode_message

HEARTBEAT_S = 0.1  # With the timing of the test bench.


def pace_on(bytes_per_s: float, latency_s: float) -> Pace:
    """Return the pace after a while of bulk data on such a link."""
    pace = Pace(delay_s_max=0.2)
    now_s = 0.0
    pace.sent(1, 100, now_s)
    now_s += latency_s + 100 / bytes_per_s
    pace.answered(1, now_s)
    for index in range(2, 60):
        size_bytes = pace.room_bytes
        pace.sent(index, size_bytes, now_s)
        now_s += latency_s + size_bytes / bytes_per_s
        pace.answered(index, now_s)
    return pace


@pytest.mark.parametrize("latency_s", [0.001, 0.05, 0.3], ids="latency_s={}".format)
def test_the_window_follows_the_bandwidth_and_not_the_latency(latency_s: float) -> None:
    """A slow disk or a long way needs no small messages."""
    assert pace_on(1e9, latency_s).window_bytes == WINDOW_BYTES_MAX
    assert 0.05 <= pace_on(125_000, latency_s).window_bytes / 125_000 <= 0.2
    assert pace_on(1000, latency_s).window_bytes == WINDOW_BYTES_MIN


def test_small_entries_do_not_change_the_window() -> None:
    pace = Pace(delay_s_max=0.2)
    for index in range(50):
        pace.sent(index, 200, index)
        pace.answered(index, index + 0.9)
    assert pace.window_bytes == WINDOW_BYTES_FIRST


class SlowLink:
    """Voter 3 is behind a link of 1 Mbit/s."""

    bytes_per_s = 125_000

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        self.free_s: dict[tuple[int, int], float] = {}
        self.on_the_way: list[tuple[float, int, Sent]] = []
        self.count = 0

    def run(self, duration_s: float) -> None:
        bench = self.bench
        end_s = bench.now_s + duration_s
        while bench.now_s < end_s:
            bench.now_s += 0.005
            for voter in bench.voters.values():
                voter.turn()
            while bench.sent:
                sent = bench.sent.pop(0)
                arrives_s = bench.now_s
                if 3 in (sent.sender, sent.receiver):
                    link = (sent.sender, sent.receiver)
                    arrives_s = self.free_s[link] = (
                        max(self.free_s.get(link, 0.0), arrives_s)
                        + len(encode_message(sent.message)[1]) / self.bytes_per_s
                    )
                self.count += 1
                heapq.heappush(self.on_the_way, (arrives_s, self.count, sent))
            while self.on_the_way and self.on_the_way[0][0] <= bench.now_s:
                bench.deliver(heapq.heappop(self.on_the_way)[2])


@pytest.mark.parametrize("is_alone", [False, True], ids=["three voters", "the slow one is needed"])
def test_a_large_entry_reaches_a_voter_behind_a_slow_link(is_alone: bool) -> None:
    """It takes eight seconds. The leader stays, also if only this voter makes a majority."""
    bench = Bench(3)
    bench.elect(1)
    bench.run()
    if is_alone:
        for node_id in (1, 3):
            bench.voters[node_id].disconnected(2, hasten_s=None)
            bench.voters[2].disconnected(node_id, hasten_s=None)
    answers = bench.propose(1, b"x" * 1_000_000, b"next")
    link = SlowLink(bench)
    link.run(10)
    assert bench.values[3].records == [b"x" * 1_000_000, b"next"]
    assert bench.voters[1].raft.is_leader
    assert bench.voters[1].raft.term == bench.voters[3].raft.term == 1
    assert len(answers) == 2
