"""PURE: the metadata of an ordered worker's commits, which says what holds up a partition.

Clusters store it. Its form is `raftlog work 1 FAILURES PROBLEM`, where 1 is the version.
Zeros before FAILURES tell the `Presence`. Release 0.5.0 ignores them, but no other addition.
"""

from __future__ import annotations

import re
from enum import IntEnum
from typing import Final, NamedTuple

from raftlog.ids import WORKER_MARK

MARK: Final = WORKER_MARK
STILL_S: Final = 120.0  # Workers that end no job for this long are named.


def is_unusually_long(running_s: float, *, longest_s: float | None) -> bool:
    """True if earlier jobs suggest that a handler hangs. `longest_s` is None without any."""
    return longest_s is not None and running_s > max(STILL_S, 2 * longest_s)


class Presence(IntEnum):
    """What a worker last said about itself. The value is the number of leading zeros."""

    LEFT = 0  # It gave up the partition on purpose, or is of release 0.5.0.
    WORKING = 1
    LONG_JOB = 2  # The record has run for STILL_S.
    HANGING = 3  # See `is_unusually_long`.


class Holdup(NamedTuple):
    """How often the next record has failed, and why. A healthy partition has no `problem`."""

    failures: int = 0
    problem: str = ""
    presence: Presence = Presence.LEFT

    @classmethod
    def parse(cls, metadata: str) -> Holdup | None:
        """Return None for the commit of another client."""
        found = re.fullmatch(rf"{MARK} (0{{0,3}})(\d{{1,18}}) (.*)", metadata)
        return cls(int(found[2]), found[3], Presence(len(found[1]))) if found else None

    def __str__(self) -> str:
        return f"{MARK} {'0' * self.presence}{self.failures} {self.problem}"
