"""The private request that reads the metadata log as events.

node/core/metadata/events.py builds the events.

Brokers answer RaftlogReadHistory, but do not advertise it: some clients fail at an unknown API.
The events travel as JSON, so that a later release can add kinds and fields.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass, field
from typing import ClassVar, Final

from raftlog.base.protocol.schema_modules import fields_only

VERSION: Final = 0
# These stand for an offset in a request, as in ListOffsets.
EARLIEST: Final = -2
LATEST: Final = -1


class Kind:
    """The values of `ClusterEvent.kind`."""

    BEGIN: Final = "begin"
    CONTROLLER: Final = "controller"
    VOTERS: Final = "voters"
    REGISTERED: Final = "registered"
    RESTARTED: Final = "restarted"
    UNREGISTERED: Final = "unregistered"
    FENCED: Final = "fenced"
    UNFENCED: Final = "unfenced"
    DISK_FAILED: Final = "disk-failed"
    FAULT: Final = "fault"
    FAULT_ENDED: Final = "fault-ended"
    TOPIC_CREATED: Final = "topic-created"
    TOPIC_DELETED: Final = "topic-deleted"
    PARTITION_CREATED: Final = "partition-created"
    LEADER: Final = "leader"
    ISR: Final = "isr"
    REPLICAS: Final = "replicas"
    CONFIGS: Final = "configs"
    FEATURES: Final = "features"
    USERS: Final = "users"
    ACLS: Final = "acls"
    QUOTAS: Final = "quotas"
    TOKENS: Final = "tokens"
    CLIENT_METRICS: Final = "client-metrics"
    REQUEST: Final = "request"


class Why:
    """The values of `ClusterEvent.cause`."""

    FENCED: Final = "fenced"
    SHUTDOWN: Final = "shutdown"
    RESTARTED: Final = "restarted"
    UNREGISTERED: Final = "unregistered"
    DISK_FAILED: Final = "disk-failed"
    REASSIGNMENT: Final = "reassignment"
    PREFERRED: Final = "preferred"
    UNCLEAN: Final = "unclean"
    BROKEN_LINK: Final = "broken-link"
    # The faults of a running broker, with the names of `FaultKind`.
    SLOW_NODE: Final = "slow-node"
    SLOW_DISK: Final = "slow-disk"
    HUNG_DISK: Final = "hung-disk"
    FULL_DISK: Final = "full-disk"
    STALE_METADATA: Final = "stale-metadata"


@dataclass(frozen=True, slots=True)
class ChangedValue:
    """One config, ACL, quota, password, token or feature level that has changed.

    `before` is None if it is new, and `after` is None if it was removed. A secret is `[hidden]`.
    The value of an ACL is `allow` or `deny`.
    """

    name: str
    before: str | None
    after: str | None


@dataclass(frozen=True, slots=True)
class ClusterEvent:
    """One change that the metadata log has committed.

    `offset` and `time_ms` are those of its Raft entry, by the clock of the active controller.
    `kind` says what has changed, and which other fields are set. Later releases may add kinds.

    An event about a partition has its whole state afterwards: `leader`, `leader_epoch`, `isr` and
    `replicas`. `cause` is None unless the log shows one, and `node` is then the node that it is
    about. `names` has the configs, features or users that have changed, and `changes` their values.

    If a client has asked for the change, `user`, `address` and `client_id` name that client, and
    `request` its API, such as `DeleteTopics`. The client chooses its id freely.

    The `cause` of a fault is its kind, `names` has the id of its log directory, and `flush_ms` is
    how long a slow disk needed for a flush. `reason` says in words why a broker was fenced.
    """

    offset: int
    time_ms: int
    kind: str
    node: int | None = None
    term: int | None = None
    topic: str | None = None
    partition: int | None = None
    group: str | None = None
    leader: int | None = None
    leader_epoch: int | None = None
    isr: tuple[int, ...] = ()
    replicas: tuple[int, ...] = ()
    former_leader: int | None = None
    former_isr: tuple[int, ...] = ()
    former_replicas: tuple[int, ...] = ()
    cause: str | None = None
    names: tuple[str, ...] = ()
    flush_ms: int | None = None
    reason: str | None = None
    changes: tuple[ChangedValue, ...] = ()
    user: str | None = None
    address: str | None = None
    client_id: str | None = None
    request: str | None = None


@fields_only
class ReadHistoryRequest:
    __flexible__: ClassVar[bool] = True
    start_offset: int = field(metadata={"kafka_type": "int64"})
    # With EARLIEST, the entries before this time are skipped.
    since_ms: int = field(metadata={"kafka_type": "int64"})


@fields_only
class ReadHistoryResponse:
    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})
    cluster_id: str = field(metadata={"kafka_type": "string"})
    # False if the node knows no active controller. Other nodes may then have later entries.
    has_controller: bool = field(metadata={"kafka_type": "bool"})
    next_offset: int = field(metadata={"kafka_type": "int64"})  # For the next request.
    end_offset: int = field(metadata={"kafka_type": "int64"})  # The committed end.
    events: bytes = field(metadata={"kafka_type": "bytes"})  # One JSON object in each line.
