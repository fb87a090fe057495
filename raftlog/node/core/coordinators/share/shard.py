"""The share coordinator's decisions, for one partition of `__share_group_state`.

The leader of a topic partition writes which records the members of a share group have finished, and
the next leader reads that state. Two epochs fence stale writers: the leader epoch, and the state
epoch, which rises when a group starts again at another offset.

An update only adds to earlier records. So writes do not depend on each other, and many can be in
flight at once. From time to time the whole state is written as a snapshot. The log below the oldest
snapshot that is still in use is not needed, and `ShareCoordinators` deletes it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from msgspec import Struct, field

from raftlog.base.errors import (
    FencedLeaderEpoch,
    FencedStateEpoch,
    InvalidRequest,
    UnknownTopicOrPartition,
)
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.share.batches import StateBatch, combined
from raftlog.node.core.coordinators.share.records import (
    NO_COUNT,
    NO_OFFSET,
    SharePartition,
    Snapshot,
    StateRecord,
    Update,
)
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage

# Merging takes some milliseconds, so it waits until this many batches were added since the last
# merge.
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
    """A work item that asks for a snapshot. It needs no I/O outside the shard.

    `ShareShard.write_snapshot` is called once no write of this share partition is in flight.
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
    # The value of `update_count` at the last request for a snapshot, which may have failed.
    snapshot_tried_count: int = 0

    def combine(self) -> Sequence[StateBatch]:
        self.batches = combined(self.batches, start_offset=self.start_offset)
        self.combined_count = len(self.batches)
        return self.batches

    def update(self, update: Update) -> None:
        """Apply an update. The leader epoch and the start offset never decrease.

        Writes that were in flight together were decided on the same state, so a later record may
        carry older values.
        """
        self.leader_epoch = max(self.leader_epoch, update.leader_epoch)
        if update.start_offset > self.start_offset:
            self.start_offset = update.start_offset
            self.delivery_complete_count = update.delivery_complete_count
        elif update.start_offset == self.start_offset:
            self.delivery_complete_count = max(
                self.delivery_complete_count, update.delivery_complete_count
            )
        self.batches.extend(update.batches)
        self.update_count += 1
        if len(self.batches) > self.combined_count + LOOSE_BATCHES_MAX:
            self.combine()


class ShareShard:
    """The share partitions of one partition. Implements `core.coordinators.shard.Shard`.

    Every method that returns an `Outcome` is one decision about one share partition.
    """

    def __init__(self) -> None:
        self.states: dict[SharePartition, _State] = {}
        self._end_offset: Offset = 0
        # The share partitions of deleted topics, by key. `expire` deletes their state.
        self._deleted: dict[str, SharePartition] = {}

    # -- the contract with the runtime

    def replay(self, record: StateRecord, offset: Offset) -> None:
        key, value = record
        self._end_offset = offset + 1
        former = self.states.get(key)
        if value is None:
            self.states.pop(key, None)
        elif isinstance(value, Update):
            # Without a former state, the update's snapshot was deleted from the log, and a newer
            # snapshot follows.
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
        """Mark the share partitions whose topics were deleted.

        The image is at least as new as this election, and therefore as new as every record. So a
        topic that it lacks was deleted.
        """
        yield from self._find_deleted(context.image)

    def metadata_changed(self, delta: MetadataDelta, context: TurnContext) -> Iterator[str]:
        """Mark the share partitions of deleted topics, for `expire` to delete."""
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
        """Start a share partition at `start_offset`, and forget which records were finished.

        With a start offset of -1, the leader of the topic partition chooses the offset.

        Raises InvalidRequest, FencedStateEpoch, UnknownTopicOrPartition.
        """
        _check(partition, state_epoch=state_epoch)
        former = self.states.get(partition)
        if former is not None and state_epoch < former.state_epoch:
            raise FencedStateEpoch(
                f"state epoch {state_epoch} of {partition} is older than {former.state_epoch}"
            )
        _check_exists(partition, context)

        # A repeated request must not erase what was finished since the first one. It may arrive
        # late, from a former coordinator of the group.
        if former is not None and state_epoch == former.state_epoch and start_offset == NO_OFFSET:
            return Outcome(None)

        leader_epoch = 0 if former is None else former.leader_epoch
        # The offset refers to the current log, so store the current leader epoch with it. With an
        # older epoch, the leader would conclude that the offset was lost in a truncation.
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
        """Store a change, without waiting for other writes that are in flight.

        Raises InvalidRequest, FencedLeaderEpoch, FencedStateEpoch, UnknownTopicOrPartition.
        """
        _check(partition, leader_epoch=write.leader_epoch, state_epoch=write.state_epoch)
        if any(not 0 <= batch.first_offset <= batch.last_offset for batch in write.state_batches):
            raise InvalidRequest(f"a state batch of {partition} has no valid range of offsets")
        state = self._require_state(partition, write.leader_epoch)
        if write.state_epoch < state.state_epoch:
            raise FencedStateEpoch(
                f"state epoch {write.state_epoch} of {partition} is older than {state.state_epoch}"
            )
        _check_exists(partition, context)

        start_offset = write.start_offset
        complete_count = write.delivery_complete_count
        # The start offset never decreases. The count is relative to it, so the two go together.
        if start_offset == state.start_offset:
            complete_count = max(complete_count, state.delivery_complete_count)
        elif start_offset < state.start_offset:
            start_offset = state.start_offset
            complete_count = state.delivery_complete_count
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
        state = self._require_state(partition, leader_epoch)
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
        # Store the new leader epoch before the reply leaves. This fences the earlier leaders.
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

    def _require_state(self, partition: SharePartition, leader_epoch: LeaderEpoch) -> _State:
        """Return the state for a leader. Raises InvalidRequest, FencedLeaderEpoch."""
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
        """Return the share partitions whose last snapshot was written at or before `oldest_ms`.

        Such an old snapshot keeps all later records in the log from being deleted.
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
    """Return the work item for a snapshot if enough updates were written, or else nothing."""
    updates_max = context.settings.share_coordinator_snapshot_update_records_per_snapshot
    if state.update_count - state.snapshot_tried_count < updates_max:
        return ()
    state.snapshot_tried_count = state.update_count
    return (SnapshotDue(partition),)


def _check(
    partition: SharePartition, *, leader_epoch: LeaderEpoch = 0, state_epoch: int = 0
) -> None:
    """Raise InvalidRequest, with Kafka's message, for a negative partition or epoch."""
    for name, number in (
        ("partition id", partition.partition),
        ("leader epoch", leader_epoch),
        ("state epoch", state_epoch),
    ):
        if number < 0:
            raise InvalidRequest(f"The {name} cannot be a negative number.")


def _check_exists(partition: SharePartition, context: TurnContext) -> None:
    """Raise UnknownTopicOrPartition unless the topic partition exists."""
    topic = context.image.topics.get(context.image.topic_names.get(partition.topic_id, ""))
    if topic is None or partition.partition not in topic.partitions:
        raise UnknownTopicOrPartition(
            f"there is no partition {partition.partition} of a topic with the id in {partition}"
        )
