"""PURE checks of running brokers that are slow, or have a hung disk or stale metadata.

The finding of a fault also has its effects, so other checks leave those out. disks.py reports
full disks.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftlog.base.protocol.history import Why
from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.faults import NodeFault

from ..facts import Facts
from ..findings import Finding, Fix, Level, listed, some, verb
from .nodes import lost_vote


def check_hung_disks(facts: Facts) -> Iterator[Finding]:
    """Report disks that neither work nor report an error."""
    for fault in facts.faults:
        if fault.kind != Why.HUNG_DISK:
            continue
        text = f"the disk of broker {fault.node} hangs"
        if fault.stalled_ms:
            text += f": {fault.directory} {fault.symptom}"
        elif fault.directory:
            text = f"the disk of broker {fault.node} has hung: {fault.directory} answers again"
        meaning = f"{effects_of(facts, fault)} It returns by itself when the disk works again."
        where = f"on the machine of broker {fault.node}"
        fix = Fix("dmesg", f"{where}: shows what Linux knows about the disk")
        yield fault_finding(fault, text, meaning, fix)


def check_slow_disks(facts: Facts) -> Iterator[Finding]:
    """Report nodes and disks that are much slower than the others, and disks that delay writes."""
    for fault in facts.faults:
        if fault.kind == Why.SLOW_NODE:
            yield fault_finding(
                fault,
                f"broker {fault.node} {fault.symptom}",
                "Writes have waited for it. Its machine may be short of CPU time, have a slow "
                f"network, or read its disk slowly. {effects_of(facts, fault)} "
                "It returns by itself when it is fast again.",
                Fix("vmstat 1", f"on the machine of broker {fault.node}: shows what it waits for"),
            )

    slow = [fault for fault in facts.faults if fault.kind == Why.SLOW_DISK]
    for fault in slow:
        if fault.is_judged:
            where = f" in {fault.directory}" if fault.directory else ""
            yield fault_finding(
                fault,
                f"the disk of broker {fault.node} {fault.symptom}{where}",
                f"That is far longer than the other brokers need. {effects_of(facts, fault)} "
                "It returns by itself when the disk is fast again.",
                _load_fix(f"the machine of broker {fault.node}"),
            )

    awaited = [fault for fault in slow if not fault.is_judged]
    if awaited:
        nodes = sorted({fault.node for fault in awaited})
        slowest = max(awaited, key=lambda fault: fault.flush_ms)
        disks = f"the disk of broker {slowest.node} {slowest.symptom}"
        if len(awaited) > 1:
            disks = (
                f"the disks of {listed(nodes, 'broker')} need up to "
                f"{slowest.flush_ms:,} ms for a flush"
            )
        directories = sorted({fault.directory for fault in awaited})
        yield Finding(
            Level.WARNING,
            f"{disks}, and writes wait for that",
            f"This concerns {listed(directories)}. The controller moves partitions only if the "
            "other brokers are much faster, and have no fault themselves.",
            (_load_fix(verb(len(nodes), "its machine", "their machines")),),
            (*(f"broker {node}" for node in nodes), *directories),
        )


def _load_fix(where: str) -> Fix:
    return Fix("iostat -x 1", f"on {where}: shows whether the disk is busy or failing")


def stale_metadata_findings(facts: Facts) -> Iterator[Finding]:
    for fault in facts.faults:
        if fault.kind == Why.STALE_METADATA and fault.node not in facts.cut_off:
            yield fault_finding(
                fault,
                f"the metadata of broker {fault.node} stands still, although it sends heartbeats",
                f"{effects_of(facts, fault)} It sends its clients to other brokers, and returns by "
                "itself when it has caught up. Check the disk of its metadata log, and whether "
                "large packets from the active controller reach it.",
                Fix(shell_command("raftlog", "quorum", "status"), "shows how far it is behind"),
            )


def fault_finding(fault: NodeFault, text: str, meaning: str, fix: Fix) -> Finding:
    subjects = (f"broker {fault.node}", *filter(None, [fault.directory]))
    return Finding(Level.PROBLEM, text, meaning, (fix,), subjects, is_cause=True)


def effects_of(facts: Facts, fault: NodeFault) -> str:
    """Say what the cluster has done about a fault, and what the broker is still needed for."""
    node = fault.node
    partitions = facts.partitions or ()
    broker = (facts.brokers or {}).get(node)
    if broker is not None and broker.is_fenced:
        sentences = ["The broker is fenced, and leads no partition."]
    elif fault.is_judged:
        sentences = ["Other brokers have taken over where they can."]
    else:
        sentences = ["The controller has not moved partitions away from this disk."]

    if count := sum(node in each.missing for each in partitions):
        sentences.append(
            f"{counted(count, 'partition')} {verb(count, 'has', 'have')} "
            "one in-sync replica less until it is back."
        )
    if kept := [each.name for each in partitions if each.leader == node]:
        sentences.append(f"It still leads {some(kept, 'partition')}.")
        # The broker may have other log directories, whose partitions are not affected.
        which = "those on this disk" if fault.directory else "them"
        sentences.append(f"Clients may have to wait for {which}.")
    return " ".join(sentences + lost_vote(facts, node))
