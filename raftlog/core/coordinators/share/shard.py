"""The share partitions of one partition of `__share_group_state`: every request about their state
is decided here.

The leader of a partition writes what members of a share group have finished, and a new leader reads
it. Two epochs protect the state: the leader's, and the state epoch, which rises when a group begins
again at another offset.

Records only add to earlier ones: writes do not depend on each other, and many can be under way.
From time to time the whole state is written as a snapshot. Older records are not needed then, and
`ShareCoordinators` deletes them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from msgspec import Struct, field

from raftlog.core.coordinators.shard import Outcome, TurnContext
from raftlog.core.coordinators.share.batches import StateBatch, combined
from raftlog.core.coordinators.share.records import (
    NO_COUNT,
    NO_OFFSET,
    SharePartition,
    Snapshot,
    StateRecord,
    Update,
)
from raftlog.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.errors import (
    FencedLeaderEpoch,
    FencedStateEpoch,
    InvalidRequest,
    UnknownTopicOrPartition,
)
from raftlog.ids import LeaderEpoch, Offset

# Batches are combined when there are this many more than last time. That takes some milliseconds.
LOOSE_BATCHES_MAX: Final = 1000


class StateWrite(NamedTuple):
    """A change by the leader of a partition.

    `start_offset` and `delivery_complete_count` are -1 if they are not written.
    """

    state_epoch: int
    leader_epoch: LeaderEpoch
    start_offset: Offset
    delivery_complete_count: int
    state_batches: Sequence[StateBatch]


class StoredState(NamedTuple):
    """The state as the leader of a partition reads it.

    `start_offset` is -1 if the group has not begun to read.
    """

    state_epoch: int
    leader_epoch: LeaderEpoch
    start_offset: Offset
    delivery_complete_count: int = NO_COUNT
    state_batches: Sequence[StateBatch] = ()


NO_STATE: Final = StoredState(0, 0, NO_OFFSET)


class SnapshotDue(NamedTuple):
    """Work outside the shard: nothing.

    It goes on with `ShareShard.write_snapshot` when no write of this partition is under way.
    """

    partition: SharePartition


class _State(Struct):
    """The state of one share partition. Its newest `batches` may overlap the others."""

    # The offset of the last snapshot record. No older record is needed.
    snapshot_offset: Offset = 0
    snapshot_epoch: int = 0
    state_epoch: int = 0
    leader_epoch: LeaderEpoch = 0
    start_offset: Offset = NO_OFFSET
    delivery_complete_count: int = NO_COUNT
    created_ms: int = 0
    written_ms: int = 0
    batches: list[StateBatch] = field(default_factory=list)
    combined_count: int = 0
    update_count: int = 0  # Since the snapshot.
    # `update_count` when a snapshot was asked for. It may have failed.
    snapshot_tried_count: int = 0

    def combine(self) -> Sequence[StateBatch]:
        self.batches = combined(self.batches, start_offset=self.start_offset)
        self.combined_count = len(self.batches)
        return self.batches

    def update(self, update: Update) -> None:
        """Writes that were under way together may have the numbers of an earlier one."""
        self.leader_epoch = max(self.leader_epoch, update.leader_epoch)
        if update.start_offset > self.start_offset:
            self.start_offset, self.delivery_complete_count = (
                update.start_offset,
                update.delivery_complete_count,
            )
        elif update.start_offset == self.start_offset:
            self.delivery_complete_count = max(
                self.delivery_complete_count, update.delivery_complete_count
            )
        self.batches.extend(update.batches)
        self.update_count += 1
        if len(self.batches) > self.combined_count + LOOSE_BATCHES_MAX:
            self.combine()


class ShareShard:
    """A `core.coordinators.shard.Shard`.

    Every method that returns an `Outcome` is one decision about one share partition.
    """

    def __init__(self) -> None:
        self.states: dict[SharePartition, _State] = {}
        self._end_offset: Offset = 0
        # By their keys: partitions of topics that do not exist any more.
        self._deleted: dict[str, SharePartition] = {}

    # -- the contract with the runtime

    def replay(self, record: StateRecord, offset: Offset) -> None:
        key, value = record
        self._end_offset = offset + 1
        former = self.states.get(key)
        if value is None:
            self.states.pop(key, None)
        elif isinstance(value, Update):
            # Otherwise the snapshot that it changes is deleted, and a newer one follows.
            if former is not None:
                former.update(value)
        else:
            self.states[key] = _State(
                snapshot_offset=offset,
                snapshot_epoch=value.snapshot_epoch,
                state_epoch=value.state_epoch,
                leader_epoch=value.leader_epoch,
                start_offset=value.start_offset,
                delivery_complete_count=value.delivery_complete_count,
                created_ms=value.create_timestamp_ms,
                written_ms=value.write_timestamp_ms,
                batches=list(value.batches),
                combined_count=len(value.batches),
            )

    def loaded(self, context: TurnContext) -> Iterator[str]:
        """The image is at least as new as this election, and so as all records: topics that it
        lacks were deleted.
        """
        yield from self._find_deleted(context.image)

    def metadata_changed(self, delta: MetadataDelta, context: TurnContext) -> Iterator[str]:
        """The state of deleted topics is deleted."""
        if delta.deleted_topics:
            yield from self._find_deleted(context.image)

    def _find_deleted(self, image: MetadataImage) -> Iterator[str]:
        for partition in list(self.states):
            if partition.topic_id not in image.topic_names:
                self._deleted[str(partition)] = partition
            yield str(partition)

    def next_deadline_ms(self, key: str) -> int | None:
        return 0 if key in self._deleted else None

    def expire(self, key: str, context: TurnContext) -> Outcome[str]:
        """Delete the state of a partition whose topic was deleted."""
        partition = self._deleted.get(key)
        if partition in self.states:
            return Outcome("", [StateRecord(partition, None)])
        self._deleted.pop(key, None)
        return Outcome("")

    def hand_over(self, successor: ShareShard) -> Iterator[str]:
        successor.states = self.states
        self.states = {}
        successor._end_offset = self._end_offset
        for partition, state in successor.states.items():
            state.snapshot_tried_count = 0
            yield str(partition)

    def unload(self) -> Iterator[str]:
        while self.states:
            yield str(self.states.popitem()[0])

    # -- requests

    def initialize(
        self,
        partition: SharePartition,
        *,
        state_epoch: int,
        start_offset: Offset,
        context: TurnContext,
    ) -> Outcome[None]:
        """Begin at an offset, and forget what was finished.

        -1: the partition's leader finds the offset.

        A repeated request must not forget what was finished meanwhile. It may come late, from a
        former coordinator of the group. Raises InvalidRequest, FencedStateEpoch,
        UnknownTopicOrPartition.
        """
        _check(partition, state_epoch=state_epoch)
        former = self.states.get(partition)
        if former is not None and state_epoch < former.state_epoch:
            raise FencedStateEpoch(
                f"state epoch {state_epoch} of {partition} is older than {former.state_epoch}"
            )
        _check_exists(partition, context)
        if former is not None and state_epoch == former.state_epoch and start_offset == NO_OFFSET:
            return Outcome(None)
        leader_epoch = 0 if former is None else former.leader_epoch
        # The offset is one of the present log. With an older epoch, the leader would take it for a
        # lost one.
        if start_offset != NO_OFFSET:
            topic = context.image.topics[context.image.topic_names[partition.topic_id]]
            leader_epoch = max(leader_epoch, topic.partitions[partition.partition].leader_epoch)
        snapshot = Snapshot(
            snapshot_epoch=0 if former is None else former.snapshot_epoch + 1,
            state_epoch=state_epoch,
            leader_epoch=leader_epoch,
            start_offset=start_offset,
            delivery_complete_count=NO_COUNT if start_offset == NO_OFFSET else 0,
            create_timestamp_ms=context.now.wall_ms,
            write_timestamp_ms=context.now.wall_ms,
            batches=(),
        )
        return Outcome(None, [StateRecord(partition, snapshot)])

    def write(
        self, partition: SharePartition, write: StateWrite, context: TurnContext
    ) -> Outcome[None]:
        """Store a change. It does not wait for others that are under way.

        Raises InvalidRequest, FencedLeaderEpoch, FencedStateEpoch, UnknownTopicOrPartition.
        """
        _check(partition, leader_epoch=write.leader_epoch, state_epoch=write.state_epoch)
        if any(not 0 <= batch.first_offset <= batch.last_offset for batch in write.state_batches):
            raise InvalidRequest(f"a state batch of {partition} has no valid range of offsets")
        state = self._initialized(partition, write.leader_epoch)
        if write.state_epoch < state.state_epoch:
            raise FencedStateEpoch(
                f"state epoch {write.state_epoch} of {partition} is older than {state.state_epoch}"
            )
        _check_exists(partition, context)
        start_offset = write.start_offset
        complete_count = write.delivery_complete_count
        if start_offset <= state.start_offset:
            is_same = start_offset == state.start_offset
            start_offset = state.start_offset
            complete_count = (
                max(complete_count, state.delivery_complete_count)
                if is_same
                else state.delivery_complete_count
            )
        update = Update(
            snapshot_epoch=state.snapshot_epoch,
            leader_epoch=state.leader_epoch,
            start_offset=start_offset,
            delivery_complete_count=complete_count,
            batches=tuple(combined(write.state_batches, start_offset=start_offset)),
        )
        return Outcome(
            None, [StateRecord(partition, update)], work=_snapshot_work(partition, state, context)
        )

    def read(
        self, partition: SharePartition, leader_epoch: LeaderEpoch, context: TurnContext
    ) -> Outcome[StoredState]:
        """Return the state for a new leader. From then on, writes of earlier leaders are refused.

        Raises InvalidRequest, FencedLeaderEpoch, UnknownTopicOrPartition.
        """
        _check(partition, leader_epoch=leader_epoch)
        state = self._initialized(partition, leader_epoch)
        _check_exists(partition, context)
        stored = StoredState(
            state.state_epoch,
            leader_epoch,
            state.start_offset,
            state.delivery_complete_count,
            tuple(state.combine()),
        )
        if leader_epoch == state.leader_epoch:
            return Outcome(stored)
        update = Update(
            snapshot_epoch=state.snapshot_epoch,
            leader_epoch=leader_epoch,
            start_offset=state.start_offset,
            delivery_complete_count=state.delivery_complete_count,
            batches=(),
        )
        return Outcome(
            stored, [StateRecord(partition, update)], work=_snapshot_work(partition, state, context)
        )

    def summarize(self, partition: SharePartition, context: TurnContext) -> Outcome[StoredState]:
        """Return the state without its batches. Raises InvalidRequest, UnknownTopicOrPartition."""
        _check(partition)
        _check_exists(partition, context)
        state = self.states.get(partition)
        if state is None:
            return Outcome(NO_STATE)
        return Outcome(
            StoredState(
                state.state_epoch,
                state.leader_epoch,
                state.start_offset,
                state.delivery_complete_count,
            )
        )

    def delete(self, partition: SharePartition, context: TurnContext) -> Outcome[None]:
        """Delete the state, if there is one. Raises InvalidRequest, UnknownTopicOrPartition."""
        _check(partition)
        _check_exists(partition, context)
        return Outcome(None, [StateRecord(partition, None)] if partition in self.states else ())

    def _initialized(self, partition: SharePartition, leader_epoch: LeaderEpoch) -> _State:
        """Raises InvalidRequest, FencedLeaderEpoch."""
        state = self.states.get(partition)
        if state is None:
            raise InvalidRequest(f"the state of {partition} is not initialized")
        if leader_epoch < state.leader_epoch:
            raise FencedLeaderEpoch(
                f"leader epoch {leader_epoch} of {partition} is older than {state.leader_epoch}"
            )
        return state

    # -- snapshots

    def write_snapshot(self, partition: SharePartition, context: TurnContext) -> Outcome[None]:
        """Write the whole state."""
        state = self.states.get(partition)
        if state is None:
            return Outcome(None)
        now_ms = context.now.wall_ms
        snapshot = Snapshot(
            snapshot_epoch=state.snapshot_epoch + 1,
            state_epoch=state.state_epoch,
            leader_epoch=state.leader_epoch,
            start_offset=state.start_offset,
            delivery_complete_count=state.delivery_complete_count,
            create_timestamp_ms=now_ms if state.update_count else state.created_ms,
            write_timestamp_ms=now_ms,
            batches=tuple(state.combine()),
        )
        return Outcome(None, [StateRecord(partition, snapshot)])

    def cold_partitions(self, oldest_ms: int) -> list[SharePartition]:
        """Return the partitions whose snapshots, written at `oldest_ms` or before, prevent that
        other records are deleted.
        """
        if self._end_offset - self.first_needed_offset <= len(self.states):
            return []  # There is nothing but snapshots.
        return [
            partition for partition, state in self.states.items() if state.written_ms <= oldest_ms
        ]

    @property
    def first_needed_offset(self) -> Offset:
        """All records below this offset can be deleted."""
        return min(
            (state.snapshot_offset for state in self.states.values()), default=self._end_offset
        )


def _snapshot_work(
    partition: SharePartition, state: _State, context: TurnContext
) -> Sequence[SnapshotDue]:
    """Have a snapshot written after this update, if it is time."""
    updates_max = context.settings.share_coordinator_snapshot_update_records_per_snapshot
    if state.update_count - state.snapshot_tried_count < updates_max:
        return ()
    state.snapshot_tried_count = state.update_count
    return (SnapshotDue(partition),)


def _check(
    partition: SharePartition, *, leader_epoch: LeaderEpoch = 0, state_epoch: int = 0
) -> None:
    """Raises InvalidRequest, with Kafka's messages."""
    for name, number in (
        ("partition id", partition.partition),
        ("leader epoch", leader_epoch),
        ("state epoch", state_epoch),
    ):
        if number < 0:
            raise InvalidRequest(f"The {name} cannot be a negative number.")


def _check_exists(partition: SharePartition, context: TurnContext) -> None:
    """Raises UnknownTopicOrPartition."""
    topic = context.image.topics.get(context.image.topic_names.get(partition.topic_id, ""))
    if topic is None or partition.partition not in topic.partitions:
        raise UnknownTopicOrPartition(
            f"there is no partition {partition.partition} of a topic with the id in {partition}"
        )
