"""The parts of a metadata image: brokers, controllers, topics and partitions.

`MetadataDelta` describes the difference between two images.
"""

from __future__ import annotations

import enum
import uuid
from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from msgspec import Struct, field

from raftlog.base.ids import (
    DIRECTORY_MIGRATING,
    DIRECTORY_UNASSIGNED,
    NO_NODE,
    NO_UUID,
    BrokerEpoch,
    DirectoryId,
    LeaderEpoch,
    NodeId,
    PartitionEpoch,
    TopicId,
    TopicName,
)
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import (
    DISK_FEATURE_PREFIX,
    FAULTS_LEVEL,
    LOGIN_FEATURE_PREFIX,
    MACHINE_FEATURE_PREFIX,
    PROBES_FEATURE,
    REPLICATION_LISTENER_PREFIX,
)
from raftlog.node.core.metadata.history import NO_ELECTIONS, Elections

EMPTY: Final[Mapping[Any, Any]] = MappingProxyType({})

type ConfigResource = tuple[int, str]  # (resource type, resource name)
# ((entity type, entity name or None for the default), ...), sorted by type
type QuotaEntity = tuple[tuple[str, str | None], ...]


def quota_entity(parts: Iterable[Any]) -> QuotaEntity:
    """Return the entity in a record or request. Its parts may come in any order."""
    return tuple(
        sorted(((part.entity_type, part.entity_name) for part in parts), key=lambda part: part[0])
    )


class BrokerEndpoint(NamedTuple):
    """The address of a listener.

    `security_protocol` is 0 PLAINTEXT, 1 SSL, 2 SASL_PLAINTEXT or 3 SASL_SSL.
    """

    host: str
    port: int
    security_protocol: int


class FeatureRange(NamedTuple):
    """The levels of a feature that a node supports, both included."""

    minimum: int
    maximum: int


class FaultKind(enum.StrEnum):
    """What is wrong with a running broker. node/core/controller/judge.py decides that."""

    SLOW_NODE = "slow-node"
    SLOW_DISK = "slow-disk"
    HUNG_DISK = "hung-disk"
    FULL_DISK = "full-disk"
    STALE_METADATA = "stale-metadata"


class Fault(NamedTuple):
    """A reason why replicas of a running broker should neither lead nor be in the ISR."""

    kind: str  # A FaultKind, or a kind of a later release.
    directory_id: DirectoryId  # NO_UUID if it concerns the whole broker.
    flush_ms: int = 0  # How long the flushes of a slow disk took when the fault was found.

    @property
    def is_of_disk(self) -> bool:
        return self.directory_id != NO_UUID

    @property
    def is_mild(self) -> bool:
        """True if the replicas still work, and are only slow."""
        return self.kind in (FaultKind.SLOW_NODE, FaultKind.SLOW_DISK)

    def allows_isr_removal(
        self, *, other_member_count: int, min_insync_replicas: int, is_reassigning: bool
    ) -> bool:
        """True if the faulty replica may be outside an ISR that has this many other members.

        A slow replica still works. So it stays if only one other member would remain, and during a
        reassignment, which would otherwise never complete.
        """
        if self.is_mild and (other_member_count < 2 or is_reassigning):
            return False
        return other_member_count >= min_insync_replicas


class Broker(Struct, frozen=True, kw_only=True):
    """A registered broker. A fenced one leads no partition, and clients do not see it."""

    node_id: NodeId
    epoch: BrokerEpoch
    incarnation_id: uuid.UUID
    endpoints: Mapping[str, BrokerEndpoint]
    rack: str | None
    fenced: bool
    in_controlled_shutdown: bool
    directories: tuple[uuid.UUID, ...]
    # The directories that get no new replicas. None if the broker has not named any yet.
    cordoned: tuple[uuid.UUID, ...] | None = None
    features: Mapping[str, FeatureRange]
    faults: tuple[Fault, ...] = ()

    @property
    def reports_faults(self) -> bool:
        """False for brokers of Apache Kafka and of releases up to 0.7.0."""
        levels = self.features.get(PROBES_FEATURE)
        return levels is not None and levels.maximum >= FAULTS_LEVEL

    def fault_in(self, directory: DirectoryId) -> Fault | None:
        """Return the worst fault that concerns the replicas in this log directory, or None."""
        if len(self.directories) == 1:
            # The metadata may not name the directory of a new replica yet.
            [directory] = self.directories
        if not self.faults:
            return None
        found = (
            each for each in self.faults if not each.is_of_disk or each.directory_id == directory
        )
        return min(found, key=lambda fault: fault.is_mild, default=None)

    @property
    def machine(self) -> str | NodeId:
        """The name of the broker's machine.

        A broker that names none counts as a machine of its own, so this is its id.
        """
        return _value_in(self.features, MACHINE_FEATURE_PREFIX) or self.node_id

    @property
    def shared_disk(self) -> str | None:
        """The name of the disk that the broker shares with others. See shared_disk.py."""
        return _value_in(self.features, DISK_FEATURE_PREFIX)

    @property
    def replication_listener(self) -> str | None:
        """The broker's `inter.broker.listener.name`, if it has several listeners and reports it."""
        return _value_in(self.features, REPLICATION_LISTENER_PREFIX)

    @property
    def login(self) -> str | None:
        """The broker's SCRAM login to other brokers, as text. See broker_login.py."""
        return _value_in(self.features, LOGIN_FEATURE_PREFIX)

    @property
    def takes_replicas(self) -> bool:
        """True if the broker may get new replicas: it has a directory that is not cordoned."""
        return not self.cordoned or not set(self.directories) <= set(self.cordoned)

    @property
    def is_stopping(self) -> bool:
        """True during a controlled shutdown.

        `in_controlled_shutdown` stays set until the next start. But a broker that has stopped is
        fenced, and counts like any other that is down.
        """
        return self.in_controlled_shutdown and not self.fenced

    @property
    def active(self) -> bool:
        """True if the broker can lead partitions and be in an ISR."""
        return not (self.fenced or self.in_controlled_shutdown)

    def has_online(self, directory: DirectoryId) -> bool:
        """False if a replica in this log directory is offline.

        Replicas whose directory is not known yet count as online.
        """
        return (
            directory in (DIRECTORY_UNASSIGNED, DIRECTORY_MIGRATING)
            or directory in self.directories
        )


