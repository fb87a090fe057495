"""PURE checks of the brokers' health: hung disks and failed compaction."""

from __future__ import annotations

from collections.abc import Iterator

from raftlog.text.display import counted, duration_text

from ..facts import Facts
from ..findings import Finding, Fix, Level, listed, some


def check_hung_disks(facts: Facts) -> Iterator[Finding]:
    """Report disks that neither work nor report an error."""
    for node, report in sorted((facts.health or {}).items()):
        disk = report.hung_disk
        if disk is None:
            continue
        meaning = "The broker leaves all partitions that have another replica in sync. "
        meaning += "It returns by itself when the disk works again."
        kept = [each.name for each in facts.partitions or () if each.isr == (node,)]
        if kept:
            meaning += (
                f" Only it can lead {some(kept, 'partition')}, where clients may have to wait."
            )
        yield Finding(
            Level.PROBLEM,
            (
                f"the disk of broker {node} hangs: "
                f"{disk.directory} has not answered for {duration_text(disk.waited_ms / 1000)}"
            ),
            meaning,
            (
                Fix(
                    "dmesg",
                    f"on the machine of broker {node}: shows what Linux knows about the disk",
                ),
            ),
            (f"broker {node}", disk.directory),
            is_cause=True,
        )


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


def has_hung_disk(facts: Facts, node: int) -> bool:
    report = (facts.health or {}).get(node)
    return report is not None and report.hung_disk is not None
