"""PURE checks of what the brokers have found in their files: damage, repairs and overdue scrubs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.scrub_report import DiskScrub, OpenDamage, Repair, ScrubReport
from raftlog.base.text.display import counted, duration_text, offsets_text
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.damage_results import COMPACTED_LOSS

from ..facts import Facts, Partition
from ..findings import Finding, Fix, Level, listed
from .archive_first import rescue_fix
from .nodes import start_or_look

HOUR_MS: Final = 3_600_000
RECENT_MS: Final = 7 * 24 * HOUR_MS  # As long as the damaged files are kept.
LINES_MAX: Final = 10  # Of disks, and of repairs. The console has all.
OUTCOMES: Final = {"repaired": "repaired", "rebuilt": "rebuilt", "lost": "gave up"}
NOT_FROM_ARCHIVE: Final = (
    "The archive may have these records, but a compacted log is not repaired from it. "
    "Save them first, because a later upload replaces them."
)

ByBroker = Mapping[int, Sequence[OpenDamage]]


def check_damage(facts: Facts) -> Iterator[Finding]:
    """Report damaged offsets, with one finding for each partition."""
    damaged: dict[TopicPartition, dict[int, list[OpenDamage]]] = defaultdict(dict)
    for node, report in _reports(facts):
        for found in report.damage:
            damaged[TopicPartition(found.topic, found.partition)].setdefault(node, []).append(found)
        for path, reason in report.unrepaired_files.items():
            yield _unrepaired(node, path, reason)
        if unlisted_count := report.damage_count - len(report.damage):
            text = (
                f"broker {node} has {counted(unlisted_count, 'more damaged range')} "
                "than it can list"
            )
            meaning = "Its disk is probably failing. The log of the node names all ranges."
            yield Finding(Level.PROBLEM, text, meaning, subjects=(f"broker {node}",))
    states = {partition.name: partition for partition in facts.partitions or ()}
    for name, by_broker in sorted(damaged.items()):
        yield _finding(facts, states.get(name, Partition(name, -1, (), ())), by_broker)


def _unrepaired(node: int, path: str, reason: str) -> Finding:
    return Finding(
        Level.PROBLEM,
        f"the last scrub of broker {node} could not repair {path}: {reason}",
        (
            "The node may need this file at its next start. Check the disk, "
            "and read the log of the node."
        ),
        (Fix("raftlog cluster scrub", "tries the repair again"),),
        (f"broker {node}", path),
    )


def _finding(facts: Facts, partition: Partition, by_broker: ByBroker) -> Finding:
    """Describe a damaged partition: it has no intact copy, or its repair is blocked or running."""
    damage = [found for ranges in by_broker.values() for found in ranges]
    places = "; ".join(
        f"offsets {_offsets(ranges)} on broker {node}" for node, ranges in by_broker.items()
    )
    sentences = [f"Cause: {damage[0].reason}."]
    obstacles = list(dict.fromkeys(found.obstacle for found in damage if found.obstacle))
    stops_readers = partition.leader in by_broker
    needs_whole_copy = any(found.needs_whole_copy for found in damage)
    fixes: list[Fix] = []
    give_up: Fix | None = None

    if all(found.has_no_copy for found in damage):
        level = Level.PROBLEM
        state = "has no intact copy"
        if needs_whole_copy:
            state = "has no replica that is whole"
            sentences.append(
                "Replicas compact differently, so they can't repair each other in parts. "
                "All copies are kept."
            )
            sentences.append(f"If you accept the loss, readers continue. {COMPACTED_LOSS}")
        give_up = Fix(
            _accept_command(partition), "gives up the damaged records, so that readers pass them"
        )
    elif obstacles:
        level = Level.PROBLEM if stops_readers else Level.WARNING
        state = "can't be repaired yet"
        sentences.append(f"The repair is tried again and again, but {'; '.join(obstacles)}.")
        down = [node for node in partition.replicas if node not in facts.live]
        fixes += [start_or_look(facts, node) for node in down]
        if stops_readers:
            give_up = Fix(
                _accept_command(partition, "--force"),
                "only if no copy will come back: gives up the damaged records",
            )
    else:
        level = Level.WARNING
        state = "is being repaired"
        sentences.append("The broker looks for an intact copy. You need not do anything.")

    rescue = rescue_fix(facts, partition.name.topic)
    if give_up is not None:
        if rescue is not None and needs_whole_copy:
            sentences.append(NOT_FROM_ARCHIVE)
            fixes.append(rescue)
        fixes.append(give_up)

    if stops_readers:
        sentences.append("Readers stop at these offsets.")
    if stuck := stuck_followers(facts, partition):
        sentences.append(f"They also keep {listed(stuck, 'broker')} from catching up.")
    subjects = (str(partition.name), *(f"broker {node}" for node in by_broker))
    text = f"partition {partition.name} is damaged, and {state}: {places}"
    return Finding(level, text, " ".join(sentences), tuple(fixes), subjects, is_cause=True)


def _offsets(damage: Iterable[OpenDamage]) -> str:
    return listed(
        dict.fromkeys(offsets_text(found.start_offset, found.end_offset) for found in damage)
    )


def _accept_command(partition: Partition, *options: str) -> str:
    argument = f"{partition.name.topic}:{partition.name.partition}"
    return shell_command("raftlog", "topics", "accept-loss", *with_options([argument], *options))


def stuck_followers(facts: Facts, partition: Partition) -> list[int]:
    """Return the running followers that can't catch up, because the leader's log is damaged."""
    report = None if facts.scrubs is None else facts.scrubs.reports.get(partition.leader)
    if report is None or not any(
        (found.topic, found.partition) == partition.name for found in report.damage
    ):
        return []
    return [
        node for node in partition.missing if node in facts.live and node not in partition.offline
    ]


def check_scrubs(facts: Facts) -> Iterator[Finding]:
    """Report disks whose regular scrub should have ended long ago."""
    assert facts.scrubs is not None
    for node, report in _reports(facts):
        # A scrub begins one interval after the last one has ended, and may take as long.
        age_ms_max = 2 * report.interval_ms + HOUR_MS
        for disk in report.disks:
            age_ms = facts.scrubs.now_ms - disk.checked_ms
            if report.interval_ms and disk.checked_ms >= 0 and age_ms > age_ms_max:
                yield _overdue(node, disk, age_ms)


def _overdue(node: int, disk: DiskScrub, age_ms: int) -> Finding:
    faster = "raftlog configs set broker default log.scrub.bytes.per.second=BYTES"
    return Finding(
        Level.WARNING,
        f"the scrub of {disk.path} on broker {node} is overdue: the last one ended {_ago(age_ms)}",
        (
            "Damage in old records goes unnoticed meanwhile. The broker was down, "
            "or the scrub is too slow for this disk."
        ),
        (
            Fix("raftlog cluster scrub", "checks all disks now"),
            Fix(faster, "lets regular scrubs read faster"),
        ),
        (f"broker {node}", disk.path),
    )


def scrub_notes(facts: Facts) -> list[str]:
    """Return notes on each disk's last scrub, oldest first."""
    if facts.scrubs is None:
        return []
    now_ms = facts.scrubs.now_ms
    disks = [(node, disk) for node, report in _reports(facts) for disk in report.disks]
    if all(disk.checked_ms < 0 for _, disk in disks):  # A new cluster has nothing to say.
        return []
    by_age = sorted((disk.checked_ms, node, disk.path) for node, disk in disks)
    checks = [
        _check_note(node, path, checked_ms=checked_ms, now_ms=now_ms)
        for checked_ms, node, path in by_age
    ]
    return _first_of(checks, "disks were checked later")


