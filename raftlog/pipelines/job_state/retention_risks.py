"""Finds topic settings that can delete jobs while they wait, for workers, doctor and console."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicPartition
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.dead_letter_topics import KEEP_JOBS
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.waiting_jobs import first_records

from .positions import NEAR_SHARE

DAY_MS: Final = 86_400_000
BRIEF_MS: Final = 60_000  # A shorter wait is no more likely to reach a size limit than usual lag.


class RetentionRisk(NamedTuple):
    """What can be deleted, and the command that prevents it."""

    text: str
    command: str
    is_known: bool = True  # False if this user may not read the topic's configs.

    @property
    def advice(self) -> str:
        return f"To keep them, run `{self.command}`"


def queue_risks(brokers: Brokers, group: str, topics: Collection[str]) -> Iterator[RetentionRisk]:
    """Check waiting and due topics, which must keep everything. Raises ClientError."""
    for topic, configs in visible_configs(brokers, TOPIC, sorted(topics), list(KEEP_JOBS)).items():
        needed = {name: kept for name, kept in KEEP_JOBS.items() if configs.get(name, kept) != kept}
        if needed:
            yield _risk(group, topic, configs, needed)


def ordered_risks(
    brokers: Brokers, group: str, waits: Mapping[TopicPartition, tuple[int, int]], *, now_ms: int
) -> Iterator[RetentionRisk]:
    """Check the records for which partitions wait, given their offsets and due times.

    Retention deletes from the start of a log, so the records behind them last at least as long.
    Raises ClientError.
    """
    written_ms = dict.fromkeys(waits, now_ms)
    with suppress(ClientError):  # Without the record's age, the wait alone may be too long.
        for record in first_records(brokers, {key: offset for key, (offset, _) in waits.items()}):
            if record.timestamp_ms is not None and record.timestamp_ms >= 0:
                written_ms[TopicPartition(record.topic, record.partition)] = record.timestamp_ms
    due_ms = {key: time_ms for key, (_, time_ms) in waits.items()}
    keys = grouped((key.topic, key) for key in sorted(waits))
    for topic, configs in visible_configs(brokers, TOPIC, keys, list(KEEP_JOBS)).items():
        age_ms = max(due_ms[key] - min(now_ms, written_ms[key]) for key in keys[topic])
        is_long = any(due_ms[key] - now_ms > BRIEF_MS for key in keys[topic])
        # Twice the age leaves time for the backlog that grows during the wait.
        longer = {"retention.ms": str(math.ceil(2 * age_ms / DAY_MS) * DAY_MS)}
        if is_long and not configs:
            text = (
                f"this user may not read the configs of topic {topic}. If its retention.ms is "
                f"below {longer['retention.ms']}, it may delete the waiting jobs of group {group}"
            )
            yield RetentionRisk(text, _command(topic, longer), is_known=False)
        needed: dict[str, str] = {}
        if 0 <= NEAR_SHARE * int(configs.get("retention.ms", -1)) < age_ms:
            needed |= longer
        if is_long and int(configs.get("retention.bytes", -1)) >= 0:
            needed["retention.bytes"] = "-1"
        if needed and "delete" in configs.get("cleanup.policy", ""):
            yield _risk(group, topic, configs, needed)


def _risk(
    group: str, topic: str, configs: Mapping[str, str], needed: Mapping[str, str]
) -> RetentionRisk:
    limits = " and ".join(f"{name}={configs[name]}" for name in needed)
    text = f"topic {topic} can delete the waiting jobs of group {group}, because it has {limits}"
    return RetentionRisk(text, _command(topic, needed))


def _command(topic: str, configs: Mapping[str, str]) -> str:
    options = [word for name, value in configs.items() for word in ("--config", f"{name}={value}")]
    return shell_command("raftlog", "topics", "alter", *with_options([topic], *options))