def _value_in(features: Iterable[str], prefix: str) -> str | None:
    for name in features:
        if name.startswith(prefix):
            return name.removeprefix(prefix)
    return None


def machine_count(brokers: Iterable[Broker]) -> int:
    """Return the number of machines of these brokers.

    A partition can have that many replicas on them.
    """
    return len({broker.machine for broker in brokers})


def separate_copies(
    isr: Collection[NodeId], *, adding: Collection[NodeId], brokers: Mapping[NodeId, Broker]
) -> int:
    """Return the size of an ISR for the comparison with `min.insync.replicas`.

    A replica that a reassignment is `adding` does not count if another member is on its machine:
    the loss of that machine would lose both.
    """
    machines = {
        node_id: brokers[node_id].machine if node_id in brokers else node_id for node_id in isr
    }
    settled = [machines[node_id] for node_id in isr if node_id not in adding]
    return len(settled) + len(set(machines.values()).difference(settled))


class ControllerRegistration(Struct, frozen=True, kw_only=True):
    """A registered controller (KIP-919)."""

    node_id: NodeId
    incarnation_id: uuid.UUID
    endpoints: Mapping[str, BrokerEndpoint]
    features: Mapping[str, FeatureRange]

    @property
    def machine(self) -> str | NodeId:
        """As `Broker.machine`."""
        return _value_in(self.features, MACHINE_FEATURE_PREFIX) or self.node_id


class Partition(Struct, frozen=True, kw_only=True):
    """The committed state of one partition.

    - The leader is -1 or in the ISR, and the ISR is a subset of the replicas.
    - `elr`, the eligible leader replicas, are outside the ISR but have all committed records.
      Without the ELR feature, the ISR is never empty.
    - `last_known_elr` lists the last leader and the replicas that had all committed records until
      they crashed. Unclean recovery uses it.
    - `directories` has one entry for each replica.
    - Both epochs only grow, `partition_epoch` by 1 with every change.
    """

    replicas: tuple[NodeId, ...]
    isr: tuple[NodeId, ...]
    leader: NodeId
    leader_epoch: LeaderEpoch
    partition_epoch: PartitionEpoch
    adding: tuple[NodeId, ...] = ()
    removing: tuple[NodeId, ...] = ()
    directories: tuple[uuid.UUID, ...] = ()
    elr: tuple[NodeId, ...] = ()
    last_known_elr: tuple[NodeId, ...] = ()
    recovery_state: int = r.RECOVERED
    elections: Elections = NO_ELECTIONS  # As far as this node has seen them.

    @property
    def preferred_leader(self) -> NodeId:
        return self.replicas[0] if self.replicas else NO_NODE

    def directory_of(self, node_id: NodeId) -> DirectoryId:
        """Return the log directory of a replica."""
        if not self.directories:
            return DIRECTORY_UNASSIGNED
        return self.directories[self.replicas.index(node_id)]

    @property
    def reassigning(self) -> bool:
        return bool(self.adding or self.removing)

    @property
    def original_replicas(self) -> tuple[NodeId, ...]:
        """The replicas before the current reassignment."""
        if not self.adding:
            return self.replicas
        return tuple(node_id for node_id in self.replicas if node_id not in self.adding)

    @property
    def target_replicas(self) -> tuple[NodeId, ...]:
        """The replicas after the current reassignment."""
        if not self.removing:
            return self.replicas
        return tuple(node_id for node_id in self.replicas if node_id not in self.removing)


class Topic(Struct, frozen=True):
    name: TopicName
    topic_id: TopicId
    partitions: Mapping[int, Partition]


class BrokerLoad(NamedTuple):
    """How many partitions a broker leads, is the preferred leader of, and has a replica of."""

    leading: int = 0
    preferred: int = 0
    replicas: int = 0


NO_LOAD: Final = BrokerLoad()


class MetadataDelta(Struct):
    """The difference between two images.

    A topic that was deleted and created again is in both `deleted_topics`, with its old id, and
    `changed_topics`. `changed_partitions` has the partitions of `changed_topics` that are new or
    different. A removed broker is in `changed_brokers`.
    """

    changed_topics: set[TopicName] = field(default_factory=set)
    changed_partitions: dict[TopicName, set[int]] = field(default_factory=dict)
    deleted_topics: dict[TopicId, TopicName] = field(default_factory=dict)
    changed_brokers: set[NodeId] = field(default_factory=set)
    changed_configs: set[ConfigResource] = field(default_factory=set)
    changed_features: set[str] = field(default_factory=set)
    changed_acls: set[uuid.UUID] = field(default_factory=set)
    changed_quotas: set[QuotaEntity] = field(default_factory=set)

    @property
    def empty(self) -> bool:
        return self == MetadataDelta()
