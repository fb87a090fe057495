"""KRaft's metadata records, one class per record type, and their encoding in the metadata log.

A value is: unsigned varint frame version (1), varint record type, varint version, body. Bytes left
over are an error. Each class has the fields of all its versions. Records are written in the highest
version that the finalized metadata.version allows, and every version is read.
Source: Kafka's `metadata/src/main/resources/common/metadata/*.json`, MetadataVersion.java; KIP-631,
746, 841, 858, 919, 966, 1066.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Annotated, Any, ClassVar, Final

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.errors import RaftlogError
from raftlog.base.protocol.declarations import (
    Bool,
    Bytes,
    Float64,
    Int8,
    Int16,
    Int32,
    Int64,
    Layout,
    String,
    Uint16,
    Uuid,
    Versions,
)
from raftlog.base.protocol.primitives import INT32, UNREADABLE, read_uvarint

FRAME_VERSION: Final = 1
METADATA_VERSION_FEATURE: Final = "metadata.version"
METADATA_VERSION: Final = 33  # Kafka 4.4-IV2.
# Kafka 3.7-IV4: directories, controller registrations, transactions.
METADATA_VERSION_MIN: Final = 19
ELR_METADATA_VERSION: Final = 23  # Kafka 4.0-IV1: partitions may name eligible leader replicas.
# Kafka 4.3-IV0: brokers may have directories that get no new replicas.
CORDONED_METADATA_VERSION: Final = 30
CIDR_METADATA_VERSION: Final = 32  # Kafka 4.4-IV1: the host of an ACL may be a network.
UNREGISTER_METADATA_VERSION: Final = 33  # Kafka 4.4-IV2: controllers can be unregistered.
# The levels above the minimum that changed the records of the log, or what they mean.
RECORDS_CHANGED_AT: Final = (
    ELR_METADATA_VERSION,
    CORDONED_METADATA_VERSION,
    CIDR_METADATA_VERSION,
    UNREGISTER_METADATA_VERSION,
)

# The tag of raftlog's own fields. A new format of these fields needs a new tag. See history.py.
HISTORY_TAG: Final = 16001
# The tags of the controller's reasons. They are only for events.py, and change no image.
FENCE_REASON_TAG: Final = 16002
BROKEN_LINK_TAG: Final = 16003
REQUEST_TAG: Final = 16004
# The size of the caches of patterns. A pattern is a partition's record with partition id 0.
PATTERNS_KEPT_MAX: Final = 512

NO_LEADER_CHANGE: Final = -2
RECOVERED: Final = 0
RECOVERING: Final = 1

RESOURCE_TOPIC: Final = 2
RESOURCE_BROKER: Final = 4
BROKER_LOGGER: Final = 8  # Not in records.
RESOURCE_CLIENT_METRICS: Final = 16
RESOURCE_GROUP: Final = 32


class MetadataRecordError(RaftlogError):
    """A metadata record is damaged, or of a type or version that this release does not know.

    The log cannot be read further.
    """


class MetadataRecord(Struct, frozen=True):
    """The base class of all record types."""

    api_key: ClassVar[int]
    version_max: ClassVar[int]


TYPES: dict[int, type[MetadataRecord]] = {}


def _record[RecordType: type[MetadataRecord]](
    api_key: int, version_max: int = 0
) -> Callable[[RecordType], RecordType]:
    def register(cls: RecordType) -> RecordType:
        cls.api_key = api_key
        cls.version_max = version_max
        TYPES[api_key] = cls
        return cls

    return register


class RecordEndpoint(Struct, frozen=True, kw_only=True):
    """The address of a listener of a broker or controller. `security_protocol` 0 is PLAINTEXT."""

    name: String
    host: String
    port: Uint16
    security_protocol: Int16


class RecordFeature(Struct, frozen=True, kw_only=True):
    """The levels of a feature that a node supports, both included."""

    name: String
    min_supported_version: Int16
    max_supported_version: Int16


class RecordFault(Struct, frozen=True, kw_only=True):
    """The fields of `entities.Fault`."""

    kind: String
    directory_id: Uuid
    flush_ms: Int32


@_record(0, 4)
class RegisterBrokerRecord(MetadataRecord, frozen=True, kw_only=True):
    """A broker has registered, for the first time or after a restart. It is fenced at first."""

    broker_id: Int32
    is_migrating_zk_broker: Annotated[Bool, Versions(since=2)] = False
    incarnation_id: Uuid
    broker_epoch: Int64
    end_points: tuple[RecordEndpoint, ...]
    features: tuple[RecordFeature, ...]
    rack: String | None
    fenced: Bool = True
    in_controlled_shutdown: Annotated[Bool, Versions(since=1)] = False
    log_dirs: Annotated[tuple[Uuid, ...], Versions(since=3, tag=0)] = ()
    cordoned_log_dirs: Annotated[tuple[Uuid, ...] | None, Versions(since=4, tag=1)] = None
    faults: Annotated[tuple[RecordFault, ...], Versions(tag=HISTORY_TAG)] = ()  # In a snapshot.


@_record(1)
class UnregisterBrokerRecord(MetadataRecord, frozen=True, kw_only=True):
    broker_id: Int32
    broker_epoch: Int64


@_record(2)
class TopicRecord(MetadataRecord, frozen=True, kw_only=True):
    name: String
    topic_id: Uuid


class RecordElections(Struct, frozen=True, kw_only=True):
    """The fields of `history.Elections`."""

    known_since: Int32
    doubted_in: Int32
    restarted: tuple[Int32, ...]


@_record(3, 2)
class PartitionRecord(MetadataRecord, frozen=True, kw_only=True):
    """The whole state of a partition. `directories` has one entry for each replica."""

    partition_id: Int32
    topic_id: Uuid
    replicas: tuple[Int32, ...]
    isr: tuple[Int32, ...]
    removing_replicas: tuple[Int32, ...] = ()
    adding_replicas: tuple[Int32, ...] = ()
    leader: Int32
    leader_recovery_state: Annotated[Int8, Versions(tag=0)] = RECOVERED
    leader_epoch: Int32
    partition_epoch: Int32
    directories: Annotated[tuple[Uuid, ...], Versions(since=1)] = ()
    eligible_leader_replicas: Annotated[tuple[Int32, ...] | None, Versions(since=2, tag=1)] = None
    last_known_elr: Annotated[tuple[Int32, ...] | None, Versions(since=2, tag=2)] = None
    elections: Annotated[RecordElections | None, Versions(tag=HISTORY_TAG)] = None


@_record(4)
class ConfigRecord(MetadataRecord, frozen=True, kw_only=True):
    """One config of one resource.

    A null value removes it. An empty broker name means all brokers.
    """

    resource_type: Int8
    resource_name: String
    name: String
    value: String | None


@_record(5, 2)
class PartitionChangeRecord(MetadataRecord, frozen=True, kw_only=True):
    """The changes of a partition.

    Unchanged fields are None (`leader`: -2, `leader_recovery_state`: -1).

    It adds 1 to the partition epoch. If `leader` is given, it adds 1 to the leader epoch too.
    """

    partition_id: Int32
    topic_id: Uuid
    isr: Annotated[tuple[Int32, ...] | None, Versions(tag=0)] = None
    leader: Annotated[Int32, Versions(tag=1)] = NO_LEADER_CHANGE
    replicas: Annotated[tuple[Int32, ...] | None, Versions(tag=2)] = None
    removing_replicas: Annotated[tuple[Int32, ...] | None, Versions(tag=3)] = None
    adding_replicas: Annotated[tuple[Int32, ...] | None, Versions(tag=4)] = None
    leader_recovery_state: Annotated[Int8, Versions(tag=5)] = -1
    directories: Annotated[tuple[Uuid, ...] | None, Versions(since=1, tag=8)] = None
    eligible_leader_replicas: Annotated[tuple[Int32, ...] | None, Versions(since=2, tag=6)] = None
    last_known_elr: Annotated[tuple[Int32, ...] | None, Versions(since=2, tag=7)] = None
    # The replicas' logs prove that the new leader has all committed records. See recovery.py.
    is_lossless: Annotated[Bool, Versions(tag=HISTORY_TAG)] = False


@_record(7)
class FenceBrokerRecord(MetadataRecord, frozen=True, kw_only=True):
    """The old form of BrokerRegistrationChangeRecord(fenced=1). It is only read."""

    id: Int32
    epoch: Int64


@_record(8)
class UnfenceBrokerRecord(MetadataRecord, frozen=True, kw_only=True):
    """The old form of BrokerRegistrationChangeRecord(fenced=-1). It is only read."""

    id: Int32
    epoch: Int64


@_record(9)
class RemoveTopicRecord(MetadataRecord, frozen=True, kw_only=True):
    """A topic was deleted, with its partitions and configs."""

    topic_id: Uuid


@_record(10)
class DelegationTokenRecord(MetadataRecord, frozen=True, kw_only=True):
    owner: String
    requester: String
    renewers: tuple[String, ...]
    issue_timestamp: Int64
    max_timestamp: Int64
    expiration_timestamp: Int64
    token_id: String


@_record(11)
class UserScramCredentialRecord(MetadataRecord, frozen=True, kw_only=True):
    name: String
    mechanism: Int8
    salt: Bytes
    stored_key: Bytes
    server_key: Bytes
    iterations: Int32


@_record(12)
class FeatureLevelRecord(MetadataRecord, frozen=True, kw_only=True):
    """The finalized level of a feature. Level 0 removes it."""

    name: String
    feature_level: Int16


class QuotaEntity(Struct, frozen=True, kw_only=True):
    """One part of the entity of a quota, such as ("user", "alice").

    A null name means the default.
    """

    entity_type: String
    entity_name: String | None


@_record(14)
class ClientQuotaRecord(MetadataRecord, frozen=True, kw_only=True):
    entity: tuple[QuotaEntity, ...]
    key: String
    value: Float64
    remove: Bool


@_record(15)
class ProducerIdsRecord(MetadataRecord, frozen=True, kw_only=True):
    """All producer ids below `next_producer_id` are assigned, the last block to `broker_id`."""

    broker_id: Int32
    broker_epoch: Int64
    next_producer_id: Int64


@_record(17, 3)
class BrokerRegistrationChangeRecord(MetadataRecord, frozen=True, kw_only=True):
    """`fenced` is 1 to fence the broker, -1 to unfence it.

    `in_controlled_shutdown` is 1 when that begins. 0 changes nothing.
    """

    broker_id: Int32
    broker_epoch: Int64
    fenced: Annotated[Int8, Versions(tag=0)] = 0
    in_controlled_shutdown: Annotated[Int8, Versions(since=1, tag=1)] = 0
    log_dirs: Annotated[tuple[Uuid, ...], Versions(since=2, tag=2)] = ()
    cordoned_log_dirs: Annotated[tuple[Uuid, ...] | None, Versions(since=3, tag=3)] = None
    # They replace all earlier faults of the broker. None changes nothing.
    faults: Annotated[tuple[RecordFault, ...] | None, Versions(tag=HISTORY_TAG)] = None
    fence_reason: Annotated[String, Versions(tag=FENCE_REASON_TAG)] = ""
    # A broken link of this broker is the reason for the changes of partitions in the same entry.
    has_broken_link: Annotated[Bool, Versions(tag=BROKEN_LINK_TAG)] = False


@_record(18)
class AccessControlEntryRecord(MetadataRecord, frozen=True, kw_only=True):
    id: Uuid
    resource_type: Int8
    resource_name: String
    pattern_type: Int8
    principal: String
    host: String
    operation: Int8
    permission_type: Int8


@_record(19)
class RemoveAccessControlEntryRecord(MetadataRecord, frozen=True, kw_only=True):
    id: Uuid


class RecordRequest(Struct, frozen=True, kw_only=True):
    """The fields of `requesters.Requester`, for the next `record_count` records."""

    version: Int16
    record_count: Int32
    principal: String
    address: String
    client_id: String
    api: String
    note: String


@_record(20)
class NoOpRecord(MetadataRecord, frozen=True, kw_only=True):
    """Changes nothing but the end of the log.

    In a snapshot, it names topics that were deleted by request. In the log, it names the client
    that has asked for the next records.
    """

    deleted_topics: Annotated[tuple[Uuid, ...], Versions(tag=HISTORY_TAG)] = ()
    request: Annotated[RecordRequest | None, Versions(tag=REQUEST_TAG)] = None


@_record(21)
class ZkMigrationStateRecord(MetadataRecord, frozen=True, kw_only=True):
    """From logs that Kafka 3.x wrote. It has no effect."""

    zk_migration_state: Int8


@_record(22)
class RemoveUserScramCredentialRecord(MetadataRecord, frozen=True, kw_only=True):
    name: String
    mechanism: Int8


@_record(23)
class BeginTransactionRecord(MetadataRecord, frozen=True, kw_only=True):
    """The records up to EndTransactionRecord take effect together.

    After AbortTransactionRecord they have no effect (KIP-868).
    """

    name: Annotated[String | None, Versions(tag=0)] = None


@_record(24)
class EndTransactionRecord(MetadataRecord, frozen=True, kw_only=True):
    pass


@_record(25)
class AbortTransactionRecord(MetadataRecord, frozen=True, kw_only=True):
    reason: Annotated[String | None, Versions(tag=0)] = None


@_record(26)
class RemoveDelegationTokenRecord(MetadataRecord, frozen=True, kw_only=True):
    token_id: String


@_record(27)
class RegisterControllerRecord(MetadataRecord, frozen=True, kw_only=True):
    """A controller has registered (KIP-919)."""

    controller_id: Int32
    incarnation_id: Uuid
    zk_migration_ready: Bool = False
    end_points: tuple[RecordEndpoint, ...]
    features: tuple[RecordFeature, ...]


@_record(28)
class ClearElrRecord(MetadataRecord, frozen=True, kw_only=True):
    """Removes the eligible leader replicas of one topic, or of all topics if the name is empty."""

    topic_name: String


@_record(29)
class UnregisterControllerRecord(MetadataRecord, frozen=True, kw_only=True):
    controller_id: Int32


# The levels of metadata.version that brought the newest versions of record types. No type has
# gained more than one version since METADATA_VERSION_MIN, so an older level uses the version
# before.
_NEWEST_VERSION_SINCE: Final[Mapping[type[MetadataRecord], int]] = {
    PartitionRecord: ELR_METADATA_VERSION,
    PartitionChangeRecord: ELR_METADATA_VERSION,
    RegisterBrokerRecord: CORDONED_METADATA_VERSION,
    BrokerRegistrationChangeRecord: CORDONED_METADATA_VERSION,
}


def version_for(cls: type[MetadataRecord], metadata_version: int) -> int:
    """Return the version in which a record type is written at this level of `metadata.version`."""
    since = _NEWEST_VERSION_SINCE.get(cls, 0)
    return cls.version_max - (metadata_version < since)


def encode(record: MetadataRecord, *, metadata_version: int = METADATA_VERSION) -> bytes:
    cls = type(record)
    version = version_for(cls, metadata_version)
    if isinstance(record, _OF_PARTITION):
        pattern = _encode_pattern(replace(record, partition_id=0), version)
        return pattern[:_ID_START] + INT32.pack(record.partition_id) + pattern[_ID_END:]
    return _encode(record, version)


def _encode(record: MetadataRecord, version: int) -> bytes:
    cls = type(record)
    out = bytearray((FRAME_VERSION, cls.api_key, version))  # All below 128: one varint byte each.
    _LAYOUTS[cls.api_key, version].write(out, record)
    return bytes(out)


def decode(value: bytes) -> MetadataRecord:
    """Decode a record of the metadata log. Raises MetadataRecordError."""
    if value[:_ID_START] in _PARTITION_FRAMES and len(value) > _ID_END:
        try:
            pattern = _decode_pattern(value[:_ID_START] + _NO_ID + value[_ID_END:])
        except MetadataRecordError:
            return _decode(value)  # Its error shows the real bytes.
        return replace(pattern, partition_id=INT32.unpack_from(value, _ID_START)[0])
    return _decode(value)


def _decode(value: bytes) -> MetadataRecord:
    try:
        frame_version, position = read_uvarint(value, 0)
        if frame_version != FRAME_VERSION:
            raise MetadataRecordError(
                f"metadata record has frame version {frame_version}, not {FRAME_VERSION}"
            )
        api_key, position = read_uvarint(value, position)
        version, position = read_uvarint(value, position)
        cls = TYPES.get(api_key)
        if cls is None:
            raise MetadataRecordError(
                f"unknown metadata record type {api_key}: the log was written by a newer release"
            )
        if version > cls.version_max:
            raise MetadataRecordError(
                f"{cls.__name__} version {version} is unknown: the highest is {cls.version_max}"
            )
        record: Any
        record, position = _LAYOUTS[api_key, version].read(value, position)
    except UNREADABLE as error:
        raise MetadataRecordError(
            f"malformed metadata record {value[:32].hex()}: {error}"
        ) from error
    if position != len(value):
        raise MetadataRecordError(f"{cls.__name__} has {len(value) - position} bytes too many")
    assert isinstance(record, MetadataRecord)
    return record


_LAYOUTS: Final[Mapping[tuple[int, int], Layout[Any]]] = {
    (api_key, version): Layout(cls, version)
    for api_key, cls in TYPES.items()
    for version in range(cls.version_max + 1)
}

# When a broker leaves or returns, thousands of records differ only in their first field, the
# partition id. So they are cached without it. Copying a cached record takes a tenth of the time of
# decoding it, and lets the partitions share their tuples.
_OF_PARTITION: Final = (PartitionRecord, PartitionChangeRecord)
_PARTITION_FRAMES: Final = frozenset(
    bytes((FRAME_VERSION, cls.api_key, version))
    for cls in _OF_PARTITION
    for version in range(cls.version_max + 1)
)
_ID_START: Final = 3
_ID_END: Final = _ID_START + INT32.size
_NO_ID: Final = INT32.pack(0)
_decode_pattern: Final = lru_cache(PATTERNS_KEPT_MAX)(_decode)
_encode_pattern: Final = lru_cache(PATTERNS_KEPT_MAX)(_encode)
