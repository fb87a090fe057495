"""What the controller learns from brokers that were late, but alive."""

from __future__ import annotations

import pytest

from raftlog.node.core.controller.patience import MEMORY_MS, Patience


@pytest.mark.parametrize(
    ("delay_ms", "allowed_ms"),
    [
        pytest.param(1999, 2000, id="in-time"),
        pytest.param(2100, 4200, id="twice-the-delay"),
        pytest.param(6000, 9000, id="upper-bound"),
        pytest.param(9000, 2000, id="outage"),
    ],
)
def test_a_late_machine_gets_twice_its_delay_unless_that_was_an_outage(
    delay_ms: int, allowed_ms: int
) -> None:
    patience = Patience(limit_ms=9000)
    assert patience.learn("north", delay_ms=delay_ms, usual_ms=2000, now_ms=0) == (
        allowed_ms > 2000
    )
    assert patience.allowed_ms("north", usual_ms=2000, now_ms=1) == allowed_ms
    assert patience.allowed_ms("south", usual_ms=2000, now_ms=1) == 2000


def test_patience_lasts_while_delays_continue() -> None:
    patience = Patience(limit_ms=9000)
    patience.learn(1, delay_ms=3000, usual_ms=2000, now_ms=0)
    assert not patience.learn(1, delay_ms=2500, usual_ms=2000, now_ms=MEMORY_MS - 1)
    assert patience.allowed_ms(1, usual_ms=2000, now_ms=2 * MEMORY_MS - 2) == 6000
    assert patience.allowed_ms(1, usual_ms=2000, now_ms=2 * MEMORY_MS) == 2000
