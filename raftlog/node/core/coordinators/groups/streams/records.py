"""The records of streams groups (KIP-1071) in `__consumer_offsets`.

Keys and values are Kafka's, byte for byte.

A coordinator keeps the values themselves as the state of the group. All values are version 0 and
flexible.
Source: group-coordinator/src/main/resources/common/message/StreamsGroup*{Key,Value}.json
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Annotated, Final, NamedTuple

from msgspec import Struct, field

from raftlog.base.grouping import grouped
from raftlog.base.protocol.declarations import (
    Int8,
    Int32,
    Int64,
    Layout,
    Stored,
    String,
    Uint16,
    Versions,
)
from raftlog.node.core.coordinators.groups.records import ByGroup, ByMember, RecordKind
from raftlog.node.core.coordinators.groups.streams.topology import Topology

NO_EPOCH: Final = -1


class Task(NamedTuple):
    """One task: a subtopology, and the partition of its sources."""

    subtopology_id: str
    partition: int


class TaskIds(Struct, frozen=True):
    """The tasks of one subtopology.

    `epochs`, in which the member got them, are stored for active tasks only.
    """

    subtopology_id: String
    partitions: tuple[Int32, ...]
    epochs: Annotated[tuple[Int32, ...] | None, Versions(tag=0)] = None


def by_subtopology(tasks: Iterable[Task]) -> dict[str, list[int]]:
    """Return the partitions of each subtopology, both in order."""
    # Sorting each subtopology's numbers takes a fraction of the time of sorting all tasks.
    found = grouped(tasks)
    return {subtopology_id: sorted(found[subtopology_id]) for subtopology_id in sorted(found)}


def _load_tasks(ids: Iterable[TaskIds]) -> frozenset[Task]:
    return frozenset(
        Task(tasks.subtopology_id, partition) for tasks in ids for partition in tasks.partitions
    )


def _dump_tasks(tasks: Set[Task]) -> Iterator[TaskIds]:
    for subtopology_id, partitions in by_subtopology(tasks).items():
        yield TaskIds(subtopology_id, tuple(partitions))


def _load_epochs(ids: Iterable[TaskIds]) -> Mapping[Task, int]:
    found = {}
    for tasks in ids:
        epochs = tasks.epochs
        if epochs is None or len(epochs) != len(tasks.partitions):
            epochs = (0,) * len(tasks.partitions)
        for partition, epoch in zip(tasks.partitions, epochs, strict=True):
            found[Task(tasks.subtopology_id, partition)] = epoch
    return found


def _dump_epochs(tasks: Mapping[Task, int]) -> Iterator[TaskIds]:
    for subtopology_id, partitions in by_subtopology(tasks).items():
        epochs = tuple(tasks[Task(subtopology_id, partition)] for partition in partitions)
        yield TaskIds(subtopology_id, tuple(partitions), epochs)


Tasks = Annotated[frozenset[Task], Stored(tuple[TaskIds, ...], _load_tasks, _dump_tasks)]
# Tasks, each with the epoch in which the member got it.
ActiveTasks = Annotated[Mapping[Task, int], Stored(tuple[TaskIds, ...], _load_epochs, _dump_epochs)]


class MemberState(enum.IntEnum):
    STABLE = 1  # The member has the whole target assignment of its epoch.
    UNREVOKED = 2  # It must revoke tasks before it gets the next epoch.
    UNRELEASED = 3  # It is at the newest epoch and waits for tasks that others still have.
    UNKNOWN = 127  # Written by a later release.

    @classmethod
    def _missing_(cls, value: object) -> MemberState:
        return cls.UNKNOWN


class StreamsGroupKey(ByGroup): ...


class MemberMetadataKey(ByMember): ...


class TargetEpochKey(ByGroup): ...


class TargetMemberKey(ByMember): ...


class CurrentAssignmentKey(ByMember): ...


class TopologyKey(ByGroup): ...


class AssignmentConfig(NamedTuple):
    key: String
    value: String


class StreamsGroupValue(Struct, frozen=True, kw_only=True):
    """The group epoch, and the inputs whose change bumps it.

    `validated_epoch` is the epoch of the topology if all its topics exist with the right numbers of
    partitions, and -1 otherwise. The two description epochs belong to a plugin of Kafka's brokers.
    They are preserved, but not used.
    """

    epoch: Int32 = 0
    metadata_hash: Int64 = 0
    validated_epoch: Annotated[Int32, Versions(tag=0)] = NO_EPOCH
    # The configs of the last assignment.
    configs: Annotated[tuple[AssignmentConfig, ...] | None, Versions(tag=1)] = None
    stored_description_epoch: Annotated[Int32, Versions(tag=2)] = NO_EPOCH
    failed_description_epoch: Annotated[Int32, Versions(tag=3)] = NO_EPOCH


class Endpoint(NamedTuple):
    host: String
    port: Uint16


class ClientTag(NamedTuple):
    key: String
    value: String


class MemberMetadata(Struct, frozen=True, kw_only=True):
    """The properties that a member has reported.

    Members with one `process_id` are threads of one instance, and share its state directory.
    """

    instance_id: String | None = None
    rack_id: String | None = None
    client_id: String = ""
    client_host: String = ""
    rebalance_timeout_ms: Int32 = -1
    topology_epoch: Int32 = NO_EPOCH
    process_id: String = ""
    endpoint: Endpoint | None = None
    client_tags: tuple[ClientTag, ...] = ()


class TargetEpochValue(Struct, frozen=True):
    epoch: Int32
    timestamp_ms: Annotated[Int64, Versions(tag=0)] = 0


class TaskSets(Struct, frozen=True, kw_only=True):
    """The tasks of a member in its three roles.

    The value of a TargetMemberKey. Warm-up tasks are never a part of stored targets.
    """

    active: Tasks = frozenset()
    standby: Tasks = frozenset()
    warmup: Tasks = frozenset()

    def __bool__(self) -> bool:
        return bool(self.active or self.standby or self.warmup)

    @property
    def all(self) -> frozenset[Task]:
        return self.active | self.standby | self.warmup


class CurrentAssignment(Struct, frozen=True, kw_only=True):
    """The tasks that a member owns. It owns the `revoking` ones until it reports them revoked."""

    epoch: Int32 = 0
    previous_epoch: Int32 = NO_EPOCH
    state: Annotated[MemberState, Stored(Int8, MemberState, int)] = MemberState.STABLE
    active: ActiveTasks = field(default_factory=dict)
    standby: Tasks = frozenset()
    warmup: Tasks = frozenset()
    revoking_active: ActiveTasks = field(default_factory=dict)
    revoking_standby: Tasks = frozenset()
    revoking_warmup: Tasks = frozenset()

    @property
    def assigned(self) -> TaskSets:
        return TaskSets(active=frozenset(self.active), standby=self.standby, warmup=self.warmup)

    @property
    def revoking(self) -> TaskSets:
        return TaskSets(
            active=frozenset(self.revoking_active),
            standby=self.revoking_standby,
            warmup=self.revoking_warmup,
        )


type StreamsKey = (
    StreamsGroupKey
    | MemberMetadataKey
    | TargetEpochKey
    | TargetMemberKey
    | CurrentAssignmentKey
    | TopologyKey
)
type StreamsValue = (
    StreamsGroupValue | MemberMetadata | TargetEpochValue | TaskSets | CurrentAssignment | Topology
)

STREAMS_RECORDS: Final = (
    RecordKind(17, StreamsGroupKey, {0: Layout(StreamsGroupValue, 0)}),
    RecordKind(19, MemberMetadataKey, {0: Layout(MemberMetadata, 0)}),
    RecordKind(20, TargetEpochKey, {0: Layout(TargetEpochValue, 0)}),
    RecordKind(21, TargetMemberKey, {0: Layout(TaskSets, 0)}),
    RecordKind(22, CurrentAssignmentKey, {0: Layout(CurrentAssignment, 0)}),
    RecordKind(23, TopologyKey, {0: Layout(Topology, 0)}),
)
