"""How soon writers learn that a topic has changed: at once in this process, or by a refresh."""

from __future__ import annotations

import math
import time
from typing import Final

from raftlog.base.system.clocks import monotonic_s

REFRESH_S: Final = 1.0  # How often writers ask for the metadata of their topics.
FOLLOWED_S: Final = REFRESH_S + 0.5  # The rest is for their request.


def wait_for_writers() -> None:
    """Wait until raftlog's writers in other processes know a change that the brokers show."""
    time.sleep(FOLLOWED_S)


class TopicChanges:
    """The time of the last change, shared by all clients of this process."""

    latest_s = -math.inf

    @classmethod
    def note(cls) -> None:
        """Call this when the brokers show the change."""
        cls.latest_s = monotonic_s()
