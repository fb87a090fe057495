"""PURE: the metadata of an ordered worker's commits, which says what holds up a partition.

Clusters store it. Its form is `raftlog work 1 FAILURES PROBLEM`, where 1 is the version.
Zeros before FAILURES tell the `Presence`. Release 0.5.0 ignores them, but no other addition.
Release 0.6.0 takes more than three zeros for HANGING.
PROBLEM may end with `[hold=ID due=MS turn=COUNT]`, which that release takes for a part of the text.
"""

from __future__ import annotations

import re
from enum import IntEnum
from typing import Final, NamedTuple

from raftlog.base.ids import WORKER_MARK

MARK: Final = WORKER_MARK
STILL_S: Final = 120.0  # Workers that end no job for this long are named.
DUE_GRACE_MS: Final = 30_000  # For the next commit, and for clocks that differ.
# The stored form has no field for `has_worker_died`. PROBLEM then begins with these words.
WORKER_DIED: Final = "its worker died or was cut off"
DETAILS: Final = r" ?\[hold=(\d{1,18}) due=(\d{1,18}) turn=(\d{1,9})\]"


def is_unusually_long(running_s: float, *, longest_s: float | None) -> bool:
    """True if earlier jobs suggest that a handler hangs. `longest_s` is None without any."""
    return longest_s is not None and running_s > max(STILL_S, 2 * longest_s)


class Presence(IntEnum):
    """What a worker last said about itself. The value is the number of leading zeros."""

    LEFT = 0  # It has handed the partition over, has ended on purpose, or is of release 0.5.0.
    WORKING = 1
    LONG_JOB = 2  # The record has run for STILL_S.
    HANGING = 3  # See `is_unusually_long`.
    TERMINATED = 4  # It has ended cleanly, but another worker is meant to follow.
    BEHIND = 5  # See `Delay.is_falling_behind`.
    TERMINATED_BEHIND = 6  # Both, so that the next worker keeps the warning.

    @property
    def has_left(self) -> bool:
        """True if no record of the partition can have been running when this was last stored."""
        return self in (Presence.LEFT, Presence.TERMINATED, Presence.TERMINATED_BEHIND)

    @property
    def was_behind(self) -> bool:
        return self in (Presence.BEHIND, Presence.TERMINATED_BEHIND)


class Holdup(NamedTuple):
    """How often the next record has failed, and why. A healthy partition has no `problem`."""

    failures: int = 0
    problem: str = ""
    presence: Presence = Presence.LEFT
    hold_id: int = 0  # A request to skip the record must name this.
    due_ms: int = 0  # The record must not run before this time.
    turn_size: int = 0  # After a crash: the number of records that the worker is about to run.
    has_worker_died: bool = False  # True if that is the `problem`.

    @property
    def is_held(self) -> bool:
        return bool(self.problem or self.due_ms)

    def is_waiting(self, *, now_ms: int) -> bool:
        """True if the partition stands still on purpose."""
        return self.due_ms > 0 and now_ms < self.due_ms + DUE_GRACE_MS

    @classmethod
    def parse(cls, metadata: str) -> Holdup | None:
        """Return None for the commit of another client."""
        found = re.fullmatch(rf"{MARK} (0{{0,6}})(\d{{1,18}}) (.*?)(?:{DETAILS})?", metadata)
        if found is None:
            return None
        zeros, failures, problem, *details = found.groups(default="0")
        hold_id, due_ms, turn_size = map(int, details)
        return cls(
            int(failures),
            problem,
            Presence(len(zeros)),
            hold_id,
            due_ms,
            turn_size,
            has_worker_died=problem.startswith(WORKER_DIED),
        )

    def __str__(self) -> str:
        text = self.problem
        if self.hold_id or self.due_ms or self.turn_size:
            text = f"{text} [hold={self.hold_id} due={self.due_ms} turn={self.turn_size}]".lstrip()
        return f"{MARK} {'0' * self.presence}{self.failures} {text}"
