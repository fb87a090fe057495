"""The types that `raftlog.Admin` takes and returns.

Programs import them from here, because the modules that define them are internal.
"""

from raftlog.base.ids import TopicName, TopicPartition
from raftlog.base.protocol.history import ChangedValue, ClusterEvent
from raftlog.clients.admin.acls import Acl
from raftlog.clients.admin.arguments import ConfigValue, Duration, Names, OnError, Partitions
from raftlog.clients.admin.by_partition import ByPartition
from raftlog.clients.admin.choosing import Plan
from raftlog.clients.admin.cluster import (
    Broker,
    BrokerDescription,
    ClusterDescription,
    SupportedApi,
)
from raftlog.clients.admin.configs import Config, ConfigResource, ConfigSynonym
from raftlog.clients.admin.damage_results import BrokerScrub, Damage, Loss, Scrub
from raftlog.clients.admin.elections import Elections, LeaderlessPartition, ReplicaLog
from raftlog.clients.admin.group_results import (
    GroupDescription,
    GroupPartition,
    GroupSummary,
    Member,
    OffsetChange,
    OffsetChanges,
)
from raftlog.clients.admin.moves.results import BrokerLoad, Move, MovePlan, MoveStatus, PlanStatus
from raftlog.clients.admin.offsets import FoundOffset, Limit, OffsetRange
from raftlog.clients.admin.queries.features import Feature
from raftlog.clients.admin.queries.log_dirs import LogDirectory, StoredReplica
from raftlog.clients.admin.queries.transactions import (
    OpenTransaction,
    ProducerState,
    TransactionDescription,
    TransactionSummary,
)
from raftlog.clients.admin.quorum import QuorumDescription, QuorumReplica
from raftlog.clients.admin.quotas import Quota
from raftlog.clients.admin.stopping import StopVerdict
from raftlog.clients.admin.tokens import Token
from raftlog.clients.admin.topics import (
    PartitionDescription,
    ReplicaPosition,
    TopicDescription,
    TopicSummary,
)
from raftlog.clients.admin.users import Credential, User
from raftlog.clients.connection.progress import OnProgress, Progress
from raftlog.clients.records.admin import Produced
from raftlog.clients.records.dead_letters.admin import Retried
from raftlog.clients.records.record import ConsumedRecord, Content, JobRecord, Record, Structured
from raftlog.clients.records.record_file import RecordFile
from raftlog.clients.records.record_reader.iterator import RecordIterator
from raftlog.node.core.stop_rule import CostKind, StopCost
from raftlog.ops.apply.run import Applied
from raftlog.ops.apply.steps import FileChange
from raftlog.ops.doctor.findings import Diagnosis, Finding, Fix, Level, SkippedCheck
from raftlog.ops.doctor.group_progress import GroupProgress, LagReason
from raftlog.ops.doctor.pace import Pace
from raftlog.pipelines.job_state.kinds import JobKind
from raftlog.pipelines.job_state.links import Destination, Difference, Link
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobState, JobStatus

__all__ = [
    "Acl",
    "Applied",
    "Broker",
    "BrokerDescription",
    "BrokerLoad",
    "BrokerScrub",
    "ByPartition",
    "Cause",
    "ChangedValue",
    "ClusterDescription",
    "ClusterEvent",
    "Config",
    "ConfigResource",
    "ConfigSynonym",
    "ConfigValue",
    "ConsumedRecord",
    "Content",
    "CostKind",
    "Credential",
    "Damage",
    "Destination",
    "Diagnosis",
    "Difference",
    "Duration",
    "Elections",
    "Feature",
    "FileChange",
    "Finding",
    "Fix",
    "FoundOffset",
    "GroupDescription",
    "GroupPartition",
    "GroupProgress",
    "GroupSummary",
    "JobKind",
    "JobRecord",
    "JobState",
    "JobStatus",
    "LagReason",
    "LeaderlessPartition",
    "Level",
    "Limit",
    "Link",
    "LogDirectory",
    "Loss",
    "Member",
    "Move",
    "MovePlan",
    "MoveStatus",
    "Names",
    "OffsetChange",
    "OffsetChanges",
    "OffsetRange",
    "OnError",
    "OnProgress",
    "OpenTransaction",
    "Pace",
    "PartitionDescription",
    "Partitions",
    "Plan",
    "PlanStatus",
    "Problem",
    "Produced",
    "ProducerState",
    "Progress",
    "QuorumDescription",
    "QuorumReplica",
    "Quota",
    "Record",
    "RecordFile",
    "RecordIterator",
    "ReplicaLog",
    "ReplicaPosition",
    "Retried",
    "Scrub",
    "SkippedCheck",
    "StopCost",
    "StopVerdict",
    "StoredReplica",
    "Structured",
    "SupportedApi",
    "Token",
    "TopicDescription",
    "TopicName",
    "TopicPartition",
    "TopicSummary",
    "TransactionDescription",
    "TransactionSummary",
    "User",
]
