"""Notices that compaction may have removed deletes before a sink with upserts has read them.

Compaction keeps a delete for `delete.retention.ms`. So the sink is safe for that long after it
began or last caught up, which is the time `complete_ms`.

`min.compaction.lag.ms` does not extend this, because it counts from a record's own timestamp. A new
sink, or one that reads a lagging mirror, can get deletes of any age.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Final

from raftlog.client.errors import NotAuthorized
from raftlog.tables.client import TableClient

from ..stores.store import wall_ms

# The table's copy of `complete_ms` may be older by this fraction of the time that a delete stays.
STORED_AGE_SHARE: Final = 0.1
STORED_AGE_MS_MIN: Final = 60_000


class MissedDeletes:
    """Compares the sink's lag with how long the topic keeps deletes. Methods raise ClientError."""

    def __init__(self, client: TableClient, topic: str, warn: Callable[[str], None]) -> None:
        self._client = client
        self._topic = topic
        self._warn = warn
        self.complete_ms = 0  # The sink has read all that the topic had at this time.

    @cached_property
    def _kept_ms(self) -> int | None:
        """How long a delete stays at least, or None if the topic is not compacted."""
        try:
            configs = self._client.topic_configs(self._topic)
        except NotAuthorized:
            self._warn(
                f"{self._topic}: without DESCRIBE_CONFIGS on it, "
                "the sink can't notice deletes that compaction removes during a long pause"
            )
            return None
        if "compact" not in configs.get("cleanup.policy", ""):
            return None
        return int(configs.get("delete.retention.ms", 0))

    def problem(self) -> str | None:
        """Return why deletes may be among unread records that compaction has removed, or None."""
        if self._kept_ms is None or wall_ms() - self.complete_ms <= self._kept_ms:
            return None
        return (
            f"{self._topic}: the table is further behind than the topic keeps deletes "
            "(delete.retention.ms), and compaction may have removed some, "
            "so deleted rows could stay in the table"
        )

    def is_worth_storing(self, stored_ms: int) -> bool:
        """True if an idle sink should commit, so that its next start does not seem late."""
        age_ms = self.complete_ms - stored_ms
        if age_ms < STORED_AGE_MS_MIN or self._kept_ms is None:
            return False
        return age_ms > STORED_AGE_SHARE * self._kept_ms
