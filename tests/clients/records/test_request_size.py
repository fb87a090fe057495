"""The size of requests follows the speed of a link."""

from __future__ import annotations

import random

import pytest

from raftlog.clients.records.batch_fetcher.broker_threads import ANSWER_S_MAX
from raftlog.clients.records.batch_fetcher.request_size import (
    BYTES_FIRST,
    BYTES_MAX,
    BYTES_MIN,
    FAST_S,
    SLOW_S,
    RequestSize,
)
from tests.seeds import seeds


@pytest.mark.parametrize("seed", seeds(100, short=10, long=20))
def test_the_size_settles_after_each_change_of_the_link(seed: int) -> None:
    rng = random.Random(seed)
    rate = rng.choice((None, 1, 100_000, 10**9))
    limit = min(max(rate or BYTES_MAX, BYTES_MIN), BYTES_MAX)
    size = RequestSize(bytes_per_s_max=rate)
    for _ in range(20):
        bytes_per_s = 10 ** rng.uniform(3, 9)
        delay_s = rng.uniform(0, 0.9)
        sizes = []
        for _ in range(12):
            duration_s = min(delay_s + size.bytes_max / bytes_per_s, ANSWER_S_MAX)
            size.took(duration_s, size_bytes=size.bytes_max)
            sizes.append(size.bytes_max)
        assert all(BYTES_MIN <= each <= limit for each in sizes)
        assert sizes[-1] == sizes[-2]
        assert duration_s <= SLOW_S or size.bytes_max == BYTES_MIN
        assert duration_s >= FAST_S or size.bytes_max == limit


def test_small_requests_say_nothing_about_the_link() -> None:
    size = RequestSize()
    size.took(0.001, size_bytes=100)
    assert size.bytes_max == BYTES_FIRST
