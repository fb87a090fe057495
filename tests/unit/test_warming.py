"""The rule that ends the warm-up of a benchmark."""

import itertools
import os
from collections.abc import Iterable
from types import SimpleNamespace

import pytest
from benchmarks import warming
from benchmarks.warming import Round, is_warm, warm_up


def rounds_until_warm(rounds: Iterable[Round]) -> int | None:
    found = list(rounds)
    return next((count for count in range(len(found) + 1) if is_warm(found[:count])), None)


@pytest.mark.parametrize(
    ("costs", "expected"),
    [
        pytest.param([30, 31, 29, 30], 3, id="flat from the start"),
        pytest.param([33, 30, 30, 31, 30, 30], 4, id="a first round that is a little slower"),
        pytest.param(
            [200, 100, 100, 100, 100, 70, 50, 40, 40, 40, 40, 40, 40, 40], 14, id="a plateau"
        ),
        pytest.param(
            [200, 150, 120, 100, 90, 80, 70, 300, 55, 50, 45, 40],
            None,
            id="one slow round while the cost falls",
        ),
    ],
)
def test_the_warm_up_ends_when_the_cost_stops_falling(
    costs: list[float], expected: int | None
) -> None:
    assert rounds_until_warm(map(Round, costs)) == expected


def test_a_busy_compiler_continues_the_warm_up() -> None:
    assert rounds_until_warm([Round(100, 0.5)] * 10 + [Round(100, 0.0)] * 10) == 14


def test_a_rising_rate_continues_the_warm_up() -> None:
    rates = [100, 120, 140, 160, 160, 160, 160, 160, 160, 160]
    assert rounds_until_warm(Round(100, rate_per_s=rate) for rate in rates) == 10


def test_a_flat_process_gets_three_rounds(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv(warming.LIMIT_VARIABLE, raising=False)
    clock = itertools.count()
    calls = itertools.count(1)
    monkeypatch.setattr(warming, "cpu_s", lambda _: next(clock))
    monkeypatch.setattr(warming, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    warm_up(lambda: min(next(calls), 1), [os.getpid()])
    assert next(calls) == 4
    assert "warm after" in capsys.readouterr().err


def test_the_limit_is_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(warming.LIMIT_VARIABLE, "0")
    warm_up(lambda: 1, [], seconds_min=45)
    assert "NOT WARM at the limit" in capsys.readouterr().err
