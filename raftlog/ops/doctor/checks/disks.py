"""PURE checks of log directories: failed ones, full ones, and when one will be full."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from raftlog.base.config.topic import keeps_every_key
from raftlog.base.grouping import grouped
from raftlog.base.protocol.health_limits import FULL_BYTES, FULL_SHARE, LOW_BYTES, LOW_SHARE
from raftlog.base.protocol.health_report import FEW_INODES
from raftlog.base.protocol.history import Why
from raftlog.base.text.display import counted, duration_text, size_text
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.faults import NodeFault

from ..facts import Directory, Facts, Growth, Unlimited
from ..findings import NAMED_MAX, Finding, Fix, Level, listed, verb
from .faults import effects_of, fault_finding
from .nodes import start_fix
from .replicas import INTERNAL

FULL_INODES: Final = 20  # With fewer, a start or a new partition may fail.
SAME_SHARE: Final = 0.01  # Directories on one disk report nearly the same free space.
DAY_S: Final = 24 * 3600.0
URGENT_S: Final = 12 * 3600.0  # A disk that will be full sooner is a problem, and not a warning.
# Pairs of a window and a horizon: the growth within the window is extrapolated up to the horizon.
# The longest window sees steady growth early, and a single import hardly moves it.
HORIZONS_S: Final = ((3600.0, URGENT_S), (DAY_S, 7 * DAY_S), (7 * DAY_S, 30 * DAY_S))
WHILE_FULL: Final = (
    "Reads, deletions and retention continue. The broker takes records again when there is room. "
    "Before you delete records, check whether other files have filled the disk."
)


def check_directories(facts: Facts) -> Iterator[Finding]:
    """Report log directories that have failed."""
    for directory in facts.directories or ():
        if directory.problem is not None:
            yield Finding(
                Level.PROBLEM,
                (
                    f"the log directory {directory.path} of broker {directory.broker} failed: "
                    f"{directory.problem}"
                ),
                "The disk is full, broken or not mounted; the broker's log has the first error. "
                "Its partitions are not available on this broker. "
                "Free some space or repair the disk, and restart the broker.",
                (
                    Fix(
                        start_fix(facts, directory.broker).command,
                        f"after the repair, on the machine of node {directory.broker}: "
                        "stop it first if it runs",
                    ),
                ),
                (f"broker {directory.broker}", directory.path),
            )


def check_space(facts: Facts) -> Iterator[Finding]:
    """Report disks that are full, or will be soon."""
    disks = disks_of(facts.directories or ())
    full = [fault for fault in facts.faults if fault.kind == Why.FULL_DISK and fault.is_judged]
    yield from _full_without_sizes(facts, full, disks)
    for disk in disks:
        total = disk[0].total_bytes or 0
        free = min(directory.free_bytes or 0 for directory in disk)
        nodes = list(dict.fromkeys(directory.broker for directory in disk))
        what = f"the disk of {listed(nodes, 'broker')}"
        counts = (_free_inodes(facts, directory) for directory in disk)
        inodes = min((count for count in counts if count is not None), default=FEW_INODES)
        if inodes < FEW_INODES:
            yield _few_inodes(what, disk, inodes)
        if inodes < FULL_INODES and free >= LOW_SHARE * total:
            continue  # That explains why producers are refused.
        left_s = min((seconds for window_s, seconds in forecasts(disk, free)), default=None)
        refuses = any(_refuses_producers(facts, directory) for directory in disk)
        is_full = refuses or (free < FULL_SHARE * total and free < FULL_BYTES)
        is_low = refuses or (free < LOW_SHARE * total and free < LOW_BYTES)
        is_urgent = is_full or (left_s is not None and left_s < URGENT_S)
        if not is_low and left_s is None:
            continue
        topic = next(
            (
                directory.largest
                for directory in disk
                if directory.largest and directory.largest not in INTERNAL
            ),
            "TOPIC",
        )
        when = (
            ""
            if left_s is None or is_full
            else f", and will be full in {duration_text(left_s)} at the present pace"
        )
        text = f"{what} has {size_text(free)} of {size_text(total)} free{when}"
        meaning = (
            "When its disk is full, a broker refuses producers, "
            "and hands over its partitions to brokers that have room."
        )
        if refuses:
            text = (
                f"{what} is full: {disk[0].path} has {size_text(free)} of {size_text(total)} free"
            )
            fault = next((each for each in full if each.node in nodes), None)
            if fault is None:
                text += ", so producers are refused"
            meaning = WHILE_FULL if fault is None else f"{effects_of(facts, fault)} {WHILE_FULL}"
        unlimited = _unlimited_on(disk)
        shrinking = _shrinking(facts, topic) if is_low or is_urgent or not unlimited else ()
        others = [each for each in unlimited if not (shrinking and each.topic == topic)]
        yield Finding(
            Level.PROBLEM if is_urgent else Level.WARNING,
            text,
            meaning + _unlimited_text(unlimited),
            (
                *(_fixes_while_stopped(facts, disk, topic) if is_low else ()),
                Fix(
                    shell_command(
                        "raftlog", "cluster", "log-dirs", "--broker", nodes[0], "--replicas"
                    ),
                    "shows what takes the space",
                ),
                *shrinking,
                *_limiting(facts, others),
            ),
            tuple(f"broker {node}" for node in nodes),
            is_cause=refuses,
        )


def _full_without_sizes(
    facts: Facts, full: Sequence[NodeFault], disks: Sequence[Sequence[Directory]]
) -> Iterator[Finding]:
    """Report the full disks that only the controller's verdict shows."""
    measured = {directory.broker for disk in disks for directory in disk}
    for fault in full:
        if fault.node not in measured:
            yield fault_finding(
                fault,
                f"the disk of broker {fault.node} is full",
                f"{effects_of(facts, fault)} {WHILE_FULL}",
                Fix("df -h", f"on the machine of broker {fault.node}: shows the free space"),
            )


