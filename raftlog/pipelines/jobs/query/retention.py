"""Tells what retention will take from a query, and estimates what it has taken."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from statistics import median_low
from typing import Final

from raftlog.base.config.successors import RETENTION_LIMITS
from raftlog.base.text.display import duration_text
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import InvalidArgument, NotAuthorized
from raftlog.pipelines.job_state.positions import Retention
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Scanner, Topic

from .options import Options

HEAD_OFFSETS: Final = 100  # A partition with fewer offsets counts as quiet.
HEAD_RECORDS: Final = 3  # Their median ignores one record that is late, or from the future.


def refuse_expiring_table(topic: str, configs: Mapping[str, str]) -> None:
    """Raise InvalidArgument if retention can delete the rows of a table.

    The advice is not compaction, which would make the topic refuse records without a key.
    """
    limits = [key for key in RETENTION_LIMITS if int(configs.get(key, -1)) >= 0]
    if not limits or "delete" not in configs.get("cleanup.policy", ""):
        return
    found = " and ".join(f"{key}={configs[key]}" for key in limits)
    changes = [word for key in limits for word in ("-c", f"{key}=-1")]
    command = shell_command("raftlog", "topics", "alter", *changes, names=[topic])
    raise InvalidArgument(
        f"{topic} is a table, but it has {found}, so it loses the rows that do not change. "
        f"To continue, run `{command}`, and send any deleted rows of a source again"
    )


def retention_problems(
    options: Options,
    source: str,
    of_source: Retention,
    of_target: Retention,
    *,
    has_own_times: bool,
) -> Iterator[str]:
    """Yield a warning for each topic whose retention does not suit the query."""
    window_ms = options.window_ms
    if window_ms and of_source.records_ms is not None and of_source.records_ms <= window_ms:
        yield (
            f"the retention of {source} is {duration_text(of_source.records_ms / 1000)}, too short "
            f"for a window of {duration_text(window_ms / 1000)}. After a restart, a window that "
            "has lost records keeps its rows, and its new records are bad records. Add up shorter "
            f"windows with --latest, or run `{_keeping(source, 2 * window_ms)}`"
        )
    if options.target is None or of_target.records_ms is None:
        return
    is_shorter = of_source.records_ms is None or of_target.records_ms < of_source.records_ms
    if window_ms or has_own_times or is_shorter:
        yield (
            f"the retention of {options.target} deletes rows whose timestamps are older than "
            f"{duration_text(of_target.records_ms / 1000)}, even if they were just written. "
            f"To keep them, run `{_keeping(options.target, -1)}`"
        )


def _keeping(topic: str, retention_ms: int) -> str:
    return shell_command(
        "raftlog", "topics", "alter", "-c", f"retention.ms={retention_ms}", names=[topic]
    )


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
