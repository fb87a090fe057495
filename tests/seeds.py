"""The seeds of random tests.

They are the same in each run, unless the variable TEST_SEED is set, as `scripts/test --soak` does.
"""

from __future__ import annotations

import os
from typing import Final

import pytest

SEED: Final = int(os.environ.get("TEST_SEED", "0"))


def sized[Size](*, ci: Size, soak: Size) -> Size:
    """Return the size of a test in this run. Mark the test `seeded`, so that `--soak` runs it."""
    return soak if SEED else ci


def seeds(*numbers: int, short: int, long: int | None = None) -> list[object]:
    """Return parameters for `range(*numbers)`, to which SEED is added.

    `scripts/test` uses the first `short` of them, `--all` and CI the first `long` (by default
    all), and `--soak` all. Name the parameter `seed`, so that `--minutes` can limit their time.
    """

    def marks(place: int) -> list[pytest.MarkDecorator]:
        if place < short:
            return []
        if long is None or place < long:
            return [pytest.mark.long]
        return [pytest.mark.soak]

    # Without a TEST_SEED, the further seeds never run, and collecting thousands of them is slow.
    chosen = range(*numbers) if "TEST_SEED" in os.environ else range(*numbers)[:long]
    return [
        pytest.param(SEED + seed, marks=[pytest.mark.random, *marks(place)])
        for place, seed in enumerate(chosen)
    ]
