"""PURE checks of machines with several nodes. Replicas or voters on one machine fail together."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftlog.base.grouping import grouped
from raftlog.base.text.addresses import is_loopback
from raftlog.base.text.shell import shell_command, with_options

from ..facts import Facts
from ..findings import Finding, Fix, Level, listed, some, verb
from .disks import disks_of
from .replicas import arguments


def check_machines(facts: Facts) -> Iterator[Finding]:
    """Report machines with several replicas of one partition, or with several controllers."""
    doubled = grouped(
        (machine, partition)
        for partition in facts.partitions or ()
        for machine in _shared(facts, set(partition.replicas).difference(partition.adding))
    )
    count = facts.machine_count(facts.live)
    for machine, partitions in doubled.items():
        names = [partition.name for partition in partitions]
        fix = Fix("raftlog cluster rebalance --watch")
        too_many = [
            partition.name
            for partition in partitions
            if len(partition.replicas) - len(partition.adding) > count
        ]
        if too_many:
            options = with_options(arguments(too_many), "--replication-factor", count, "--execute")
            fix = Fix(
                shell_command("raftlog", "topics", "reassign", *options),
                "if you can't add a machine",
            )
        yield Finding(
            Level.PROBLEM,
            (
                f"{some(names, 'partition')} {verb(len(names), 'has', 'have')} several replicas "
                f"on the machine {machine}"
            ),
            "If the machine fails, they fail together, and acknowledged records may be lost.",
            (fix,),
            tuple(map(str, names)),
        )
    voters = () if facts.quorum is None else facts.quorum.voters
    for machine, nodes in _shared(facts, (voter.node_id for voter in voters)).items():
        yield Finding(
            Level.WARNING,
            f"{listed(nodes, 'controller')} are on the machine {machine}",
            "If the machine fails, the quorum loses several votes at once.",
            (
                Fix(
                    shell_command("raftlog", "quorum", "remove-voter", nodes[-1]),
                    "after you have added a controller on another machine",
                ),
            ),
            tuple(f"controller {node}" for node in nodes),
        )
    yield from _unnamed_disks(facts)


def _unnamed_disks(facts: Facts) -> Iterator[Finding]:
    """Report brokers that seem to share a disk and a partition, but name no machine.

    Brokers on a loopback address are left out, because such a cluster is only for trying things.
    """
    unnamed = [each for each in facts.directories or () if each.broker not in facts.machines]
    for disk in disks_of(unnamed):
        nodes = sorted({directory.broker for directory in disk})
        host = disk[0].host
        if len(nodes) < 2 or not host or is_loopback(host):
            continue
        share_a_partition = any(
            sum(node in nodes for node in partition.replicas) > 1
            for partition in facts.partitions or ()
        )
        if share_a_partition and facts.is_raftlog:
            yield Finding(
                Level.WARNING,
                (
                    f"{listed(nodes, 'broker')} seem to share a disk of {host}, "
                    "and have replicas of the same partitions"
                ),
                (
                    "They have the same host, and their disks have the same size and free space. "
                    "If that disk fails, these replicas fail together."
                ),
                (
                    Fix(
                        "raftlog cluster rebalance --watch",
                        "after you have restarted them with the same broker.machine",
                    ),
                ),
                tuple(f"broker {node}" for node in nodes),
            )


def _shared(facts: Facts, nodes: Iterable[int]) -> dict[str | int, list[int]]:
    """Return the machines that have several of these nodes, and those nodes."""
    found = grouped((facts.machine_of(node), node) for node in sorted(nodes))
    return {machine: members for machine, members in found.items() if len(members) > 1}
