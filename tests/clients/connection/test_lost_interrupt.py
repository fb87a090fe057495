"""Ctrl-C takes effect even if it arrives while a finalizer runs."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from raftlog.clients.connection.interrupts import Interrupts


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_signal_in_a_finalizer_is_not_lost() -> None:
    class Garbage:
        def __del__(self) -> None:
            signal.raise_signal(signal.SIGINT)

    def items() -> Iterator[int]:
        Garbage()
        yield from range(3)

    with Interrupts() as interrupts, pytest.raises(KeyboardInterrupt):
        list(interrupts.awaited(items()))
