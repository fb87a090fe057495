"""PURE checks of compaction that fails or falls behind."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.base.text.display import counted, duration_text, size_text
from raftlog.base.text.shell import shell_command, with_options

from ..facts import Facts
from ..findings import Finding, Fix, Level, listed

DIRTY_RATIO: Final = "min.cleanable.dirty.ratio"
LAZY_RATIO: Final = 0.8


def check_cleaners(facts: Facts) -> Iterator[Finding]:
    """Report logs that the cleaner has stopped compacting after an error."""
    for node, report in sorted((facts.health or {}).items()):
        if report.uncleanable_count:
            count = counted(report.uncleanable_count, "partition")
            yield Finding(
                Level.WARNING,
                f"broker {node} no longer compacts {count}: {listed(report.uncleanable)}",
                "The cleaner has met an unexpected error, which is in the log of the node. "
                "These logs grow until the node is restarted. It then tries again.",
                (Fix("raftlog cluster scrub", "repairs the logs if they are damaged"),),
                (*report.uncleanable, f"broker {node}"),
            )


def check_compaction_backlogs(facts: Facts) -> Iterator[Finding]:
    """Report brokers whose backlog of compaction keeps growing."""
    for node, report in sorted((facts.health or {}).items()):
        backlog = report.compaction_backlog
        if backlog is None:
            continue
        fixes = []
        if backlog.is_throttled:
            unlimited = "log.cleaner.io.max.bytes.per.second=9223372036854775807"
            command = shell_command("raftlog", "configs", "set", "broker", "default", unlimited)
            fixes.append(Fix(command, "removes the limit on the cleaner's disk traffic"))
        topic, _, _ = backlog.partitions[0].rpartition("-")
        options = with_options([topic], "--config", f"{DIRTY_RATIO}={LAZY_RATIO}")
        if float(facts.topic_setting(topic, DIRTY_RATIO) or 0) < LAZY_RATIO:
            when = "needs less work for each record, and more room on the disk"
            fixes.append(Fix(shell_command("raftlog", "topics", "alter", *options), when))
        yield Finding(
            Level.WARNING,
            (
                f"compaction on broker {node} falls behind: {size_text(backlog.size_bytes)} wait, "
                f"{size_text(backlog.grown_bytes)} more than "
                f"{duration_text(backlog.duration_ms / 1000)} ago"
            ),
            (
                f"Most of it is in {listed(backlog.partitions)}. These logs grow, and keep deleted "
                "records for longer. If the broker's core is busy, add a broker."
            ),
            tuple(fixes),
            (*backlog.partitions, f"broker {node}"),
        )
