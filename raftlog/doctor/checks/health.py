"""PURE checks of the brokers' health: hung disks, failed compaction, and unreachable leaders."""

from __future__ import annotations

from collections.abc import Iterator

from raftlog.grouping import grouped
from raftlog.text.display import counted, duration_text
from raftlog.text.shell import shell_command

from ..facts import Facts, Partition
from ..findings import Finding, Fix, Level, listed, some, verb
from .nodes import start_fix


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


def check_unreachable_leaders(facts: Facts) -> Iterator[Finding]:
    """Report leaders that run, but whose followers have left the ISR because they can't fetch."""
    cut_off = grouped(
        (partition.leader, partition)
        for partition in facts.partitions or ()
        if cut_off_followers(facts, partition)
    )
    for leader, partitions in sorted(cut_off.items()):
        names = [partition.name for partition in partitions]
        followers = sorted({node for each in partitions for node in cut_off_followers(facts, each)})
        error = (facts.health or {})[followers[0]].unreachable_leaders[leader]
        describe = shell_command(
            "raftlog", "configs", "get", "broker", leader, "advertised.listeners"
        )
        yield Finding(
            Level.PROBLEM,
            f"{listed(followers, 'broker')} can't fetch from broker {leader}: {error}",
            f"{some(names, 'partition')} that it leads {verb(len(names), 'is', 'are')} "
            "under-replicated. "
            "Check the network and the firewall between them, "
            f"and the address that broker {leader} advertises to other brokers.",
            (Fix(describe, "shows the address"), start_fix(facts, leader)),
            (*map(str, names), f"broker {leader}"),
            is_cause=True,
        )


def cut_off_followers(facts: Facts, partition: Partition) -> list[int]:
    """Return the replicas that are not in sync, and say that they can't reach the leader."""
    reports = facts.health or {}
    return [
        node
        for node in partition.missing
        if node in reports and partition.leader in reports[node].unreachable_leaders
    ]


def has_hung_disk(facts: Facts, node: int) -> bool:
    report = (facts.health or {}).get(node)
    return report is not None and report.hung_disk is not None
