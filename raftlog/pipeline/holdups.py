"""PURE: the metadata of an ordered worker's commits, which says what holds up a partition.

Clusters store it. Its form is `raftlog work 1 FAILURES PROBLEM`, where 1 is the version.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

MARK: Final = "raftlog work 1"


class Holdup(NamedTuple):
    """How often the next record has failed, and why. A healthy partition has no `problem`."""

    failures: int = 0
    problem: str = ""

    @classmethod
    def parse(cls, metadata: str) -> Holdup | None:
        """Return None for the commit of another client."""
        found = re.fullmatch(rf"{MARK} (\d{{1,18}}) (.*)", metadata)
        return cls(int(found[1]), found[2]) if found else None

    def __str__(self) -> str:
        return f"{MARK} {self.failures} {self.problem}"
