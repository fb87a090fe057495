"""A fixture that gives the console's process another time zone than UTC."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest


@pytest.fixture
def in_japan() -> Iterator[None]:
    if not hasattr(time, "tzset"):
        pytest.skip("the time zone of a process can't be changed")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()
