"""The checks of the doctor. Each is a pure function from `Facts` to findings.

Start with CHECKS below, which names every check and the facts that it needs.

    nodes.py          brokers that are down, wrong listeners, and the controller quorum
    absent_brokers.py nodes that run, although clients find no broker there
    leaderless.py     partitions without a leader, and replicas whose logs are gone
    replicas.py       under-replicated partitions, too few replicas, and uneven placement
    machines.py       replicas or controllers that share a machine
    faults.py         slow and hung disks, and metadata that stands still
    health.py         compaction that fails or falls behind
    links.py          broken links to the active controller, and between brokers
    refusals.py       brokers that refuse new clients
    disks.py          failed log directories, and disks that are or will be full
    disk_fixes.py     the commands that make room on a disk
    disk_limits.py    the size limits that keep it from filling
    deletions.py      says what advice would delete, and who has not read it
    damage.py         damaged records, repairs, and overdue scrubs
    aside.py          records that replicas have set aside
    archive.py        an archive that fails or falls behind
    settings.py       settings that contradict each other, or differ between brokers
    clients.py        lagging and rebalancing groups, and transactions that stay open
    bad_batches.py    groups that stand at a malformed batch
    producers.py      clients that take a new producer id for each request
    power.py          what a power cut would cost, and groups beyond the end of a log
    queues.py         dead letters, and jobs of share groups that are late
    jobs.py           jobs that do not work, or that retention will soon overtake
    job_fixes.py      the commands that fix each problem of a job
    failure_fixes.py  those that remove the cause of a job's error
    gap_fixes.py      how to repair or dismiss a known gap in a job's result
    quota_fixes.py    how to lift a quota that holds up a job
    same_cause.py     joins the findings of jobs that have one cause
    erasure.py        what captures will delete from their topics, and what remains there
    schemas.py        the permissions of the schema registry
    clocks.py         clocks that differ
    leftovers.py      notes on what commands and advice have left behind
    versions.py       notes on the versions that the brokers run
    archive_first.py  suggests a restore before any fix that gives up data
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from ..certificates import check_certificates
from ..facts import Facts
from ..findings import Finding, Fix, Level
from . import (
    archive,
    aside,
    clients,
    clocks,
    disks,
    faults,
    health,
    jobs,
    leaderless,
    links,
    machines,
    nodes,
    power,
    producers,
    queues,
    refusals,
    replicas,
    schemas,
    settings,
)
from .archive_first import with_archive_first
from .bad_batches import check_bad_batches
from .damage import check_damage, check_scrubs


class Check(NamedTuple):
    """A check, and the parts of Facts that it needs."""

    find: Callable[[Facts], Iterator[Finding]]
    needs: tuple[str, ...]
    # Without an active controller, its findings are outdated and its advice does not work.
    needs_controller: bool = False


def check_files(facts: Facts) -> Iterator[Finding]:
    """Report what is wrong with the files of a node."""
    for damage in facts.damages or ():
        fixes = (Fix(damage.command, damage.when),) if damage.command else ()
        level = Level.PROBLEM if damage.is_problem else Level.WARNING
        yield Finding(
            level,
            damage.text,
            damage.meaning,
            (*fixes, *damage.others),
            (damage.path,),
            damage.is_cause,
        )


# In the order of the output. The names are those of --ignore and of the field `check`.
CHECKS: Final[dict[str, Check]] = {
    "certificates": Check(check_certificates, ()),
    "brokers": Check(nodes.check_brokers, ("brokers", "partitions")),
    "listeners": Check(nodes.check_listeners, ("brokers",)),
    "voters": Check(nodes.check_voters, ("quorum",)),
    "log-dirs": Check(disks.check_directories, ("directories",)),
    "hung-disks": Check(faults.check_hung_disks, ("health",)),
    "slow-disks": Check(faults.check_slow_disks, ("health",)),
    "cut-off": Check(links.check_cut_off, ("brokers",)),
    "unreachable-leaders": Check(links.check_unreachable_leaders, ("health", "partitions")),
    "refused-clients": Check(refusals.check_refused_clients, ("health",)),
    "missing-logs": Check(leaderless.check_missing_logs, ("brokers", "partitions", "directories")),
    "leaderless": Check(leaderless.check_leaderless, ("brokers", "partitions")),
    "damage": Check(check_damage, ("scrubs",)),
    "set-aside": Check(aside.check_set_aside, ("set_aside",)),
    "archive": Check(archive.check_archive, ("archives",)),
    "under-replicated": Check(replicas.check_under_replicated, ("brokers", "partitions")),
    "in-sync-minimum": Check(replicas.check_in_sync_minimum, ("partitions", "topic_settings")),
    "files": Check(check_files, ("damages",)),
    "disk-space": Check(disks.check_space, ("directories",)),
    "scrubs": Check(check_scrubs, ("scrubs",)),
    "cleaner": Check(health.check_cleaners, ("health",)),
    "compaction-backlog": Check(health.check_compaction_backlogs, ("health",)),
    "durability": Check(settings.check_durability, ("partitions", "topic_settings")),
    "defaults": Check(settings.check_defaults, ("brokers", "broker_settings")),
    "broker-settings": Check(settings.check_brokers_agree, ("broker_settings",)),
    "state-topics": Check(settings.check_state_topics, ("topic_settings",)),
    "retention": Check(settings.check_retention, ("topic_settings",)),
    "unclean-elections": Check(settings.check_unclean, ("topic_settings",)),
    "schema-access": Check(schemas.check_schema_access, ("partitions", "broker_settings")),
    "schema-topic": Check(schemas.check_schema_topic, ("broker_settings", "schema_acls")),
    "internal-topics": Check(replicas.check_internal_topics, ("brokers", "partitions")),
    "single-replicas": Check(replicas.check_single_replicas, ("brokers", "partitions")),
    "machines": Check(machines.check_machines, ("partitions", "broker_settings")),
    "voter-count": Check(nodes.check_voter_count, ("quorum",)),
    "clocks": Check(clocks.check_clocks, ("clocks",)),
    "leadership": Check(
        replicas.check_leadership, ("brokers", "partitions"), needs_controller=True
    ),
    "placement": Check(replicas.check_placement, ("brokers", "partitions"), needs_controller=True),
    "producer-ids": Check(producers.check_producer_ids, ("health",)),
    "transactions": Check(clients.check_transactions, ("transactions",)),
    "jobs": Check(jobs.check_jobs, ("jobs",)),
    "dead-letter-topics": Check(queues.check_dead_letter_topics, ("queues",)),
    "dead-letters": Check(queues.check_dead_letters, ("queues",)),
    "queues": Check(queues.check_queues, ("queues",)),
    "lost-records": Check(clients.check_lost_records, ("readings",)),
    "beyond-end": Check(power.check_offsets_beyond_end, ("beyond_end",)),
    "bad-batches": Check(check_bad_batches, ("readings", "bad_batches")),
    "lag": Check(clients.check_lag, ("readings",)),
    "rebalances": Check(clients.check_rebalances, ("rebalances",)),
}


def examine(facts: Facts, *, ignored: Collection[str] = ()) -> list[Finding]:
    """Return all findings. Urgent ones come first, and causes before their effects."""
    may_have_controller = facts.quorum is None or facts.quorum.leader >= 0
    found = []
    for name, check in CHECKS.items():
        if name in ignored or (check.needs_controller and not may_have_controller):
            continue
        if any(getattr(facts, need) is None for need in check.needs):
            continue
        found += [
            replace(with_archive_first(facts, finding), check=name, code=finding.code or name)
            for finding in check.find(facts)
        ]
    return sorted(found, key=lambda each: (not jobs.is_urgent(each), not each.is_cause))


def left_out(facts: Facts, *, ignored: Collection[str] = ()) -> dict[str, str]:
    """Return the checks that could not be made, and why."""
    reasons = {
        name: next((facts.unknown[need] for need in check.needs if need in facts.unknown), None)
        for name, check in CHECKS.items()
        if name not in ignored
    }
    return {name: reason for name, reason in reasons.items() if reason is not None}