def repair_notes(facts: Facts) -> list[str]:
    """Return notes on recent repairs, newest first."""
    if facts.scrubs is None:
        return []
    now_ms = facts.scrubs.now_ms
    recent = [
        (node, repair)
        for node, report in _reports(facts)
        for disk in report.disks
        for repair in disk.repairs
        if now_ms - repair.time_ms < RECENT_MS
    ]
    notes = {_repair_note(node, repair, now_ms): repair.time_ms for node, repair in recent}
    repairs = sorted(notes, key=notes.__getitem__, reverse=True)
    return _first_of(repairs, "repairs were earlier")


def _check_note(node: int, path: str, *, checked_ms: int, now_ms: int) -> str:
    state = (
        "has not been scrubbed yet"
        if checked_ms < 0
        else f"was last scrubbed {_ago(now_ms - checked_ms)}"
    )
    return f"broker {node}: {path} {state}"


def _repair_note(node: int, repair: Repair, now_ms: int) -> str:
    what = repair.path
    if repair.start_offset >= 0:
        what = (
            f"offsets {offsets_text(repair.start_offset, repair.end_offset)} of "
            f"{repair.topic}-{repair.partition}"
        )
    return (
        f"broker {node} {OUTCOMES[repair.outcome]} {what} {_ago(now_ms - repair.time_ms)}: "
        f"{repair.reason}"
    )


def _first_of(lines: list[str], rest: str) -> list[str]:
    if len(lines) <= LINES_MAX + 1:
        return lines
    return [*lines[:LINES_MAX], f"{len(lines) - LINES_MAX:,} more {rest}"]


def _ago(age_ms: int) -> str:
    return f"{duration_text(max(age_ms, 0) / 1000)} ago"


def _reports(facts: Facts) -> list[tuple[int, ScrubReport]]:
    return [] if facts.scrubs is None else sorted(facts.scrubs.reports.items())
