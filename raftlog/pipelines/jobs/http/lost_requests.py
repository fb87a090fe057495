"""PURE: finds the refusals that matter although the input accepts other requests.

The server's thread notes them. The work's thread reads them, from copies of the dicts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftlog.pipelines.job_state.open_gaps import LAST_MS, as_gap
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.traffic import LastRefusal

from .options import MESSAGE_BYTES_MAX

SERIES_MIN: Final = 3
SHARE_MIN: Final = 0.05
# A series must last this long. Only a real sender has a secret, so a wrong one needs less time,
# and no share.
LASTING_S: Final = 300.0
FAILED_LOGINS_LASTING_S: Final = 60.0
# A series ends after a pause that is this many times its usual one, within these limits.
PAUSES_MAX: Final = 3
PAUSE_S_RANGE: Final = (60.0, 3600.0)


class _Series(NamedTuple):
    first: LastRefusal
    last_ms: int
    length: int
    accepted_before: int = 0  # The topic's accepted requests before the first refusal.

    @property
    def duration_s(self) -> float:
        return (self.last_ms - self.first.time_ms) / 1000

    def has_ended(self, now_s: float) -> bool:
        shortest_s, longest_s = PAUSE_S_RANGE
        pause_s = longest_s
        if self.length > 1:
            pause_s = PAUSES_MAX * self.duration_s / (self.length - 1)
        return now_s - self.last_ms / 1000 > min(max(pause_s, shortest_s), longest_s)

    def continued(self, refusal: LastRefusal) -> _Series:
        return self._replace(last_ms=refusal.time_ms, length=self.length + 1)

    @property
    def figures(self) -> dict[str, int | str]:
        return {"requests": self.length, "status": self.first.status, "reason": self.first.reason}


class LostRequests:
    def __init__(self) -> None:
        self.accepted_counts: Counter[str] = Counter()  # By topic.
        self._gaps: dict[tuple[str, str], _Series] = {}  # By topic and reason.
        # By topic, and by whether the secret was wrong.
        self._series: dict[tuple[str, bool], _Series] = {}

    def note_lost(self, topic: str, refusal: LastRefusal) -> None:
        """Note the refusal of a sender that has proved its identity, and will not try again."""
        gap = self._gaps.get((topic, refusal.reason), _Series(refusal, 0, 0))
        self._gaps[topic, refusal.reason] = gap.continued(refusal)

    def note_refused(self, topic: str, refusal: LastRefusal, *, is_failed_login: bool) -> None:
        series = self._series.get((topic, is_failed_login))
        if series is None or series.has_ended(refusal.time_ms / 1000):
            series = _Series(refusal, 0, 0, self.accepted_counts[topic])
        self._series[topic, is_failed_login] = series.continued(refusal)

    def gaps(self) -> Iterator[Problem]:
        for (topic, reason), gap in self._gaps.copy().items():
            figures = gap.figures | {LAST_MS: gap.last_ms}
            if reason == "size" and topic:
                figures["advised_bytes"] = MESSAGE_BYTES_MAX
            detail = f"a known sender{topic and f' of {topic}'} was refused with {gap.first}"
            problem = Problem(Cause.SENDER_REFUSED, topic, detail, figures, gap.first.time_ms)
            yield as_gap(problem, reason, gap.first.time_ms)

    def shares(self, now_s: float) -> Iterator[Problem]:
        for (topic, is_failed_login), series in self._series.copy().items():
            accepted_count = self.accepted_counts[topic] - series.accepted_before
            is_large = series.length >= SHARE_MIN * (series.length + accepted_count)
            is_lasting = is_large and series.duration_s >= LASTING_S
            if is_failed_login:
                is_lasting = series.duration_s >= FAILED_LOGINS_LASTING_S
            if is_lasting and series.length >= SERIES_MIN and not series.has_ended(now_s):
                detail = f"some requests{topic and f' for {topic}'} are refused with {series.first}"
                yield Problem(
                    Cause.SOME_REFUSED, topic, detail, series.figures, series.first.time_ms
                )
