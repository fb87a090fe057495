"""Replication quotas: the data rate in any period, and the replicas that a topic config lists."""

from __future__ import annotations

import random

import pytest

from raftlog.base.config.topic import check
from raftlog.base.errors import InvalidConfig
from raftlog.node.core.replication.throttle import (
    BURST_MS,
    PAUSE_MS_MAX,
    UNBOUNDED_BYTES_PER_S,
    Throttle,
    is_throttled,
)


def test_without_a_rate_nothing_waits() -> None:
    throttle = Throttle(UNBOUNDED_BYTES_PER_S, now_ms=0)
    throttle.record(10**12, now_ms=0)
    assert throttle.pause_ms(now_ms=0) == 0


def test_exceeding_the_rate_causes_a_pause() -> None:
    throttle = Throttle(1000, now_ms=0)
    throttle.record(BURST_MS, now_ms=0)
    assert throttle.pause_ms(now_ms=0) == 0, "a small burst must pass at once"
    throttle.record(500, now_ms=0)
    assert throttle.pause_ms(now_ms=0) == 501
    assert throttle.pause_ms(now_ms=400) == 101
    assert throttle.pause_ms(now_ms=501) == 0


def test_a_rate_of_zero_blocks_and_a_new_rate_starts_again() -> None:
    throttle = Throttle(0, now_ms=0)
    assert throttle.pause_ms(now_ms=10**9) == PAUSE_MS_MAX
    throttle.set_rate(10, now_ms=5)
    assert throttle.pause_ms(now_ms=5) == 0
    throttle.record(10**6, now_ms=5)
    assert throttle.pause_ms(now_ms=5) == PAUSE_MS_MAX, (
        "the pause must be short, because the rate may change"
    )
    throttle.set_rate(10, now_ms=6)
    assert throttle.pause_ms(now_ms=6) > 0, "setting the same rate must not reset the pause"


@pytest.mark.parametrize("seed", range(50))
def test_no_period_exceeds_the_rate(seed: int) -> None:
    rng = random.Random(seed)
    rate = rng.choice((10, 1000, 10**6))
    size_max = rng.choice((1, 500, 10**5))
    throttle = Throttle(rate, now_ms=0)
    sent: list[tuple[int, int]] = []
    now_ms = 0
    for _ in range(300):
        pause_ms = throttle.pause_ms(now_ms=now_ms)
        now_ms += pause_ms or rng.choice((0, 0, 1, 50, 2000))
        if not throttle.pause_ms(now_ms=now_ms):
            size = rng.randint(1, size_max)
            throttle.record(size, now_ms=now_ms)
            sent.append((now_ms, size))
    for first in range(0, len(sent), 7):
        for last in range(first, len(sent), 5):
            span_ms = sent[last][0] - sent[first][0]
            total = sum(size for _, size in sent[first : last + 1])
            assert total <= rate * (span_ms + BURST_MS) / 1000 + size_max, f"seed {seed}"


def test_the_list_of_throttled_replicas() -> None:
    assert is_throttled(("0:1", "1:2"), 1, 2)
    assert not is_throttled(("0:1", "1:2"), 1, 1)
    assert is_throttled(("*",), 7, 7)
    assert not is_throttled((), 0, 1)


@pytest.mark.parametrize("text", ["", "*", "0:1", "0:1,10:22", " 0:1 , 1:2 "])
def test_valid_lists(text: str) -> None:
    check("leader.replication.throttled.replicas")(text)


@pytest.mark.parametrize("text", ["*,0:1", "0", "0:1:2", "a:1", "0:-1", "0:1;1:2"])
def test_invalid_lists(text: str) -> None:
    with pytest.raises(InvalidConfig, match="must be the literal"):
        check("follower.replication.throttled.replicas")(text)
