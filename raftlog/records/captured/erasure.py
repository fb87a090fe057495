"""PURE: the configs with which a topic, and its copies, forget what the source has deleted.

One config sets the pace: the erasure period is the topic's `max.compaction.lag.ms`. Nothing takes
longer than three periods. The topics of earlier releases have no period until their owner sets it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from raftlog.text.shell import shell_command

DAY_MS: Final = 24 * 3600 * 1000
PERIOD: Final = "max.compaction.lag.ms"
PERIOD_MS_DEFAULT: Final = 9 * DAY_MS
NO_PERIOD: Final = 2**63 - 1
NO_RETENTION: Final = {"retention.ms": "-1", "retention.bytes": "-1"}
HISTORY: Final = "min.compaction.lag.ms"


def erasure_configs(own: Mapping[str, str], *, has_key: bool) -> dict[str, str]:
    """Return the configs for the topic of a table. `own` has those that the user has chosen."""
    # Compaction waits for the newest record of a segment, so the period covers one segment more.
    history_ms = int(own[HISTORY]) if own.get(HISTORY, "").isdecimal() else 0
    period_ms = min(max(PERIOD_MS_DEFAULT, history_ms + 2 * DAY_MS), NO_PERIOD)
    configs = {PERIOD: str(period_ms), "segment.ms": str(2 * DAY_MS)}
    if not has_key:
        return configs | {"cleanup.policy": "delete", "retention.ms": str(14 * DAY_MS)}
    # `delete` only allows DeleteRecords. Retention would remove rows that the table still has.
    return configs | {"cleanup.policy": "compact,delete"} | NO_RETENTION


def period_ms_of(configs: Mapping[str, str]) -> int | None:
    period_ms = int(configs.get(PERIOD, NO_PERIOD))
    return None if period_ms == NO_PERIOD else period_ms


def alter_command(topics: Sequence[str], configs: Mapping[str, str]) -> str:
    options = [word for name, value in configs.items() for word in ("-c", f"{name}={value}")]
    return shell_command("raftlog", "topics", "alter", *options, names=topics)
