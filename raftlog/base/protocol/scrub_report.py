"""A broker's report to the tools about its scrubs, its damaged records and its repairs.

The report is JSON in a read-only broker config, which DescribeConfigs returns only to a request
that names it. Kafka and earlier releases leave unknown names out of their response.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from raftlog.base.protocol.json_report import BYTES_MAX, JsonReport

CONFIG_NAME: Final = "raftlog.scrub"

Outcome = Literal["repaired", "rebuilt", "lost"]
"""How a case of damage ended.

repaired   The records were restored.
rebuilt    A derived file was built again.
lost       The operator has accepted a loss, or has removed segments.
"""


class Repair(msgspec.Struct, frozen=True, kw_only=True):
    """A case of damage that is resolved."""

    time_ms: int
    path: str
    reason: str
    outcome: Outcome
    topic: str = ""  # Empty for a file that belongs to no partition.
    partition: int = -1
    start_offset: int = -1  # -1 if no offsets are concerned.
    end_offset: int = -1  # Exclusive.


class OpenDamage(msgspec.Struct, frozen=True, kw_only=True):
    """Offsets that a replica does not serve."""

    topic: str
    partition: int
    start_offset: int
    end_offset: int  # Exclusive.
    reason: str
    has_no_copy: bool  # All other replicas have answered, and none can repair it.
    # The log is compacted, so only a replica without any damage can repair it.
    needs_whole_copy: bool
    obstacle: str = ""  # Why the last attempt has not repaired it. Empty during the first one.


class DiskScrub(msgspec.Struct, frozen=True, kw_only=True):
    """One log directory."""

    path: str
    checked_ms: int = -1  # When the last complete scrub ended. -1 if there was none.
    repair_count: int = 0  # Since the directory was created.
    repairs: tuple[Repair, ...] = ()  # The latest ones, oldest first.


class ScrubProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The scrub that is running, or the last one of this process."""

    checked_bytes: int = 0
    total_bytes: int = 0
    is_running: bool = False
    finished_number: int = 0  # See `ScrubResponse.number`.
    process_id: str = ""  # It changes when the broker restarts. The numbers then begin again.


class ScrubReport(JsonReport, frozen=True, kw_only=True):
    """The report of one broker. `damage_count` includes the ranges that did not fit."""

    interval_ms: int = 0  # 0 if there are no regular scrubs.
    progress: ScrubProgress = ScrubProgress()
    disks: tuple[DiskScrub, ...] = ()
    damage: tuple[OpenDamage, ...] = ()
    damage_count: int = 0
    # The files of the metadata log, by path, with the reason.
    unrepaired_files: dict[str, str] = msgspec.field(default_factory=dict)

    def format(self) -> str:
        """Return the JSON.

        If it is too long, old repairs are left out first, then open damage, disks and files.
        """
        report = self
        listed_count = len(self.damage)
        while len(text := msgspec.json.encode(report)) > BYTES_MAX:
            if any(disk.repairs for disk in report.disks):
                disks = tuple(_with_fewer_repairs(disk) for disk in report.disks)
                report = msgspec.structs.replace(report, disks=disks)
            elif report.damage:
                listed_count //= 2
                report = msgspec.structs.replace(
                    report, damage=_shortened(self.damage, listed_count)
                )
            elif report.disks:
                report = msgspec.structs.replace(report, disks=report.disks[:-1])
            else:
                files = dict(report.unrepaired_files)
                files.popitem()
                report = msgspec.structs.replace(report, unrepaired_files=files)
        return text.decode()


def _with_fewer_repairs(disk: DiskScrub) -> DiskScrub:
    return msgspec.structs.replace(disk, repairs=disk.repairs[(len(disk.repairs) + 1) // 2 :])


def _shortened(damage: tuple[OpenDamage, ...], count: int) -> tuple[OpenDamage, ...]:
    """Return the first `count` ranges. The last one also spans the others of its partition.

    The operator can accept the loss of listed offsets only, and only for all damage of a partition
    at once. So the list must cover each of its partitions completely.
    """
    if not count:
        return ()
    last = damage[count - 1]
    others = [
        found
        for found in damage[count:]
        if (found.topic, found.partition) == (last.topic, last.partition)
    ]
    if others:
        end_offset = max(found.end_offset for found in (last, *others))
        reason = f"{len(others) + 1} damaged ranges lie among these offsets"
        last = msgspec.structs.replace(last, end_offset=end_offset, reason=reason)
    return (*damage[: count - 1], last)
