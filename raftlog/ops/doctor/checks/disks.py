"""PURE checks of log directories: failed ones, full ones, and when one will be full."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from raftlog.base.ids import BROKERS_TOPICS
from raftlog.base.protocol.health_limits import FULL_BYTES, FULL_SHARE, LOW_BYTES, LOW_SHARE
from raftlog.base.protocol.health_report import FEW_INODES
from raftlog.base.protocol.history import Why
from raftlog.base.text.display import counted, duration_text, size_text
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.faults import NodeFault

from ..facts import Directory, Facts, Growth
from ..findings import Finding, Fix, Level, listed, verb
from .disk_fixes import (
    Disk,
    free_bytes_of,
    freeing_fixes,
    leaving_bytes,
    room_bytes_of,
    stopped_fixes,
    topic_sizes,
    users_text,
)
from .disk_limits import (
    HORIZONS_S,
    URGENT_S,
    Limits,
    backlog_text,
    limiting_fixes,
    plan_limits,
    surplus_bytes,
)
from .faults import effects_of, fault_finding
from .nodes import start_fix

FULL_INODES: Final = 20  # With fewer, a start or a new partition may fail.
SAME_SHARE: Final = 0.01  # Directories on one disk report nearly the same free space.
BEFORE_FULL: Final = (
    "When its disk is full, a broker refuses producers, "
    "and hands over its partitions to brokers that have room."
)
WITHOUT_LOSS: Final = (
    "Enlarge the disk, remove other files, or move partitions away: that loses no record."
)
WHILE_FULL: Final = (
    "Reads, deletions and retention continue. The broker takes records again when there is room."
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
    limits = plan_limits(facts, [disk for disk in disks if seconds_left(facts, disk) is not None])
    for disk in disks:
        counts = (_free_inodes(facts, directory) for directory in disk)
        inodes = min((count for count in counts if count is not None), default=FEW_INODES)
        if inodes < FEW_INODES:
            yield _few_inodes(disk, inodes)
        if inodes < FULL_INODES and free_bytes_of(disk) >= LOW_SHARE * (disk[0].total_bytes or 0):
            continue  # That explains why producers are refused.
        if finding := _lack_of_space(facts, disk, full, limits):
            yield finding


def seconds_left(facts: Facts, disk: Disk) -> float | None:
    """Return when a disk will be full, counting what is about to be deleted, or None."""
    room_bytes = room_bytes_of(disk) + surplus_bytes(facts, disk)
    return min((seconds for _, seconds in forecasts(disk, room_bytes)), default=None)


def _lack_of_space(
    facts: Facts, disk: Disk, faults: Sequence[NodeFault], limits: Limits
) -> Finding | None:
    total = disk[0].total_bytes or 0
    free = free_bytes_of(disk)
    left_s = seconds_left(facts, disk)
    refuses = any(_refuses_producers(facts, directory) for directory in disk)
    is_full = refuses or (free < FULL_SHARE * total and free < FULL_BYTES)
    is_low = refuses or (free < LOW_SHARE * total and free < LOW_BYTES)
    if not is_low and left_s is None:
        return None

    nodes = _brokers_of(disk)
    space = f"{size_text(free)} of {size_text(total)} free"
    text = f"{_name(disk)} has {space}"
    if left_s is not None and not is_full:
        text += f", and will be full in {duration_text(left_s)} at the present pace"
    meaning = BEFORE_FULL
    if refuses:
        text = f"{_name(disk)} is full: {disk[0].path} has {space}"
        fault = next((each for each in faults if each.node in nodes), None)
        if fault is None:
            text += ", so producers are refused"
        meaning = WHILE_FULL if fault is None else f"{effects_of(facts, fault)} {WHILE_FULL}"

    sentences = [meaning, _unlimited_text(disk), users_text(facts, disk)]
    if leaving := leaving_bytes(disk):
        sentences.append(f"Deleted records still take {size_text(leaving)}, which is freed soon.")
    sentences.append(WITHOUT_LOSS)
    is_running = any(directory.host for directory in disk)  # Else `doctor DIR` has read the files.
    if not is_low:
        fixes = list(limiting_fixes(facts, disk, limits))
        sentences.append(backlog_text(disk, limits))
    elif is_running:
        fixes = freeing_fixes(facts, disk, refuses=refuses)
    else:
        fixes = stopped_fixes(facts, disk)
    is_urgent = is_full or (left_s is not None and left_s < URGENT_S)
    return Finding(
        Level.PROBLEM if is_urgent else Level.WARNING,
        text,
        " ".join(filter(None, sentences)),
        (*fixes, _look_at(disk, is_running=is_running)),
        tuple(f"broker {node}" for node in nodes),
        is_cause=refuses,
    )


def _look_at(disk: Disk, *, is_running: bool) -> Fix:
    if not is_running:
        return Fix(shell_command("df", "-h", disk[0].path), "shows the disk and its free space")
    options = ("--broker", disk[0].broker, "--replicas")
    command = shell_command("raftlog", "cluster", "log-dirs", *options)
    return Fix(command, "shows what takes the space")


def _brokers_of(disk: Disk) -> list[int]:
    return list(dict.fromkeys(directory.broker for directory in disk))


def _name(disk: Disk) -> str:
    return f"the disk of {listed(_brokers_of(disk), 'broker')}"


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


def _few_inodes(disk: Disk, count: int) -> Finding:
    return Finding(
        Level.PROBLEM if count < FULL_INODES else Level.WARNING,
        f"{_name(disk)} has {counted(count, 'free inode')}",
        "Each file needs an inode. Without one, a running broker serves reads and refuses "
        "producers, and a start waits. Remove other files from this disk, or enlarge it.",
        (Fix(shell_command("df", "-i", disk[0].path), "on that machine: counts the inodes"),),
        tuple(dict.fromkeys(f"broker {directory.broker}" for directory in disk)),
    )


def _refuses_producers(facts: Facts, directory: Directory) -> bool:
    report = (facts.health or {}).get(directory.broker)
    return report is not None and directory.path in report.full_directories


def _unlimited_text(disk: Disk) -> str:
    """Name the topics that grow without a limit, the largest first."""
    sizes: Counter[str] = Counter()
    for each in (each for directory in disk for each in directory.unlimited):
        if each.topic not in BROKERS_TOPICS:
            sizes[each.topic] += each.size_bytes
    if not sizes:
        return ""
    topics = listed((f"{name} ({size_text(size)})" for name, size in sizes.most_common()), "topic")
    return f"The {topics} {verb(len(sizes), 'grows', 'grow')} without a limit."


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
            if _may_share(disk, directory):
                disk.append(directory)
                break
        else:
            disks.append([directory])
    return [disk for disks in by_size.values() for disk in disks]


def _may_share(disk: Disk, directory: Directory) -> bool:
    total_bytes, free_bytes = directory.total_bytes or 0, directory.free_bytes or 0
    tolerance_bytes = SAME_SHARE * total_bytes
    # Equal disks with the same replicas also have the same free space, but one can't hold them all.
    size_bytes = sum(topic_sizes([*disk, directory]).values())
    return (
        abs((disk[0].free_bytes or 0) - free_bytes) <= tolerance_bytes
        and size_bytes <= total_bytes - free_bytes + tolerance_bytes
    )


def forecasts(disk: Iterable[Directory], free_bytes: int) -> Iterator[tuple[float, float]]:
    """Yield (window, seconds until the disk is full) for each forecast within its horizon."""
    growths = [growth for each in disk for replica in each.replicas for growth in replica.growth]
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
