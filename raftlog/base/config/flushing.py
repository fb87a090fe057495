"""The settings that decide whether a node flushes each record before it is acknowledged."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

FLUSH: Final = "log.flush.interval.messages"
FLUSH_SETTINGS: Final = (FLUSH, "log.flush.interval.ms", "log.flush.scheduler.interval.ms")
FLUSH_NEVER: Final = 2**63 - 1  # A value of FLUSH.


def is_flushed_by_time(given: Collection[str]) -> bool:
    """True if these settings choose only a time between flushes. That replaces the default."""
    return FLUSH not in given and any(name in given for name in FLUSH_SETTINGS)


def is_durable(settings: Mapping[str, str]) -> bool:
    """True if a node with these settings flushes each record."""
    return settings.get(FLUSH, "1").strip() == "1" and not is_flushed_by_time(settings)
