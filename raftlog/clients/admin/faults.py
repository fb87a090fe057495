"""PURE. Names what is wrong with running brokers, from their health reports. All tools use this.

The controller's verdicts come from the newest metadata that any broker has. So they are known even
if the faulty broker does not answer. That broker's own report adds the path and the current times.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.protocol.history import Why
from raftlog.base.text.display import duration_text
from raftlog.node.core.progress import HUNG_MS, SLOW_MS

if TYPE_CHECKING:
    from raftlog.base.protocol.health_report import FaultReport, HealthReport

_LABELS: Final = {
    Why.SLOW_NODE: "slow node",
    Why.SLOW_DISK: "slow disk",
    Why.HUNG_DISK: "hung disk",
    Why.FULL_DISK: "full disk",
    Why.STALE_METADATA: "stale metadata",
}
_STOPPED_DISKS: Final = (Why.HUNG_DISK, Why.FULL_DISK)


class NodeFault(NamedTuple):
    """One cause. `kind` is one of `Why`, or a kind of a later release."""

    node: int
    kind: str
    directory: str = ""  # Empty if the broker has not answered.
    flush_ms: int = 0
    stalled_ms: int = 0
    is_judged: bool = True  # The controller moves leaders and ISRs away from it.

    @property
    def symptom(self) -> str:
        """What the node, its disk or the metadata does, such as `is full`."""
        if self.kind == Why.SLOW_NODE or (self.kind == Why.SLOW_DISK and not self.flush_ms):
            return "is much slower than the others"
        if self.kind == Why.SLOW_DISK:
            return f"needs {self.flush_ms:,} ms for a flush"
        if self.kind == Why.HUNG_DISK and self.stalled_ms:
            return f"has not answered for {duration_text(self.stalled_ms / 1000)}"
        return {Why.HUNG_DISK: "hangs", Why.FULL_DISK: "is full"}.get(self.kind, "stands still")

    def __str__(self) -> str:
        if self.kind not in _LABELS:
            return f"node {self.node} has the fault {self.kind!r}"
        if self.kind == Why.SLOW_NODE:
            return f"node {self.node} {self.symptom}"
        part = "metadata" if self.kind == Why.STALE_METADATA else "disk"
        where = f" ({self.directory})" if self.directory else ""
        return f"node {self.node}'s {part} {self.symptom}{where}"


def label_of(kind: str) -> str:
    """Return the name of a kind of fault for people, such as `slow disk`."""
    return _LABELS.get(kind, f"fault {kind!r}")


def faults_in(reports: Mapping[int, HealthReport]) -> list[NodeFault]:
    """Return the faults of all brokers, with one for each disk. They may include fenced brokers."""
    newest = max(reports.values(), key=lambda report: report.metadata_offset, default=None)
    found = {
        (fault.node, fault.directory): fault
        for node, report in reports.items()
        for fault in _own_faults(node, report)
    }
    for verdict in () if newest is None else newest.faults:
        fault = _judged_fault(verdict, reports.get(verdict.node))
        found[fault.node, fault.directory or verdict.directory_id] = fault

    # A controller whose disk is hung or full can't store metadata. That is not a second cause.
    stopped = {each.node for each in found.values() if each.kind in _STOPPED_DISKS}
    stale = {each.node for each in found.values() if each.kind == Why.STALE_METADATA}
    # Flushes also look slow to a process that hardly runs.
    slow = {each.node for each in found.values() if each.kind == Why.SLOW_NODE}
    return sorted(
        each._replace(is_judged=True)
        if each.node in stale and each.kind in _STOPPED_DISKS
        else each
        for each in found.values()
        if not (each.kind == Why.STALE_METADATA and each.node in stopped)
        and not (each.kind == Why.SLOW_DISK and each.node in slow)
    )


def _own_faults(node: int, report: HealthReport) -> Iterator[NodeFault]:
    """Yield what harms clients even without a verdict, as when all brokers suffer alike.

    Of the faults of one directory, the worst comes last.
    """
    for disk in report.disks:
        if disk.delays_writes and disk.flush_ms >= SLOW_MS:
            yield NodeFault(node, Why.SLOW_DISK, disk.directory, disk.flush_ms, is_judged=False)
    for directory in report.full_directories:
        yield NodeFault(node, Why.FULL_DISK, directory, is_judged=False)
    if (hang := report.hung_disk) is not None:
        yield NodeFault(
            node, Why.HUNG_DISK, hang.directory, stalled_ms=hang.waited_ms, is_judged=False
        )


def _judged_fault(verdict: FaultReport, report: HealthReport | None) -> NodeFault:
    fault = NodeFault(verdict.node, verdict.kind, flush_ms=verdict.flush_ms)
    disks = () if report is None else report.disks
    disk = next((each for each in disks if each.directory_id == verdict.directory_id), None)
    if disk is None:
        return fault
    fault = fault._replace(directory=disk.directory)
    if disk.stalled_ms >= HUNG_MS:
        return fault._replace(kind=Why.HUNG_DISK, stalled_ms=disk.stalled_ms)
    # The verdict's figure was measured under load, so it stays unless the disk has clearly changed.
    lower_ms, higher_ms = sorted((disk.flush_ms, verdict.flush_ms))
    has_changed = disk.flush_ms >= SLOW_MS and higher_ms >= 2 * lower_ms
    return fault._replace(flush_ms=disk.flush_ms) if has_changed else fault