def _free_inodes(facts: Facts, directory: Directory) -> int | None:
    report = (facts.health or {}).get(directory.broker)
    reported = {} if report is None else report.few_inodes
    return reported.get(directory.path, directory.free_inodes)


def _few_inodes(what: str, disk: Sequence[Directory], count: int) -> Finding:
    return Finding(
        Level.PROBLEM if count < FULL_INODES else Level.WARNING,
        f"{what} has {counted(count, 'free inode')}",
        "Each file needs an inode. Without one, a running broker serves reads and refuses "
        "producers, and a start waits. Remove other files from this disk, or enlarge it.",
        (Fix(shell_command("df", "-i", disk[0].path), "on that machine: counts the inodes"),),
        tuple(dict.fromkeys(f"broker {directory.broker}" for directory in disk)),
    )


def _refuses_producers(facts: Facts, directory: Directory) -> bool:
    report = (facts.health or {}).get(directory.broker)
    return report is not None and directory.path in report.full_directories


def _unlimited_on(disk: Sequence[Directory]) -> list[Unlimited]:
    """Return the topics that grow without a limit, the largest first."""
    by_topic = grouped((each.topic, each) for directory in disk for each in directory.unlimited)
    sums = (
        parts[0]._replace(size_bytes=sum(part.size_bytes for part in parts))
        for topic, parts in by_topic.items()
        if topic not in INTERNAL
    )
    return sorted(sums, key=lambda each: -each.size_bytes)


def _unlimited_text(unlimited: Sequence[Unlimited]) -> str:
    if not unlimited:
        return ""
    topics = listed((f"{each.topic} ({size_text(each.size_bytes)})" for each in unlimited), "topic")
    return f" The {topics} {verb(len(unlimited), 'grows', 'grow')} without a limit."


