"""When this process last changed a topic, so that its writers use no older metadata."""

from __future__ import annotations

import math

from raftlog.system.clocks import monotonic_s


class TopicChanges:
    """The time of the last change, shared by all clients of this process."""

    latest_s = -math.inf

    @classmethod
    def note(cls) -> None:
        """Call this when the brokers show the change."""
        cls.latest_s = monotonic_s()
