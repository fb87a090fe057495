"""A broker's report to `raftlog doctor` about what keeps it from working.

The report is JSON in a read-only broker config, which DescribeConfigs returns only to a request
that names it. Kafka and earlier releases leave unknown names out of their response.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Final

import msgspec

from raftlog.base.protocol.json_report import JsonReport

CONFIG_NAME: Final = "raftlog.health"
# With these limits, the report fits into a string of Kafka's protocol.
LEADERS_MAX: Final = 50
ERROR_CHARACTERS_MAX: Final = 100
FEW_INODES: Final = 1000  # Enough for about 200 segments.
UNCLEANABLE_MAX: Final = 50
BACKLOG_PARTITIONS_MAX: Final = 3
QUEUES_BYTES_MAX: Final = 12_000
TAKERS_MAX: Final = 5
FAULTS_MAX: Final = 20
DISKS_BYTES_MAX: Final = 3000
LISTENERS_BYTES_MAX: Final = 1500
NAME_CHARACTERS_MAX: Final = 80
NEW_IDS_WINDOW_MS: Final = 600_000  # `IdTaker` counts over at least half of this time.
REFUSALS_MAX: Final = 5

# The limits by which a broker refuses new connections.
OPEN_FILES: Final = "open files"
MAX_CONNECTIONS: Final = "max.connections"
MAX_CONNECTIONS_PER_IP: Final = "max.connections.per.ip"
CONNECTION_RATE: Final = "connection_creation_rate"


class HungDisk(msgspec.Struct, frozen=True):
    """A log directory that hangs, and for how long its oldest operation has waited."""

    directory: str
    waited_ms: int


class DiskReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a broker has measured of one log directory. See `DiskFacts` in node/core/progress.py."""

    directory: str
    directory_id: str
    flush_ms: int = 0  # The usual time of a flush, if the disk is in constant use.
    stalled_ms: int = 0
    delays_writes: bool = False


class FaultReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """A fault of any broker that the controller has committed. See `Fault` in the metadata."""

    node: int
    kind: str
    directory_id: str = ""
    flush_ms: int = 0


class GrowingBacklog(msgspec.Struct, frozen=True, kw_only=True):
    """The bytes that wait for compaction, and by how much they have grown in `duration_ms`."""

    size_bytes: int
    grown_bytes: int
    duration_ms: int
    partitions: tuple[str, ...]  # Those with the most bytes.
    is_throttled: bool  # log.cleaner.io.max.bytes.per.second is set.


class QueueReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """The records of a share group that wait now, or were given up since the broker's start."""

    group: str
    waiting: int = 0  # Released, and in their back-off.
    given_up: int = 0  # Rejected, or delivered too often.
    lost: int = 0  # Given up without a dead letter: the group has no topic, or the write failed.
    lost_at_ms: int = 0  # The wall time of the last such loss.
    letter_error: str = ""  # Why the last dead letter was not written. Empty if it was.
    stuck_error: str = ""  # Why dead letters have to wait now.
    deleted: int = 0  # Offsets that were deleted from the log before the group had finished them.
    deleted_at_ms: int = 0  # The wall time at which the last of them was noticed.


class IdTaker(msgspec.Struct, frozen=True):
    """A client, and how many producer ids it has recently taken from this broker."""

    client_id: str  # A number at its end is replaced by "*".
    host: str
    count: int


class Refusal(msgspec.Struct, frozen=True, omit_defaults=True):
    """A limit that refuses new connections. `used` and `allowed` are 0 for a quota."""

    limit: str
    used: int
    allowed: int
    ago_ms: int  # Since the latest refusal.
    listener: str = ""  # Empty if the limit is for the whole node.
    host: str = ""  # Empty if the limit is for all addresses together.


class ListenerReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """A registered broker whose listeners differ from those of the reporting broker, its peer."""

    node: int
    listeners: tuple[str, ...]
    peer_listeners: tuple[str, ...]
    is_fenced: bool = False
    is_mismatched: bool = False  # The two can't replicate with each other.


class HealthReport(JsonReport, frozen=True):
    """The problems of one broker.

    `unreachable_leaders` has the last error of each broker from which this one can't fetch.
    """

    hung_disk: HungDisk | None = None  # Only a hang that does harm.
    unreachable_leaders: dict[int, str] = msgspec.field(default_factory=dict)
    uncleanable: tuple[str, ...] = ()  # The first partitions that the cleaner can't compact.
    uncleanable_count: int = 0
    release: str = ""  # What `raftlog --version` prints.
    queues: tuple[QueueReport, ...] = ()  # Only groups with something to report.
    full_directories: tuple[str, ...] = ()  # Producers are refused there.
    # The free inodes of each log directory that has fewer than FEW_INODES.
    few_inodes: dict[str, int] = msgspec.field(default_factory=dict)
    # The size of the deleted segments whose files are still in each log directory.
    deleted_bytes: dict[str, int] = msgspec.field(default_factory=dict)
    compaction_backlog: GrowingBacklog | None = None  # Only while it keeps growing.
    # For how long each broken link to another broker has been silent. Empty up to 0.6.0.
    link_silences_ms: dict[int, int] = msgspec.field(default_factory=dict)
    id_takers: tuple[IdTaker, ...] = ()  # Empty up to 0.6.0.
    # Brokers up to 0.7.0 leave out the rest.
    disks: tuple[DiskReport, ...] = ()
    faults: tuple[FaultReport, ...] = ()  # By this broker's metadata, which ends at:
    metadata_offset: int = -1
    code: str = ""  # See `compiled.running_code`. Empty up to 0.8.0.
    refusals: tuple[Refusal, ...] = ()  # Empty up to 0.8.0.
    other_listeners: tuple[ListenerReport, ...] = ()  # Empty up to 0.9.0.
    # The partitions of coordinators that are in sync, but still being loaded. 0 up to 0.9.0.
    unloaded_partitions: int = 0
    is_stopping: bool = False  # False up to 0.9.0.

    def format(self) -> str:
        leaders = sorted(self.unreachable_leaders.items())[:LEADERS_MAX]
        errors = {node_id: error[:ERROR_CHARACTERS_MAX] for node_id, error in leaders}
        queues = sorted(
            self.queues,
            key=lambda each: (
                not each.stuck_error,
                -max(each.lost_at_ms, each.deleted_at_ms),
                -each.waiting,
            ),
        )
        disks = sorted(self.disks, key=lambda each: -max(each.stalled_ms, each.flush_ms))
        short = msgspec.structs.replace(
            self,
            unreachable_leaders=errors,
            link_silences_ms=dict(sorted(self.link_silences_ms.items())[:LEADERS_MAX]),
            uncleanable=self.uncleanable[:UNCLEANABLE_MAX],
            queues=_first_within(queues, QUEUES_BYTES_MAX),
            disks=_first_within(disks, DISKS_BYTES_MAX),
            faults=self.faults[:FAULTS_MAX],
            refusals=self.refusals[:REFUSALS_MAX],
            other_listeners=_first_within(self.other_listeners, LISTENERS_BYTES_MAX),
        )
        return msgspec.json.encode(short).decode()


def _first_within[Item](items: Sequence[Item], size_bytes_max: int) -> tuple[Item, ...]:
    sizes = accumulate(len(msgspec.json.encode(each)) + 1 for each in items)
    return tuple(items[: sum(size <= size_bytes_max for size in sizes)])
