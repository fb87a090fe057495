"""Warns a writer of records that are already older than their topic's retention.

A broker acknowledges such records, and its next retention check may delete them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftlog.admin.queries.configs import TOPIC, Resource, config_values
from raftlog.client.brokers import Brokers
from raftlog.client.deadlines import limited, until
from raftlog.client.errors import ClientError
from raftlog.client.session import Session
from raftlog.system.clocks import monotonic_s, wall_ms
from raftlog.text.display import duration_text, iso_time
from raftlog.text.shell import shell_command

EXPIRY_CONFIGS: Final = ("cleanup.policy", "retention.ms", "message.timestamp.type")
FRESH_MS: Final = 5000  # Younger records cause no request.
INTERVAL_S: Final = 60.0
JOB_INTERVAL_S: Final = 3600.0
REQUEST_S_MAX: Final = 3.0
# The times from 2001 to 2286 in seconds. As milliseconds, they are in 1970.
LIKELY_SECONDS: Final = range(10**9, 10**10)


@dataclass
class _Topic:
    retention_ms: float  # Infinite if time deletes no new record.
    until_s: float  # When to read the configs again.
    has_warned: bool = False


class ExpiryWatch:
    """Checks timestamps. In each interval, a topic gets at most one look-up and one warning."""

    def __init__(self, interval_s: float = INTERVAL_S) -> None:
        self._interval_s = interval_s
        self._topics: dict[str, _Topic] = {}

    def warning(
        self, topic: str, timestamp_ms: int, configs_of: Callable[[str], Mapping[str, str]]
    ) -> str | None:
        """Return the warning that is due for a record with this timestamp, or None."""
        age_ms = wall_ms() - timestamp_ms
        if timestamp_ms <= 0 or age_ms < FRESH_MS:
            return None
        known = self._topics.get(topic)
        if known is None or monotonic_s() >= known.until_s:
            known = _Topic(_retention_ms(configs_of(topic)), monotonic_s() + self._interval_s)
            self._topics[topic] = known
        if known.has_warned or age_ms <= known.retention_ms:
            return None
        known.has_warned = True
        return _warning(topic, timestamp_ms, known.retention_ms)


def expiry_configs(session: Session, topic: str) -> Mapping[str, str]:
    """Ask the cluster briefly. The result is empty if it fails, or the user may only write."""
    deadline_s = monotonic_s() + limited(REQUEST_S_MAX)
    with suppress(ClientError), until(deadline_s), Brokers(session) as brokers:
        return config_values(brokers, Resource(TOPIC, topic), EXPIRY_CONFIGS)
    return {}


def _retention_ms(configs: Mapping[str, str]) -> float:
    retention_ms = int(configs.get("retention.ms") or -1)
    deletes = retention_ms >= 0 and "delete" in configs.get("cleanup.policy", "")
    keeps_timestamps = configs.get("message.timestamp.type") != "LogAppendTime"
    return retention_ms if deletes and keeps_timestamps else math.inf


def _warning(topic: str, timestamp_ms: int, retention_ms: float) -> str:
    command = shell_command("raftlog", "topics", "alter", "-c", "retention.ms=-1", names=[topic])
    hint = " (seconds instead of milliseconds?)" if timestamp_ms in LIKELY_SECONDS else ""
    return (
        f"records for {topic} have already expired: one has the time {iso_time(timestamp_ms)}"
        f"{hint}, and the topic's retention is {duration_text(retention_ms / 1000)}. "
        f"They may be deleted within minutes. To keep them, run `{command}`"
    )
