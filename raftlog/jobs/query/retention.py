"""Estimates up to which time retention has deleted the records of a topic. No broker tells that."""

from __future__ import annotations

import time
from contextlib import suppress
from statistics import median_low
from typing import Final

from raftlog.client.errors import NotAuthorized
from raftlog.tables.client import TableClient
from raftlog.tables.scan import Scanner, Topic

HEAD_OFFSETS: Final = 100  # A partition with fewer offsets counts as quiet.
HEAD_RECORDS: Final = 3  # Their median ignores one record that is late, or from the future.


def deleted_until_ms(client: TableClient, scanner: Scanner, topic: Topic) -> int:
    """Return the latest estimate of all partitions, or -1. Raises ClientError."""
    heads = {number: each[:HEAD_OFFSETS] for number, each in topic.offsets.items() if each.start}
    times_ms: dict[int, list[int]] = {number: [] for number in heads}
    for raw, _ in scanner.chunks(heads):
        for row in raw.select(["partition", "timestamp_ms"]).to_pylist():
            times_ms[row["partition"]].append(row["timestamp_ms"])

    expired_ms = _expired_until_ms(client, topic.name)
    estimates_ms = []
    for number, found_ms in times_ms.items():
        first_ms = median_low(found_ms[:HEAD_RECORDS]) if found_ms else expired_ms
        # The first record of a quiet partition may be weeks younger than the deleted ones.
        is_quiet = len(heads[number]) < HEAD_OFFSETS
        estimates_ms.append(min(first_ms, expired_ms) if is_quiet else first_ms)
    return max(estimates_ms, default=-1)


def _expired_until_ms(client: TableClient, topic: str) -> int:
    """Return the time before which `retention.ms` deletes records. Without a limit, it is now."""
    retention_ms = 0
    with suppress(NotAuthorized):  # --follow needs no right to see configs.
        retention_ms = max(int(client.topic_configs(topic).get("retention.ms", 0)), 0)
    return int(time.time() * 1000) - retention_ms
