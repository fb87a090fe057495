"""Values that the quorum exchanges with other packages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from msgspec import Struct

from raftlog.base.ids import NO_NODE, ControllerEpoch, LeaderEpoch, NodeId, Offset


class SnapshotId(NamedTuple):
    """A snapshot contains everything before `end_offset`. `epoch` is that of the last entry."""

    end_offset: Offset
    epoch: LeaderEpoch

    def __str__(self) -> str:
        return f"{self.end_offset:020d}-{self.epoch:010d}"


class Snapshot(Struct, frozen=True):
    """A complete snapshot file, and the last entry of the log that it contains."""

    id: SnapshotId
    index: int  # Raft's index of that entry.


class CommittedBatch(Struct, frozen=True):
    """One committed entry of the metadata log.

    `records` is empty for a control batch, a leader's first entry.
    """

    base_offset: Offset
    end_offset: Offset  # Exclusive: the offset after the batch's last record.
    epoch: LeaderEpoch
    timestamp_ms: int
    records: Sequence[bytes]


class Leadership(Struct, frozen=True):
    """The leader that this voter knows.

    `active` is True if it is this voter and the first entry of its epoch is applied.
    """

    leader_id: NodeId = NO_NODE
    epoch: ControllerEpoch = 0
    active: bool = False


class VoterProgress(Struct, frozen=True):
    """The progress of a voter, for DescribeQuorum.

    Times are in ms since the Unix epoch, -1 if unknown.
    """

    node_id: NodeId
    log_end_offset: Offset
    last_fetch_ms: int
    last_caught_up_ms: int


class MetadataLogStatus(Struct, frozen=True):
    """What a controller says about its metadata log."""

    node_id: NodeId
    leader_id: NodeId
    epoch: LeaderEpoch  # The epoch of the last entry.
    end_offset: Offset
    # This is also true for an empty log, unless its cluster has certainly never worked.
    has_lost_log: bool


class StateMachine(Protocol):
    """The state that the quorum replicates: the controller. Its methods are called in log order.

    If one of them raises an exception, the voter stops, because its state may be wrong.
    """

    def apply(self, batch: CommittedBatch) -> Iterator[None] | None:
        """Apply the next entry.

        A long entry may be applied in slices. No other method is called before the last slice.
        """

    def load_snapshot(
        self, records: Iterable[bytes], *, end_offset: Offset, epoch: LeaderEpoch
    ) -> Iterator[None]:
        """Replace the state by that of a snapshot, in slices. `apply` continues at `end_offset`."""

    def take_snapshot(self) -> Iterable[bytes] | None:
        """Return the current state as records, or None if a snapshot must wait for more entries.

        They are read while later entries are applied.
        """

    def leadership_changed(self, leadership: Leadership) -> None: ...
