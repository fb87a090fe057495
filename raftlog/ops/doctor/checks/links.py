"""PURE checks of the links between nodes that run."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations

from raftlog.base.grouping import grouped
from raftlog.base.protocol.history import Why
from raftlog.base.text.shell import shell_command

from ..facts import Facts, Partition
from ..findings import Finding, Fix, Level, listed, some, verb
from .faults import stale_metadata_findings
from .nodes import start_fix


def check_cut_off(facts: Facts) -> Iterator[Finding]:
    """Report running brokers that do not reach the active controller, or lack its metadata."""
    yield from stale_metadata_findings(facts)
    if facts.quorum is None:
        return
    controller = facts.quorum.leader
    for node in sorted(facts.cut_off - facts.faulty(Why.HUNG_DISK)):
        text = (
            f"node {node} runs, but its link to node {controller}, the active controller, is broken"
        )
        others = [
            other
            for other in sorted(facts.live - {node, controller})
            if _cannot_fetch(facts, node, other) or _cannot_fetch(facts, other, node)
        ]
        if others:
            text += f", and so {verb(len(others), 'is its link', 'are its links')} to "
            text += listed(others, "node")
        meaning = (
            f"The quorum works without it. Node {node} has stale metadata, and its replicas do not "
            "count. Check the network, the firewall and the names between these machines. "
            "The node returns by itself after the repair."
        )
        fix = Fix(
            shell_command("raftlog", "configs", "get", "broker", min(facts.live, default=node)),
            f"its controller.quorum.* has the addresses that node {node} must reach",
        )
        subjects = (f"broker {node}", f"controller {controller}")
        yield Finding(Level.PROBLEM, text, meaning, (fix,), subjects, is_cause=True)


def check_unreachable_leaders(facts: Facts) -> Iterator[Finding]:
    """Report brokers that run, but from which others can't fetch."""
    affected = grouped(
        (link, partition.name)
        for partition in facts.partitions or ()
        for link in _broken_links(facts, partition)
    )
    # Other checks name these causes.
    explained = facts.cut_off | facts.faulty(Why.HUNG_DISK)
    links = grouped(
        (leader, follower)
        for follower, leader in sorted({*affected, *_avoided_links(facts)})
        if explained.isdisjoint((follower, leader))
    )
    for leader, followers in sorted(links.items()):
        names = sorted({name for node in followers for name in affected.get((node, leader), ())})
        effect = f"Broker {leader} can't lead the partitions that they share."
        if names:
            effect = f"{some(names, 'partition')} {verb(len(names), 'is', 'are')} under-replicated."
        error = (facts.health or {})[followers[0]].unreachable_leaders[leader]
        describe = shell_command(
            "raftlog", "configs", "get", "broker", leader, "advertised.listeners"
        )
        broker = (facts.brokers or {}).get(leader)
        if broker is not None and broker.silence is not None:  # It can't be asked from here either.
            describe = "raftlog cluster brokers"
        restart = Fix(
            start_fix(facts, leader).command,
            f"only if you have changed that address: stop node {leader} first",
        )
        yield Finding(
            Level.PROBLEM,
            f"{listed(followers, 'broker')} can't fetch from broker {leader}: {error}",
            f"{effect} Check the network and the firewall between them, "
            f"and the address that broker {leader} advertises to other brokers.",
            (Fix(describe, "shows the address"), restart),
            (*map(str, names), f"broker {leader}"),
            is_cause=True,
        )


def cut_off_followers(facts: Facts, partition: Partition) -> list[int]:
    """Return the replicas that are not in sync because of a broken link to the leader."""
    ends = {node for link in _broken_links(facts, partition) for node in link}
    return [node for node in partition.missing if node in ends]


def _broken_links(facts: Facts, partition: Partition) -> Iterator[tuple[int, int]]:
    """Yield the links that keep replicas out of the ISR: who can't fetch, and from whom."""
    for node in partition.missing:
        if _cannot_fetch(facts, node, partition.leader):
            yield node, partition.leader
        # The replica may not have noticed yet what its leader reports.
        elif node in (facts.health or {}) and _cannot_fetch(facts, partition.leader, node):
            yield partition.leader, node


def _avoided_links(facts: Facts) -> set[tuple[int, int]]:
    """Return the broken links that no partition uses, as after a leader has handed over.

    The error of a link in use counts only when an ISR has shrunk: it may be from a restart.
    """
    running = facts.live.intersection(facts.health or ())
    used = {(node, each.leader) for each in facts.partitions or () for node in each.replicas}
    return {link for link in permutations(running, 2) if _cannot_fetch(facts, *link)} - used


def _cannot_fetch(facts: Facts, follower: int, leader: int) -> bool:
    report = (facts.health or {}).get(follower)
    return report is not None and leader in report.unreachable_leaders
