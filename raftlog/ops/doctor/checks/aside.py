"""PURE checks of records that replicas have set aside instead of destroying them."""

from __future__ import annotations

import ntpath
from collections.abc import Iterator, Sequence

from raftlog.base.grouping import grouped
from raftlog.base.protocol.aside_report import Kept
from raftlog.base.system.shells import SHELL
from raftlog.base.text.display import size_text
from raftlog.base.text.shell import shell_command

from ..facts import Facts, SetAside
from ..findings import Finding, Fix, Level, listed, some


def check_set_aside(facts: Facts) -> Iterator[Finding]:
    """Report replicas without room to set records aside, unrestored records, and stray logs."""
    for found in facts.set_aside or ():
        if found.report.waiting:
            yield _without_room(found)
        if found.report.cut_tails:
            yield _cut_off(found)
        yield from _strays(found)
    machines = grouped((each.host, each) for each in facts.set_aside or () if each.report.kept)
    for host, brokers in machines.items():
        yield _not_restored(host, brokers)


def _without_room(found: SetAside) -> Finding:
    names = [f"{each.topic}-{each.partition}" for each in found.report.waiting]
    return Finding(
        Level.PROBLEM,
        (
            f"broker {found.broker} keeps {some(names, 'partition')} offline, "
            f"because it can't set records aside: {found.report.waiting[0].error}"
        ),
        (
            "It has records that the leader lacks and that may have been committed. "
            "Make room on that disk; the replica then continues by itself."
        ),
        (
            Fix(
                shell_command(
                    "raftlog", "cluster", "log-dirs", "--broker", found.broker, "--replicas"
                ),
                "shows what takes the space",
            ),
        ),
        (f"broker {found.broker}", *names),
    )


def _cut_off(found: SetAside) -> Finding:
    names = [f"{each.topic}-{each.partition}" for each in found.report.cut_tails]
    paths = [each.path for each in found.report.cut_tails]
    where = f"on {found.host or 'this machine'}"
    return Finding(
        Level.PROBLEM,
        f"after a crash, broker {found.broker} has cut intact records off "
        f"{some(names, 'partition')}, and the leader lacks them",
        "They followed a bad batch. If the crash has torn it, they were never acknowledged. "
        "If the disk has damaged it, they may have been. The files are kept for seven days.",
        (
            Fix(
                shell_command("raftlog", "log", "dump", names=paths), f"{where}; shows the records"
            ),
            Fix(SHELL.remove(*paths), "once you have sent again those that you need"),
        ),
        (f"broker {found.broker}", *names, *paths),
    )


def _strays(found: SetAside) -> Iterator[Finding]:
    paths = [each.path for each in found.report.strays if each.size_bytes]
    if not paths:
        return
    size = size_text(sum(each.size_bytes for each in found.report.strays))
    # `ntpath` knows the separators of all systems.
    names = [ntpath.basename(path) for path in paths]
    where = f"on {found.host or 'this machine'}"
    yield Finding(
        Level.WARNING,
        f"broker {found.broker} keeps {size} that the cluster does not use: {some(names, 'log')}",
        "Usually the topic was deleted, or the replica was moved, while the node was down. "
        "The node keeps such files unless it is certain that they are not the last copy.",
        (
            Fix(shell_command("raftlog", "log", "dump", names=paths), "shows the records"),
            Fix(
                SHELL.remove(*paths, with_content=True),
                f"{where}, if the topic is deleted or complete without them; the node may run",
            ),
        ),
        (f"broker {found.broker}", *paths),
    )


def _not_restored(host: str, brokers: Sequence[SetAside]) -> Finding:
    kept: list[Kept] = [each for found in brokers for each in found.report.kept]
    names = list(dict.fromkeys(f"{each.topic}-{each.partition}" for each in kept))
    nodes = list(dict.fromkeys(found.broker for found in brokers))
    paths = [each.path for each in kept]
    left_out = sum(found.report.left_out for found in brokers)
    options = max(found.options for found in brokers)
    where = f"on {host}" if host else "on this machine"
    return Finding(
        Level.PROBLEM,
        (
            f"{size_text(sum(each.size_bytes for each in kept))} of records of "
            f"{some(names, 'partition')} are set aside on {listed(nodes, 'broker')}"
        ),
        "They may have been acknowledged, and consumers may not be able to read them: "
        f"{kept[0].reason}. "
        "They stay until they are discarded, or until the topic's retention.ms is over."
        + (
            f" {left_out:,} more directories are shown after these are restored."
            if left_out
            else ""
        ),
        (
            Fix(
                shell_command("raftlog", "log", "restore", *paths, *options),
                f"{where}; writes those that the topic lacks to its end",
            ),
            Fix(shell_command("raftlog", "log", "dump", *paths), "shows them"),
            Fix(shell_command("raftlog", "log", "discard", *paths), "deletes them for good"),
        ),
        (*names, *(f"broker {node}" for node in nodes), *paths),
    )