def _limiting(facts: Facts, unlimited: Sequence[Unlimited]) -> Iterator[Fix]:
    """Yield the commands that give these topics a retention.

    A topic that itself asks for no limit may have current rows or open jobs, so it is left out.
    """
    tiered = [each.topic for each in unlimited if facts.is_tiered(each.topic)]
    plain = [each.topic for each in unlimited if not (each.is_chosen or each.topic in tiered)]
    for topics, config, effect in (
        (plain, "retention.ms=7d", "deletes records after a week; choose the time that you need"),
        (tiered, "local.retention.ms=1d", "keeps records older than a day only in the archive"),
    ):
        if topics:
            words = with_options(topics[: NAMED_MAX + 1], "--config", config)
            yield Fix(shell_command("raftlog", "topics", "alter", *words), effect)


def _shrinking(facts: Facts, topic: str) -> tuple[Fix, ...]:
    """Return the commands that make a topic smaller on the disks.

    A tiered one need not lose records for that.
    """

    def command(name: str, *options: str) -> str:
        return shell_command("raftlog", "topics", name, *with_options([topic], *options))

    if keeps_every_key(lambda name: facts.topic_setting(topic, name)):
        return ()  # Its oldest records may be the only values of their keys.
    if facts.is_tiered(topic):
        return (
            Fix(
                command("alter", "--config", "local.retention.ms=3600000"),
                "keeps records older than an hour only in the archive",
            ),
        )
    return (
        Fix(command("alter", "--config", "retention.ms=86400000"), "keeps its records for a day"),
        Fix(
            command("delete-records", "--before", "-1d"), "frees space at the next retention check"
        ),
    )


def disks_of(directories: Sequence[Directory]) -> list[list[Directory]]:
    """Group the directories by disk. Those whose sizes are not known are left out.

    Directories share a disk if they have the same host and size, and nearly the same free space.
    """
    by_size: dict[tuple[str, int], list[list[Directory]]] = defaultdict(list)
    for directory in directories:
        if not directory.total_bytes or directory.free_bytes is None:
            continue
        disks = by_size[directory.host, directory.total_bytes]
        for disk in disks:
            if (
                abs((disk[0].free_bytes or 0) - directory.free_bytes)
                <= SAME_SHARE * directory.total_bytes
            ):
                disk.append(directory)
                break
        else:
            disks.append([directory])
    return [disk for disks in by_size.values() for disk in disks]


def forecasts(disk: Iterable[Directory], free_bytes: int) -> Iterator[tuple[float, float]]:
    """Yield (window, seconds until the disk is full) for each forecast within its horizon."""
    growths = [growth for directory in disk for growth in directory.growth]
    for window_s, horizon_s in HORIZONS_S:
        seconds = seconds_until_full(
            free_bytes, [each for each in growths if each.window_s == window_s]
        )
        if seconds < horizon_s:
            yield window_s, seconds


def seconds_until_full(free_bytes: float, growths: Iterable[Growth]) -> float:
    """Return the seconds until the files have used up the free space.

    The result is infinite if retention stops all growth before that.
    """
    now_s = 0.0
    left = sorted(growths, key=lambda growth: growth.ends_s)
    while left:
        pace = sum(growth.bytes_per_s for growth in left)
        end_s = left[0].ends_s
        if pace > 0 and now_s + free_bytes / pace <= end_s:
            return now_s + free_bytes / pace
        free_bytes -= pace * (end_s - now_s)
        now_s = end_s
        left.pop(0)
    return float("inf")


def _fixes_while_stopped(facts: Facts, disk: Sequence[Directory], topic: str) -> tuple[Fix, ...]:
    """Return the commands that need no running node, if `doctor DIR` has read this disk."""
    if any(directory.host for directory in disk):  # These brokers have answered, so they run.
        return ()
    place = next((directory for directory in disk if directory.largest == topic), disk[0])
    is_refused = keeps_every_key(lambda name: facts.topic_setting(topic, name))
    command = shell_command(
        "raftlog", "disk", "free", *with_options([place.path, "TOPIC" if is_refused else topic])
    )
    return (
        Fix(
            command,
            (
                "if the node has stopped: shows which old records it can delete. "
                "The other commands need a running node"
            ),
        ),
    )
