"""PURE: the configs with which a topic, and its copies, forget what the source has deleted.

One config sets the pace: the erasure period is the topic's `max.compaction.lag.ms`. Nothing takes
longer than three periods. The topics of earlier releases have no period until their owner sets it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.base.text.shell import shell_command

from .definitions import Cut, Definition

DAY_MS: Final = 24 * 3600 * 1000
PERIOD: Final = "max.compaction.lag.ms"
PERIOD_MS_DEFAULT: Final = 9 * DAY_MS
NO_PERIOD: Final = 2**63 - 1
NO_RETENTION: Final = {"retention.ms": "-1", "retention.bytes": "-1"}
HISTORY: Final = "min.compaction.lag.ms"
TOMBSTONES: Final = "delete.retention.ms"
TOMBSTONES_MS_MAX: Final = 14 * DAY_MS  # A reader may take a holiday.
SEGMENT_MS: Final = 2 * DAY_MS
POLICY: Final = "cleanup.policy"
CONFIGS: Final = (POLICY, PERIOD, HISTORY, TOMBSTONES, *NO_RETENTION)


class CapturedTopic(NamedTuple):
    """The topic of a table, with those of `CONFIGS` that the user may see."""

    definition: Definition
    configs: Mapping[str, str]

    @property
    def period_ms(self) -> int | None:
        """The time after which the capture deletes records, or None if it never does."""
        return None if self.definition.status == "removed" else cut_period_ms_of(self.configs)

    @property
    def changes_ms(self) -> int | None:
        """How long compaction keeps each change, or at least each tombstone. None: for ever."""
        return self.tombstones_ms and (int(self.configs.get(HISTORY, 0)) or self.tombstones_ms)

    @property
    def tombstones_ms(self) -> int | None:
        """The age at which compaction may drop a tombstone, or None without compaction."""
        # When compaction begins, it also removes the old changes from the time of its wait.
        is_awaited = self.definition.erasure.awaits_compaction and self.period_ms is not None
        if "compact" not in self.configs.get(POLICY, "") and not is_awaited:
            return None
        return int(self.configs.get(HISTORY, 0)) + int(self.configs.get(TOMBSTONES, DAY_MS))

    def may_compact(self, timestamp_ms: int) -> bool:
        """False if compaction leaves all events from this time on, because they are inserts."""
        only_inserts_ms = self.definition.erasure.only_inserts_ms
        return only_inserts_ms is None or timestamp_ms < only_inserts_ms

    def compacted_before_ms(self, time_ms: int) -> int:
        """Return this time, or an earlier one if compaction leaves the events in between."""
        only_inserts_ms = self.definition.erasure.only_inserts_ms
        return time_ms if only_inserts_ms is None else min(time_ms, only_inserts_ms)

    def next_cut(self, partition: int, offset: int) -> Cut | None:
        """Return the first cut that deletes this offset."""
        erasure = self.definition.erasure
        cuts = filter(None, (*erasure.cuts, erasure.emptying))
        return next((cut for cut in cuts if offset < cut.offsets.get(partition, 0)), None)


def erasure_configs(own: Mapping[str, str], *, has_key: bool) -> dict[str, str]:
    """Return the configs for the topic of a table. `own` has those that the user has chosen."""
    # Compaction waits for the newest record of a segment, so the period covers one segment more.
    history_ms = int(own[HISTORY]) if own.get(HISTORY, "").isdecimal() else 0
    period_ms = min(max(PERIOD_MS_DEFAULT, history_ms + SEGMENT_MS), NO_PERIOD)
    # `delete` only allows DeleteRecords. Retention would remove rows that the table still has.
    configs = {PERIOD: str(period_ms), "segment.ms": str(SEGMENT_MS)} | NO_RETENTION
    if not has_key:
        return configs | {POLICY: "delete"}
    # A tombstone has the deleted key, so a shorter period also shortens its time.
    if own.get(PERIOD, "").isdecimal():
        period_ms = int(own[PERIOD])
    tombstones_ms = min(max(2 * period_ms, DAY_MS), TOMBSTONES_MS_MAX)
    return configs | {POLICY: "compact,delete", TOMBSTONES: str(tombstones_ms)}


def event_configs(own: Mapping[str, str], *, has_key: bool) -> dict[str, str]:
    """Return how long the topic of a table keeps its events. `own` has the user's configs."""
    # With a key, the topic has every change for a week, and the newest row of each key for ever.
    history = {HISTORY: str(7 * DAY_MS)} if has_key else {}
    if POLICY in own:
        return {**history, **own}
    # Without a policy, the user's retention is meant for the tables without a key.
    chosen = {name: own[name] for name in own if not (has_key and name.startswith("retention."))}
    return history | erasure_configs(own, has_key=has_key) | chosen


def period_ms_of(configs: Mapping[str, str]) -> int | None:
    period_ms = int(configs.get(PERIOD, NO_PERIOD))
    return None if period_ms == NO_PERIOD else period_ms


def cut_period_ms_of(configs: Mapping[str, str]) -> int | None:
    """Return the period, if the topic also allows a capture to delete its records."""
    return period_ms_of(configs) if "delete" in configs.get(POLICY, "") else None


def is_ready_for_compaction(configs: Mapping[str, str]) -> bool:
    """True if a topic has the configs of a table with a key, except perhaps the policy."""
    has_lags = cut_period_ms_of(configs) is not None and int(configs.get(HISTORY, 0)) > 0
    return has_lags and NO_RETENTION.items() <= configs.items()


def has_retention(configs: Mapping[str, str]) -> bool:
    return "delete" in configs.get(POLICY, "") and int(configs.get("retention.ms", -1)) >= 0


def resend_wait_ms(configs: Mapping[str, str], *, has_key: bool) -> int | None:
    """Return how long stale values stay before --erase sends all rows again, if it does."""
    period_ms = cut_period_ms_of(configs)
    if period_ms is None or (has_retention(configs) and not has_key):
        return None
    # A table without a key may need two rounds. See pipelines/jobs/capture/erasure.py.
    return 2 * period_ms if has_key else period_ms


def keep_command(topic: str) -> str:
    """Return the command after which a capture deletes nothing from a topic."""
    return shell_command("raftlog", "configs", "unset", "topic", names=[topic, PERIOD])


def alter_command(topics: Sequence[str], configs: Mapping[str, str]) -> str:
    options = [word for name, value in configs.items() for word in ("-c", f"{name}={value}")]
    return shell_command("raftlog", "topics", "alter", *options, names=topics)
