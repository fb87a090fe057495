"""PURE: counts the answers of an input, and decides when its refusals are a problem.

The server's thread notes the answers. The work's thread reads them, from copies of the dicts.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.traffic import LastRefusal, Traffic

from .lost_requests import LostRequests
from .refusal_log import RefusalLog
from .refusals import FailedLogin, Refusal

# So many refusals in a row are a problem, once the topic has accepted nothing for this long.
# One failed login is enough, because webhooks may be weeks apart, and GitHub does not retry.
STREAK_MIN: Final = 3
UNACCEPTED_S_MIN: Final = 30.0
STREAK_KEPT_S: Final = 24 * 3600.0  # Only for 503, and for unknown topics.
FAILURE_KEPT_S: Final = 30.0
OUTAGE_ECHO_S: Final = 10.0  # Requests from the time of an outage may fail this much later.
RATE_WINDOW_S: Final = 10.0
OTHER_TOPIC: Final = ""  # Stands for all topics that the input does not have.


class _Streak(NamedTuple):
    length: int
    last: LastRefusal
    is_alarming: bool


class Tally:
    """All times are those of the wall clock."""

    def __init__(self) -> None:
        self.record_count = 0
        self.log = RefusalLog()
        self._lost = LostRequests()
        self._refusal_counts: Counter[str] = Counter()
        self._last_refusal: LastRefusal | None = None
        self._samples: deque[tuple[float, int]] = deque()
        self._explained_until_s = -math.inf
        # These three are by topic.
        self._accepted_s: dict[str, float] = {}
        self._streaks: dict[str, _Streak] = {}
        self._failures: dict[str, tuple[float, Problem]] = {}

    def note_accepted(self, topic: str, record_count: int, now_s: float) -> None:
        self.record_count += record_count
        self._lost.accepted_counts[topic] += 1
        self._accepted_s[topic] = self._accepted_s[OTHER_TOPIC] = now_s
        if self._streaks or self._failures:
            self._streaks.pop(topic, None)
            self._streaks.pop(OTHER_TOPIC, None)
            self._failures.pop(topic, None)

    def note_refused(
        self, topic: str | None, refusal: Refusal, now_s: float, *, is_lost: bool = False
    ) -> None:
        """`topic` is None if the refusal does not show that a topic refuses its requests.

        `is_lost` is True if a known sender will not send this data again.
        """
        last = LastRefusal(int(now_s * 1000), int(refusal.status), refusal.reason, str(refusal))
        self._refusal_counts[refusal.reason] += 1
        self._last_refusal = last
        self.log.note(topic or OTHER_TOPIC, last)
        if is_lost:
            self._lost.note_lost(topic or OTHER_TOPIC, last)
        if topic is None:
            return
        is_sender = isinstance(refusal, FailedLogin) and topic != OTHER_TOPIC
        # Any scanner can send requests without a credential, in any number.
        is_anonymous = last.status == 401 and not is_sender
        is_explained = last.status == 503 and now_s <= self._explained_until_s
        if not (is_lost or is_anonymous or is_explained):
            self._lost.note_refused(topic, last, is_failed_login=is_sender)
        streak = self._streaks.get(topic)
        if streak is None or not self._holds(topic, streak, now_s):
            streak = _Streak(0, last, is_alarming=False)
        length = streak.length + 1
        is_alarming = streak.is_alarming or is_sender or length >= STREAK_MIN
        self._streaks[topic] = _Streak(length, last, is_alarming)

    def note_failure(self, topic: str, failure: Problem, now_s: float) -> None:
        self._failures[topic] = now_s, failure

    def note_outage(self, now_s: float) -> None:
        """The job itself sees why writes fail. It will also see the end, without any request."""
        self._explained_until_s = now_s + OUTAGE_ECHO_S

    def failure(self, now_s: float) -> Problem | None:
        failures = self._failures.copy().values()
        since_s = max(now_s - FAILURE_KEPT_S, self._explained_until_s)
        return next((each for at_s, each in failures if at_s > since_s), None)

    def problems(self, now_s: float) -> Iterator[Problem]:
        of_all = {each.subject: each for each in self._of_all_requests(now_s)}
        of_some = {each.subject: each for each in self._lost.shares(now_s)}
        yield from (of_some | of_all).values()
        yield from self._lost.gaps()

    def _of_all_requests(self, now_s: float) -> Iterator[Problem]:
        for topic, streak in self._streaks.copy().items():
            is_accepting = now_s - self._accepted_s.get(topic, -math.inf) < UNACCEPTED_S_MIN
            if streak.is_alarming and self._holds(topic, streak, now_s) and not is_accepting:
                last = streak.last
                yield Problem(
                    Cause.REQUESTS_REFUSED,
                    topic,
                    f"requests are refused with {last}",
                    {"requests": streak.length, "status": last.status, "reason": last.reason},
                )

    def traffic(self, now_s: float) -> Traffic:
        """Take a sample for the rate, and return the figures."""
        count = self.record_count
        samples = self._samples
        samples.append((now_s, count))
        while len(samples) > 2 and abs(now_s - samples[0][0]) > RATE_WINDOW_S:
            samples.popleft()
        first_s, first_count = samples[0]
        return Traffic(
            records_per_s=round((count - first_count) / max(now_s - first_s, 1), 2),
            refusal_counts=dict(self._refusal_counts),
            last_refusal=self._last_refusal,
        )

    def _holds(self, topic: str, streak: _Streak, now_s: float) -> bool:
        if topic != OTHER_TOPIC and streak.last.status != 503:
            return True  # Time does not correct a sender.
        last_s = streak.last.time_ms / 1000
        is_explained = streak.last.status == 503 and last_s <= self._explained_until_s
        return now_s - last_s < STREAK_KEPT_S and not is_explained
