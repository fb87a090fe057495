"""PURE checks of replicas whose logs are gone, and of partitions without a leader."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.moves.leaving import unclean_election

from ..facts import Facts, Partition
from ..findings import NAMED_MAX, Finding, Fix, Level, listed, some, verb
from .nodes import start_fix, start_or_look

SHARED_DISK: Final = "log.flush.shared.disk"


def check_missing_logs(facts: Facts) -> Iterator[Finding]:
    """Report replicas that are offline on a running broker whose log directories all work."""
    for node in sorted(facts.live):
        directories = [
            directory for directory in facts.directories or () if directory.broker == node
        ]
        partitions = [
            partition for partition in facts.partitions or () if node in partition.offline
        ]
        all_disks_work = bool(directories) and not any(each.problem for each in directories)
        if not facts.is_raftlog or not partitions or not all_disks_work:
            continue
        names = [partition.name for partition in partitions]
        accept = Fix(
            shell_command("raftlog", "disk", "accept", directories[0].path),
            f"on the machine of node {node}, if they are lost",
        )
        back = Fix(
            start_fix(facts, node).command,
            (
                f"on the machine of node {node}: stop it, put the disk back into log.dirs, "
                "and start it"
            ),
        )
        yield Finding(
            Level.PROBLEM,
            (
                f"broker {node} has no {verb(len(names), 'log', 'logs')} for "
                f"{some(names, 'partition')}"
            ),
            (
                "A disk is no longer in its log.dirs, or logs were removed. "
                "It does not create them again until you accept that."
            ),
            (accept, back)
            if all(partition.leader >= 0 for partition in partitions)
            else (back, accept),
            (*map(str, names), f"broker {node}"),
        )


def check_leaderless(facts: Facts) -> Iterator[Finding]:
    """Report partitions without a leader, once for each cause."""
    by_cause: dict[tuple[bool, bool], list[Partition]] = defaultdict(list)
    for partition in facts.partitions or ():
        if partition.leader < 0 and not _has_unlisted_leader(facts, partition):
            is_down = bool(_down(facts, [partition]))
            is_broken = not is_down and bool(_broken(facts, [partition]))
            by_cause[is_down, is_broken].append(partition)
    for _, partitions in sorted(by_cause.items(), reverse=True):
        names = [partition.name for partition in partitions]
        down = _down(facts, partitions)
        is_all_down = facts.voting.union(facts.mismatched).isdisjoint(down)
        broken = _broken(facts, partitions)
        fixes = [start_or_look(facts, node) for node in down[:NAMED_MAX]]
        fixes += [
            Fix(
                shell_command("raftlog", "cluster", "log-dirs", "--broker", node),
                "shows the error of its disk",
            )
            for node in broken[:NAMED_MAX]
        ]
        if down:
            why = (
                f"{listed(down, 'Broker')} may have records that the others lack, "
                f"and {verb(len(down), 'is', 'are')} {'down' if is_all_down else 'not in service'}."
            )
            if _shares_flushes(facts):
                why += (
                    " The brokers share a disk, so only the leader has flushed the records of the "
                    "last 30 s. After a power cut, a partition waits for all its replicas."
                )
        elif broken:
            why = (
                f"{listed(broken, 'Broker')} may have records that the others lack, "
                "and can't open them."
            )
        else:
            why = (
                "No replica is known to have all the records: a disk was replaced, or put back "
                "from an old copy, a crash has left a damaged journal or log, or the logs may "
                "contradict each other. The log of each node names the damage that it has found."
            )
        electable = [
            partition.name
            for partition in partitions
            if set(partition.replicas) & facts.live - set(partition.offline)
        ]
        # A restart of a node that runs brings its records back, so nothing needs to be lost.
        if electable and is_all_down:
            lossy = (
                f"if the records that only {listed(down or broken, 'broker')} had may be lost"
                if down or broken
                else "shows what may be lost, and asks"
            )
            fixes.append(Fix(unclean_election(electable), lossy))
        yield Finding(
            Level.PROBLEM,
            f"{some(names, 'partition')} {verb(len(names), 'has', 'have')} no leader",
            f"Clients can neither write nor read there. {why}",
            tuple(fixes),
            tuple(map(str, names)),
        )


def _has_unlisted_leader(facts: Facts, partition: Partition) -> bool:
    """True if the leader is only hidden from this client. The check `brokers` reports that."""
    unlisted = facts.unlisted
    return any(node in unlisted and not unlisted[node].is_fenced for node in partition.isr)


def _shares_flushes(facts: Facts) -> bool:
    brokers = (facts.broker_settings or {}).values()
    return any(SHARED_DISK in settings and settings[SHARED_DISK].value for settings in brokers)


def _down(facts: Facts, partitions: Sequence[Partition]) -> list[int]:
    """Return the brokers that may have all records of one of the partitions, and are down."""
    return sorted({node for each in partitions for node in _candidates(each)} - facts.live)


def _broken(facts: Facts, partitions: Sequence[Partition]) -> list[int]:
    """Return the running brokers that may have all records, and can't open their replica."""
    offline = {node for each in partitions for node in _candidates(each) if node in each.offline}
    return sorted(offline & facts.live)


def _candidates(partition: Partition) -> Sequence[int]:
    # With an empty ISR and no eligible replicas, any replica may have the most records.
    return partition.isr or partition.elr or partition.replicas
