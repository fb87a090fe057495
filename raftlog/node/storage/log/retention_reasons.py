"""Words the reason of a deletion by retention, for local and for archived segments."""

from __future__ import annotations

from typing import Final

from raftlog.base.config.topic import TopicConfig
from raftlog.base.text.display import duration_text, iso_time

ONLY_IN_ARCHIVE: Final = "of the local retention; they can still be read from the archive"
GONE_FROM_ARCHIVE: Final = "a leader has already deleted them from the archive"


def retention_reason(config: TopicConfig, *, newest_ms: int | None, is_by_size: bool) -> str:
    """`newest_ms` is the newest timestamp that has expired, or None if none has."""
    reasons = []
    if newest_ms is not None:
        reasons.append(
            f"they are older than retention.ms={config.retention_ms} "
            f"({duration_text(config.retention_ms / 1000)}), "
            f"with timestamps up to {iso_time(newest_ms)}"
        )
    if is_by_size:
        reasons.append(f"the partition is larger than retention.bytes={config.retention_bytes}")
    return ", or ".join(reasons)
