"""PURE: logs the first refusal of each reason and topic, and then only counts."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftlog.base.text.display import counted
from raftlog.pipelines.job_state.traffic import LastRefusal

COUNTS_INTERVAL_S: Final = 60.0


class RefusalLog:
    """The server's thread calls `note`, and the work's thread `take_lines`."""

    def __init__(self) -> None:
        # All three are by topic and reason.
        self._firsts: dict[tuple[str, str], LastRefusal] = {}
        self._counts: Counter[tuple[str, str]] = Counter()
        self._logged_counts: dict[tuple[str, str], int] = {}
        self._counted_s = -math.inf

    def note(self, topic: str, refusal: LastRefusal) -> None:
        """`topic` is empty unless the input has it, so that no sender can add kinds."""
        self._counts[topic, refusal.reason] += 1
        self._firsts.setdefault((topic, refusal.reason), refusal)

    def take_lines(self, now_s: float) -> Iterator[str]:
        firsts = self._firsts.copy()
        if not self._logged_counts:
            self._counted_s = now_s
        is_due = abs(now_s - self._counted_s) >= COUNTS_INTERVAL_S
        if is_due:
            self._counted_s = now_s
        for kind, first in firsts.items():
            topic, reason = kind
            whose = topic and f" for {topic}"
            if kind not in self._logged_counts:
                self._logged_counts[kind] = 1
                yield f"refused a request{whose} with {first}"
            count = self._counts[kind] - self._logged_counts[kind]
            if is_due and count:
                self._logged_counts[kind] += count
                yield f"refused {counted(count, 'more request')}{whose} for the reason `{reason}`"
