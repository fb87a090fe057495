"""Refuses a wait that the retention of its topic would break.

A waiting record stays in its topic, so retention could delete it and all records behind it. As a
dead letter it is safe, and the records behind it run.
"""

from __future__ import annotations

import math
from typing import Final

from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.base.text.display import iso_time
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.records.text.record_types import Consumed
from raftlog.pipelines.job_state.retention_risks import BRIEF_MS

from ..handlers import Reject

KNOWN_S: Final = 60.0  # For this long, waits are accepted without another look at the configs.


def outlasts_retention(*, written_ms: int, due_ms: int, retention_ms: float, now_ms: int) -> bool:
    """True if a record expires before it is due.

    A brief wait of a record that has already expired adds no risk to that of the backlog.
    """
    expiry_ms = written_ms + retention_ms
    if expiry_ms <= now_ms:
        return due_ms - now_ms > BRIEF_MS
    return expiry_ms < due_ms


class LongWaits:
    """Knows the retention of the topics in which records wait."""

    def __init__(self, brokers: Brokers, group: str) -> None:
        self._brokers = brokers
        self._group = group
        self._known: dict[str, tuple[float, float]] = {}  # The retention, and when it was read.

    def refusal(self, topic: str, record: Consumed, due_ms: int) -> Reject | None:
        """Return why a record of `topic` can't wait until `due_ms`. Raises ClientError."""
        now_ms = wall_ms()
        time_ms = record.timestamp_ms
        written_ms = now_ms if time_ms is None or time_ms < 0 else time_ms

        def is_too_long(retention_ms: float) -> bool:
            return outlasts_retention(
                written_ms=written_ms, due_ms=due_ms, retention_ms=retention_ms, now_ms=now_ms
            )

        retention_ms, read_s = self._known.get(topic, (0, -math.inf))
        if monotonic_s() < read_s + KNOWN_S and not is_too_long(retention_ms):
            return None
        retention_ms = self._retention_ms(topic)
        self._known[topic] = retention_ms, monotonic_s()
        if not is_too_long(retention_ms):
            return None
        keep = shell_command("raftlog", "topics", "alter", "-c", "retention.ms=-1", names=[topic])
        retry = shell_command("raftlog", "groups", "retry-dead-letters", names=[self._group])
        return Reject(
            f"it can't wait until {iso_time(due_ms)}, because retention.ms={retention_ms} of topic "
            f"{topic} would delete it before. `{keep}` allows such waits, and `{retry}` lets this "
            "job wait in a topic without retention"
        )

    def _retention_ms(self, topic: str) -> float:
        """Return infinity if time deletes nothing, or if this user may not read the configs."""
        names = ["retention.ms", "cleanup.policy"]
        configs = visible_configs(self._brokers, TOPIC, [topic], names).get(topic, {})
        retention_ms = int(configs.get("retention.ms", -1))
        deletes = retention_ms >= 0 and "delete" in configs.get("cleanup.policy", "")
        return retention_ms if deletes else math.inf
