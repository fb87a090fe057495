"""Prints the verdict of each event."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from typing import Final

from confluent_kafka import KafkaException

from raftlog import ClientError

from .health import Health

FAILURES: Final = (AssertionError, ClientError, KafkaException, OSError, subprocess.TimeoutExpired)


class Verdicts:
    """The verdicts of the events that share a cluster."""

    def __init__(self, health: Health) -> None:
        self._health = health
        self._is_broken = False  # After a wrong answer, later verdicts would only repeat it.

    def judge(self, name: str, live_through: Callable[[], tuple[list[str], list[str]]]) -> bool:
        """Let an event happen, and print its verdict. Return True if it has passed.

        `live_through` returns the costs that are too high, and the figures to show.
        """
        if self._is_broken:
            print(f"{'not run':8}{name}")
            return False
        started_s = time.monotonic()
        try:
            failures, notes = live_through()
        except FAILURES as error:
            self._is_broken = True
            failures, notes = [str(error)], []
        failures += self._health.take_complaints()

        verdict = "FAILED" if failures else "ok"
        heading = f"{verdict:8}{name:40}{time.monotonic() - started_s:4.0f} s"
        print(heading, *failures, *notes, sep="\n" + 10 * " ", flush=True)
        return not failures
