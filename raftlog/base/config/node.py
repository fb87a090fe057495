"""A node's settings, with Kafka's names and meanings.

The name of a field is the setting's name with `_` instead of `.`. Its annotation is the type,
unless `type` is given.
Source: https://kafka.apache.org/documentation/#brokerconfigs
"""

# ruff: noqa: RUF009 - `setting` makes a field of a dataclass.

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from raftlog.base.config import ignored
from raftlog.base.config.archive import ArchiveSettings
from raftlog.base.config.security import SASL_MECHANISMS, SecuritySettings
from raftlog.base.config.types import (
    REQUIRED,
    ConfigType,
    Long,
    SettingKey,
    Short,
    UpdateMode,
    setting,
    text_of,
)
from raftlog.base.errors import ConfigError
from raftlog.base.ids import NodeId
from raftlog.base.text.properties import PLACEHOLDER

PLAINTEXT: Final = "PLAINTEXT"
METRICS_LISTENER: Final = "METRICS"  # The name of `metrics.listener` in other settings.
# The values of `authorizer.class.name` and `replica.selector.class` are Kafka's.
STANDARD_AUTHORIZER: Final = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
RACK_AWARE_SELECTOR: Final = "org.apache.kafka.common.replica.RackAwareReplicaSelector"
LEADER_SELECTOR: Final = "org.apache.kafka.common.replica.LeaderSelector"
ALL_DIRECTORIES: Final = "*"  # In cordoned.log.dirs.
# The names in `node/core/coordinators/groups/consumer/assignors.py`.
ASSIGNOR_NAMES: Final = ("uniform", "range")
RETENTION_SETTINGS: Final = ("log.retention.ms", "log.retention.minutes", "log.retention.hours")
RECORD_BYTES_MAX: Final = 2**31 - 9  # The largest array of Java. As a limit, this means none.
OFFSETS_RETENTION_MINUTES: Final = 400 * 24 * 60


class Endpoint(NamedTuple):
    """One entry of `listeners` or `advertised.listeners`."""

    listener: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.listener}://{self.host}:{self.port}"


class Voter(NamedTuple):
    """One entry of `controller.quorum.voters`: `id@host:port`."""

    node_id: NodeId
    host: str
    port: int


ONLY_OVERRIDES: Final = (
    "'max.connections.per.ip' can be 0 only if 'max.connections.per.ip.overrides' lists the "
    "addresses that may connect"
)
CLUSTER_WIDE: Final = UpdateMode.CLUSTER_WIDE


def _super_users_problem(text: str) -> str | None:
    for principal in super_users_of(text):
        _, _, name = principal.partition(":")
        if not name:
            return f"{principal!r} is not of the form User:NAME"
    return None


def super_users_of(text: str) -> tuple[str, ...]:
    """Return the principals in a value of `super.users`."""
    return tuple(name.strip() for name in text.split(";") if name.strip())


def connection_overrides(text: str) -> Mapping[str, int]:
    """Parse `max.connections.per.ip.overrides`, and return the limit of each host.

    The text is a comma-separated list of `host:limit`. Raises ValueError.
    """
    pairs = (part.strip().rpartition(":") for part in text.split(",") if part.strip())
    return {host.strip().strip("[]"): int(limit) for host, _, limit in pairs}


def _overrides_problem(text: str) -> str | None:
    try:
        overrides = connection_overrides(text)
    except ValueError:
        return "it must be a list of HOST:NUMBER"
    if "" in overrides or any(limit < 0 for limit in overrides.values()):
        return "it must be a list of HOST:NUMBER"
    return None


def _machine_problem(name: str) -> str | None:
    if re.fullmatch(r"[\w.:%-]{0,255}", name):
        return None
    return "it must have at most 255 letters, digits and . : % _ -"


def _retention_problem(time: int) -> str | None:
    """Refuse 0, which would delete everything. The rule and the message are Kafka's."""
    if time == -1 or time >= 1:
        return None
    return "it must be unlimited (-1) or, equal or greater than 1"


def _idle_problem(time_ms: int) -> str | None:
    return "it must be greater than 0, or -1: never" if time_ms == 0 else None


def _gzip_level_problem(level: int) -> str | None:
    """Refuse 0, which means no compression. The rule and the message are Kafka's."""
    if level == -1 or 1 <= level <= 9:
        return None
    return "Value must be between 1 and 9 or equal to -1"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False, eq=False)
class Settings(ArchiveSettings):
    """All settings of one node. `load` creates and validates them."""

    # The names of the settings that were set explicitly.
    given: frozenset[str] = dataclasses.field(default=frozenset(), compare=False)
    # False for a node that was started from environment variables alone.
    has_file: bool = dataclasses.field(default=True, compare=False)
    # Kafka's settings that have no effect here.
    ignored: Mapping[str, str] = dataclasses.field(default_factory=dict, compare=False, repr=False)
    # Settings of one listener: `listener.name.…`.
    of_listeners: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)

    # Identity and roles
    process_roles: tuple[str, ...] = setting(
        ("broker", "controller"), "Roles of this process: broker, controller or both."
    )
    node_id: int = setting(doc="This node's id, unique in the cluster.", minimum=0)
    broker_rack: str | None = setting(None, "Rack of this broker, for replica placement.")
    broker_machine: str | None = setting(
        None,
        (
            "The name of this broker's machine. Brokers with the same name never get two "
            "replicas of one partition. Default: the broker counts as a separate machine."
        ),
        check=_machine_problem,
    )
    controller_quorum_voters: tuple[str, ...] = setting(
        (),
        (
            "The voters of the quorum: id@host:port, comma-separated. From kraft.version 1 on, "
            "the metadata log records the voters."
        ),
    )
    controller_quorum_bootstrap_servers: tuple[str, ...] = setting(
        (),
        (
            "The addresses of some controllers: host:port, comma-separated. This node asks them "
            "for the voters, if the metadata log records the voters."
        ),
    )
    controller_listener_names: tuple[str, ...] = setting(
        ("CONTROLLER",), "Names of the listeners that controllers use."
    )

    # Sockets
    listeners: tuple[str, ...] = setting(
        ("PLAINTEXT://127.0.0.1:9092",),
        "The addresses where this node listens: NAME://host:port, comma-separated.",
    )
    advertised_listeners: tuple[str, ...] = setting(
        (), "The addresses that clients connect to. Default: listeners."
    )
    inter_broker_listener_name: str = setting(
        PLAINTEXT, "The listener for connections between brokers."
    )
    socket_request_max_bytes: int = setting(
        104857600, "The largest request that is accepted, in bytes.", minimum=1
    )
    queued_max_request_bytes: Long | None = setting(
        None,
        (
            "The memory for large requests and responses of all clients together, in bytes. When "
            "it is used up, reading pauses and responses get shorter. -1: no limit. Default: 3/16 "
            "of the broker's share of the memory, from 16 MiB to 1 GiB."
        ),
    )
    socket_send_buffer_bytes: int = setting(
        -1, "The send buffer of a connection (SO_SNDBUF). -1: the system's default.", minimum=-1
    )
    socket_receive_buffer_bytes: int = setting(
        -1, "The receive buffer of a connection (SO_RCVBUF). -1: the system's default.", minimum=-1
    )
    max_connections: int = setting(
        2147483647, "The maximum number of connections to one listener.", CLUSTER_WIDE, minimum=0
    )
    max_connections_per_ip: int = setting(
        2147483647,
        (
            "The maximum number of connections from one address to one listener. 0: only "
            "addresses in max.connections.per.ip.overrides may connect."
        ),
        CLUSTER_WIDE,
        minimum=0,
    )
    max_connections_per_ip_overrides: str = setting(
        "",
        ("Overrides of max.connections.per.ip for single hosts: HOST:NUMBER, comma-separated."),
        CLUSTER_WIDE,
        check=_overrides_problem,
    )
    connections_max_idle_ms: Long = setting(
        600000,
        (
            "A connection is closed after this time without a request or progress in sending. "
            "Negative: never."
        ),
        check=_idle_problem,
    )

    # Security
    authorizer_class_name: str = setting(
        "",
        (
            "The authorizer. Kafka's StandardAuthorizer enforces the cluster's ACLs. Default: "
            "none, so everybody may do everything."
        ),
        one_of=("", STANDARD_AUTHORIZER),
    )
    super_users: str = setting(
        "",
        "The principals that may do everything: User:NAME, separated by semicolons.",
        check=_super_users_problem,
    )
    allow_everyone_if_no_acl_found: bool = setting(
        False, "Let everybody use resources that have no ACL."
    )
    schema_registry_acls_enable: bool = setting(
        False,
        (
            "Schema registries apply the ACLs of a topic to its subjects. It is true by default "
            "if authorizer.class.name is set."
        ),
        CLUSTER_WIDE,
    )

    quota_window_num: int = setting(
        11,
        (
            "The number of quota windows. A client that was idle may use the quota of this many "
            "windows in one burst."
        ),
        minimum=1,
    )
    quota_window_size_seconds: int = setting(
        1, "The length of one quota window, in seconds.", minimum=1
    )

    # Quorum
    controller_quorum_election_timeout_ms: int = setting(
        1000,
        (
            "A voter without a leader starts an election after between half of this time and "
            "all of it."
        ),
        minimum=50,
    )
    controller_quorum_append_linger_ms: int = setting(
        2,
        "The active controller collects changes for this long and writes them together.",
        minimum=0,
    )
    metadata_log_max_record_bytes_between_snapshots: Long = setting(
        20971520,
        (
            "A snapshot is written after this many bytes of metadata records at the latest, "
            "and the log before it is deleted."
        ),
        minimum=1,
    )

    # Brokers and the controller
    broker_heartbeat_interval_ms: int = setting(
        500, "The time between two heartbeats of a broker.", minimum=1
    )
    broker_session_timeout_ms: int = setting(
        9000,
        "A broker is fenced after this time without a heartbeat. If this is not set, "
        "a broker of raftlog is fenced after 4 heartbeat intervals, "
        "and at least 2 s.",
        minimum=1,
    )
    vanished_broker_redirect_enable: bool = setting(
        True,
        (
            "When a broker is fenced for silence, tell librdkafka that it has this broker's "
            "address. The client then leaves its dead connection at once, not after a minute."
        ),
        CLUSTER_WIDE,
    )
    slow_broker_demotion_enable: bool = setting(
        True,
        "The controller moves leaderships and ISRs away from a broker that is much slower than "
        "the others. Switch it off on all controllers to keep a distant replica in sync.",
    )
    initial_broker_registration_timeout_ms: int = setting(
        60000, "A broker stops if it cannot register within this time.", minimum=1
    )
    controlled_shutdown_enable: bool = setting(
        True, "Move leadership to other brokers before stopping."
    )
    auto_leader_rebalance_enable: bool = setting(
        True, "Return leadership to the preferred leaders."
    )
    leader_imbalance_check_interval_seconds: Long = setting(
        300, "Leadership returns to a preferred leader that is in sync within this time.", minimum=1
    )
    auto_create_topics_enable: bool = setting(
        True, "Create a missing topic when a client asks for it."
    )
    num_partitions: int = setting(
        1, "The number of partitions of a new topic, if the client does not give one.", minimum=1
    )
    default_replication_factor: int = setting(
        1,
        "The number of replicas of a new topic, if the client does not give one. "
        "Unless you set it, it follows auto.replication.factor.",
        minimum=1,
        maximum=32767,
    )
    auto_replication_factor: int = setting(
        1,
        "Unless this is 0, new topics and __consumer_offsets get a replica on each machine, up to "
        "3, and the third machine raises min.insync.replicas to 2. The built-in value leaves "
        "alone the settings that you give. If you set it, it overrides lower ones.",
        CLUSTER_WIDE,
        minimum=0,
        maximum=3,
    )
    delete_topic_enable: bool = setting(True, "Allow topics to be deleted.")
    unclean_leader_election_enable: bool = setting(
        False, "Elect a replica outside the ISR if no other is left. This loses data.", CLUSTER_WIDE
    )
    unclean_recovery_timeout_ms: int = setting(
        5_000,
        (
            "How long the controller waits for replicas that are down before it elects the most "
            "complete log of a partition."
        ),
        minimum=0,
    )
    min_insync_replicas: int = setting(
        1,
        "The minimum size of the ISR for writes that are acknowledged. "
        "Unless you set it, it follows auto.replication.factor, and lets one replica stop.",
        CLUSTER_WIDE,
        minimum=1,
    )
    early_acks_enable: bool = setting(
        False,
        "Answer acks=1 as soon as the leader has the records, as Kafka does. A change of leader "
        "can then lose them. Otherwise acks=1 is answered like acks=all.",
        CLUSTER_WIDE,
    )

    # Log
    log_dir: str | None = setting(
        None, "The directory of this node's logs, if log.dirs is not set."
    )
    log_dir_min_free_bytes: Long = setting(
        67108864,
        "A broker refuses producers while the disk of a log directory has less free space than "
        "this, and less than a tenth of its size. 0 turns that off.",
        CLUSTER_WIDE,
        minimum=0,
    )
    log_dirs: tuple[str, ...] = setting(
        ("raftlog-data",),
        "The directories of this node's logs, comma-separated, each on a disk of its own. "
        "If one fails, the others continue. "
        "Write a path that contains a comma in double quotes.",
    )
    cordoned_log_dirs: tuple[str, ...] = setting(
        (),
        (
            "The directories of log.dirs that get no new partitions. With *, the controller "
            "gives this broker no new replicas at all."
        ),
        CLUSTER_WIDE,
    )
    metadata_log_dir: str | None = setting(
        None, "The directory of the metadata log. Default: the first of log.dirs."
    )
    log_segment_bytes: int = setting(
        1073741824,
        "A new segment is rolled when the active segment has this size.",
        CLUSTER_WIDE,
        minimum=1024,
    )
    log_preallocate: bool = setting(
        False, "Reserve log.segment.bytes on the disk for each new segment (Linux).", CLUSTER_WIDE
    )
    log_roll_ms: Long | None = setting(
        None,
        (
            "A new segment is rolled when the first record of the active segment has this age. "
            "Default: log.roll.hours."
        ),
        CLUSTER_WIDE,
        minimum=1,
    )
    log_roll_hours: int = setting(168, "Like log.roll.ms, if that is not set.", minimum=1)
    log_roll_jitter_ms: Long | None = setting(
        None,
        (
            "A segment is rolled up to this much earlier, at random, so that not all segments "
            "roll together. Default: log.roll.jitter.hours."
        ),
        CLUSTER_WIDE,
        minimum=0,
    )
    log_roll_jitter_hours: int = setting(
        0, "Like log.roll.jitter.ms, if that is not set.", minimum=0
    )
    log_retention_ms: Long | None = setting(
        None,
        (
            "Segments are deleted when their newest record has this age. -1: never. Default: "
            "log.retention.minutes."
        ),
        CLUSTER_WIDE,
        check=_retention_problem,
    )
    log_retention_minutes: int | None = setting(
        None,
        "Like log.retention.ms, if that is not set. Default: log.retention.hours.",
        check=_retention_problem,
    )
    log_retention_hours: int = setting(
        -1,
        "Like log.retention.ms, if neither that nor log.retention.minutes is set.",
        check=_retention_problem,
    )
    log_retention_bytes: Long = setting(
        -1,
        "The oldest segments are deleted when a partition is larger than this. -1: never.",
        CLUSTER_WIDE,
        minimum=-1,
    )
    num_recovery_threads_per_data_dir: int = setting(
        8,
        (
            "The number of logs that are opened in parallel. Up to 100 logs are also closed "
            "this way."
        ),
        minimum=1,
    )
    log_cleanup_policy: tuple[str, ...] = setting(
        ("delete",),
        (
            "What happens to old segments: delete, compact (keep the last record of each key), "
            "or both."
        ),
        CLUSTER_WIDE,
        one_of=("compact", "delete"),
    )
    log_retention_check_interval_ms: Long = setting(
        300000, "The interval between checks for segments to delete.", minimum=1
    )
    log_scrub_interval_ms: Long = setting(
        604800000,
        (
            "The interval between scrubs, in which a broker reads and checks all its files. 0 "
            "turns regular scrubs off."
        ),
        CLUSTER_WIDE,
        minimum=0,
    )
    log_scrub_bytes_per_second: Long = setting(
        8388608,
        "The rate at which a regular scrub reads, in bytes per second.",
        CLUSTER_WIDE,
        minimum=1024,
    )
    log_cleaner_enable: bool = setting(
        True, "Compact the logs with the cleanup policy compact. Otherwise they only grow."
    )
    log_cleaner_backoff_ms: Long = setting(
        15000,
        "The cleaner waits for this long if there is nothing to compact.",
        CLUSTER_WIDE,
        minimum=0,
    )
    log_cleaner_dedupe_buffer_size: Long = setting(
        134217728,
        (
            "The memory of the cleaner for keys, in bytes. "
            "If the keys do not fit, it keeps them in a temporary file."
        ),
        CLUSTER_WIDE,
        minimum=1,
    )
    log_cleaner_io_max_bytes_per_second: float = setting(
        1.7976931348623157e308,
        "The maximum number of bytes per second that the cleaner reads and writes.",
        CLUSTER_WIDE,
        minimum=1,
    )
    log_cleaner_min_cleanable_ratio: float = setting(
        0.5,
        "A log is compacted when this fraction of it was written after its last compaction.",
        CLUSTER_WIDE,
        minimum=0,
        maximum=1,
    )
    log_cleaner_delete_retention_ms: Long = setting(
        86400000,
        (
            "Tombstones are deleted this long after their first compaction, "
            "if all replicas are in sync."
        ),
        CLUSTER_WIDE,
        minimum=0,
    )
    log_cleaner_min_compaction_lag_ms: Long = setting(
        0, "A record is not compacted before it has this age.", CLUSTER_WIDE, minimum=0
    )
    log_cleaner_max_compaction_lag_ms: Long = setting(
        9223372036854775807,
        "The maximum age that a record can reach before its log is due for compaction.",
        CLUSTER_WIDE,
        minimum=1,
    )
    log_index_interval_bytes: int = setting(
        4096,
        "The number of bytes in the log between two entries of the index.",
        CLUSTER_WIDE,
        minimum=0,
    )
    log_index_size_max_bytes: int = setting(
        10485760, "The maximum size of an index file.", CLUSTER_WIDE, minimum=96
    )
    log_message_timestamp_type: str = setting(
        "CreateTime",
        "The time of a record: when the producer created it, or when the broker appended it.",
        CLUSTER_WIDE,
        one_of=("CreateTime", "LogAppendTime"),
    )
    log_message_timestamp_before_max_ms: Long = setting(
        9223372036854775807,
        "A record is refused if its timestamp is earlier than the broker's time by more than this.",
        CLUSTER_WIDE,
        minimum=0,
    )
    log_message_timestamp_after_max_ms: Long = setting(
        3600000,
        "A record is refused if its timestamp is later than the broker's time by more than this.",
        CLUSTER_WIDE,
        minimum=0,
    )
    log_validate_all_batches: bool = setting(
        True,
        (
            "Validate the records of every produced batch, and correct its MaxTimestamp. With "
            "false, a broker checks only the header, the CRC and what a topic's settings require."
        ),
        CLUSTER_WIDE,
    )
    compression_type: str = setting(
        "producer",
        "The compression of stored records. producer: as the producer sent them.",
        CLUSTER_WIDE,
        one_of=("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"),
    )
    compression_gzip_level: int = setting(
        -1,
        "The level for the compression type gzip. -1: gzip's default.",
        CLUSTER_WIDE,
        check=_gzip_level_problem,
    )
    compression_lz4_level: int = setting(
        9, "The level for the compression type lz4.", CLUSTER_WIDE, minimum=1, maximum=17
    )
    compression_zstd_level: int = setting(
        3, "The level for the compression type zstd.", CLUSTER_WIDE, minimum=-131072, maximum=22
    )
    log_flush_interval_messages: Long = setting(
        1,
        (
            "Acknowledgements wait while this many records of a partition are not flushed to "
            "disk. 1: every record is flushed before it is acknowledged. If a node's settings give "
            "only a flush interval in milliseconds, acknowledgements do not wait."
        ),
        CLUSTER_WIDE,
        minimum=1,
    )
    log_flush_shared_disk: str | None = setting(
        None,
        (
            "The name of this broker's disk. If all replicas of a partition have the same name, "
            "only the leader flushes each record. After a power cut, the partition waits for all "
            "of them. `raftlog up` sets it. All controllers must have a release with this setting."
        ),
        check=_machine_problem,
    )
    log_segment_delete_delay_ms: Long = setting(
        60000,
        "The files of a deleted segment are removed after this time.",
        CLUSTER_WIDE,
        minimum=0,
    )
    log_flush_interval_ms: Long | None = setting(
        None,
        (
            "Records are flushed to the disk within this time. Default: "
            "log.flush.scheduler.interval.ms."
        ),
        CLUSTER_WIDE,
        minimum=0,
    )
    log_flush_scheduler_interval_ms: Long = setting(
        9223372036854775807, "Like log.flush.interval.ms, if that is not set.", minimum=1
    )
    log_flush_offset_checkpoint_interval_ms: int = setting(
        60000, "The time between two writes of the recovery-point checkpoint.", minimum=0
    )
    message_max_bytes: int = setting(
        1048588, "The largest record batch that is accepted, in bytes.", CLUSTER_WIDE, minimum=0
    )
    max_decompressed_message_bytes: int = setting(
        RECORD_BYTES_MAX,
        "The largest record that is accepted in a compressed batch, in bytes after decompression.",
        CLUSTER_WIDE,
        minimum=1,
        maximum=RECORD_BYTES_MAX,
    )
    producer_id_expiration_ms: int = setting(
        86400000,
        "The sequence numbers of a producer are forgotten after this time without a record.",
        CLUSTER_WIDE,
        minimum=1,
    )

    # Replication
    replica_lag_time_max_ms: Long = setting(
        30000, "A follower leaves the ISR if it has not caught up for this long.", minimum=1
    )
    max_request_partition_size_limit: int = setting(
        2000,
        "The maximum number of partitions in one response to DescribeTopicPartitions.",
        minimum=1,
    )
    fetch_max_bytes: int = setting(
        57671680, "The maximum number of bytes in one response to a consumer's fetch.", minimum=1024
    )
    max_incremental_fetch_session_cache_slots: int = setting(
        1000, "The maximum number of fetch sessions.", minimum=0
    )
    replica_selector_class: str | None = setting(
        None,
        "Which replica consumers read from: the leader (default), or one in their own rack.",
        type=ConfigType.CLASS,
        one_of=(RACK_AWARE_SELECTOR, LEADER_SELECTOR),
    )
    replica_fetch_max_bytes: int = setting(
        1048576, "The maximum number of bytes that a follower fetches per partition.", minimum=0
    )
    replica_fetch_response_max_bytes: int = setting(
        10485760, "The maximum number of bytes that a follower fetches per request.", minimum=0
    )
    replica_fetch_wait_max_ms: int = setting(
        500, "A follower's fetch waits for new data for this long at most.", minimum=0
    )
    replica_fetch_backoff_ms: int = setting(
        1000, "A follower waits for this long at most after a failed fetch.", minimum=0
    )
    leader_replication_throttled_rate: Long = setting(
        2**63 - 1,
        ("The maximum bytes per second that a throttled leader sends to out-of-sync followers."),
        CLUSTER_WIDE,
        minimum=0,
    )
    follower_replication_throttled_rate: Long = setting(
        2**63 - 1,
        "The maximum bytes per second that throttled out-of-sync followers fetch.",
        CLUSTER_WIDE,
        minimum=0,
    )
    replica_alter_log_dirs_io_max_bytes_per_second: Long = setting(
        2**63 - 1,
        "The maximum bytes per second for moving replicas between log directories.",
        CLUSTER_WIDE,
        minimum=1,
    )
    replica_high_watermark_checkpoint_interval_ms: Long = setting(
        5000,
        (
            "The time between two writes of the high-watermark checkpoint. Unless you set it, a "
            "write waits up to five minutes while no log has a new segment."
        ),
        minimum=1,
    )

    # Transactions
    transaction_state_log_num_partitions: int = setting(
        50, "The number of partitions of __transaction_state.", minimum=1
    )
    transaction_state_log_replication_factor: Short = setting(
        3, "The number of replicas of __transaction_state.", minimum=1
    )
    transaction_state_log_min_isr: int = setting(
        2,
        (
            "The min.insync.replicas of __transaction_state. It is capped at the number of "
            "replicas, or at one less unless you set it."
        ),
        minimum=1,
    )
    transaction_state_log_segment_bytes: int = setting(
        104857600,
        (
            "The segment size of __transaction_state. Only full segments are compacted, "
            "so coordinators load faster if it is small."
        ),
        minimum=1,
    )
    transaction_max_timeout_ms: int = setting(
        900000, "The longest timeout that a producer can choose for its transactions.", minimum=1
    )
    transactional_id_expiration_ms: int = setting(
        604800000,
        (
            "A transactional id expires after this long without a transaction. Its producer "
            "must then restart."
        ),
        minimum=1,
    )
    transaction_partition_verification_enable: bool = setting(
        True,
        "Before records are appended, ask the coordinator whether their transaction is open.",
        CLUSTER_WIDE,
    )
    add_partitions_to_txn_retry_backoff_ms: int = setting(
        20,
        (
            "The longest pause between requests to the coordinator while a producer's previous "
            "transaction is still completing."
        ),
        minimum=1,
    )
    add_partitions_to_txn_retry_backoff_max_ms: int = setting(
        100,
        (
            "The producer gets an error if its previous transaction is still completing after "
            "this time."
        ),
        minimum=0,
    )

    # Groups
    offsets_topic_num_partitions: int = setting(
        50, "The number of partitions of __consumer_offsets.", minimum=1
    )
    offsets_topic_replication_factor: Short = setting(
        3,
        "The number of replicas of __consumer_offsets, if there are that many machines.",
        minimum=1,
    )
    offsets_topic_segment_bytes: int = setting(
        10485760,
        (
            "The segment size of __consumer_offsets. Only full segments are compacted, "
            "so coordinators load faster if it is small."
        ),
        minimum=1024,
    )
    offsets_retention_minutes: int = setting(
        OFFSETS_RETENTION_MINUTES,
        (
            "A committed offset is deleted this long after the group became empty, "
            "or after the commit if the consumer has no group. The default is 400 days. "
            "With exactly that value, throwaway groups are deleted after a week."
        ),
        minimum=1,
    )
    offsets_retention_check_interval_ms: Long = setting(
        600000, "The interval between checks for expired committed offsets.", minimum=1
    )
    offset_metadata_max_bytes: int = setting(
        4096, "The maximum size of the metadata string of a committed offset.", minimum=0
    )
    group_initial_rebalance_delay_ms: int = setting(
        0, "The first rebalance of an empty group waits this long for more members.", minimum=0
    )
    group_min_session_timeout_ms: int = setting(
        6000, "The minimum session timeout that a member of a classic group can choose.", minimum=1
    )
    group_max_session_timeout_ms: int = setting(
        1800000,
        "The maximum session timeout that a member of a classic group can choose.",
        minimum=1,
    )
    group_max_size: int = setting(
        2147483647, "The maximum number of members of a classic group.", minimum=1
    )
    group_consumer_session_timeout_ms: int = setting(
        45000,
        "A member of a consumer group is removed after this time without a heartbeat.",
        minimum=1,
    )
    group_consumer_min_session_timeout_ms: int = setting(
        45000, "The minimum of group.consumer.session.timeout.ms.", minimum=1
    )
    group_consumer_max_session_timeout_ms: int = setting(
        60000, "The maximum of group.consumer.session.timeout.ms.", minimum=1
    )
    group_consumer_heartbeat_interval_ms: int = setting(
        5000, "The time between two heartbeats of a member of a consumer group.", minimum=1
    )
    group_consumer_min_heartbeat_interval_ms: int = setting(
        5000, "The minimum of group.consumer.heartbeat.interval.ms.", minimum=1
    )
    group_consumer_max_heartbeat_interval_ms: int = setting(
        15000, "The maximum of group.consumer.heartbeat.interval.ms.", minimum=1
    )
    group_consumer_max_size: int = setting(
        2147483647, "The maximum number of members of a consumer group.", minimum=1
    )
    group_consumer_assignors: tuple[str, ...] = setting(
        ASSIGNOR_NAMES,
        "The assignors that members of a consumer group can choose. The first is the default.",
    )
    group_consumer_migration_policy: str = setting(
        "bidirectional",
        (
            "Whether a group with members can be upgraded to the consumer protocol, "
            "downgraded to the classic one, or both."
        ),
        one_of=("bidirectional", "upgrade", "downgrade", "disabled"),
        any_case=True,
    )
    group_consumer_assignment_interval_ms: int = setting(
        1000,
        "The minimum time between two assignments of a consumer group's partitions.",
        CLUSTER_WIDE,
        minimum=0,
    )
    group_consumer_regex_refresh_interval_ms: int = setting(
        600000,
        "The regular expressions of a group's subscriptions are matched again after this time.",
        minimum=10000,
    )

    # Metrics
    telemetry_max_bytes: int = setting(
        1048576,
        (
            "The maximum size of the metrics that a client pushes, in bytes. "
            "Without metrics.listener they are not accepted."
        ),
        minimum=1,
    )
    metrics_listener: str | None = setting(
        None,
        "The host:port of the metrics for Prometheus. Default: none. "
        "It is a listener with the name METRICS: for TLS and a login, "
        "add METRICS:SASL_SSL to listener.security.protocol.map, "
        "and a user to listener.name.metrics.plain.sasl.jaas.config.",
    )

    @property
    def is_broker(self) -> bool:
        return "broker" in self.process_roles

    @property
    def is_controller(self) -> bool:
        return "controller" in self.process_roles

    @property
    def has_retention(self) -> bool:
        """True if the settings choose how long records are kept, even if that is for ever."""
        return not self.given.isdisjoint(RETENTION_SETTINGS)

    @property
    def voters(self) -> tuple[Voter, ...]:
        return tuple(_parse_voter(text) for text in self.controller_quorum_voters)

    @property
    def controller_bootstrap_addresses(self) -> tuple[tuple[str, int], ...]:
        return tuple(_parse_address(text) for text in self.controller_quorum_bootstrap_servers)

    @property
    def controller_endpoint(self) -> Endpoint:
        """The address at which other controllers reach this one.

        It is used if `controller.quorum.voters` does not give the address. Raises ConfigError.
        """
        name = self.controller_listener_names[0]
        known = [parse_endpoint(text) for text in (*self.advertised_listeners, *self.listeners)]
        endpoint = next(endpoint for endpoint in known if endpoint.listener == name)
        if endpoint.host in ("", "0.0.0.0", "::"):
            raise ConfigError(
                f"other controllers cannot connect to {endpoint.host or 'an empty host'}: "
                f"add {name}://HOST:PORT to 'advertised.listeners'"
            )
        return endpoint

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        return tuple(parse_endpoint(text) for text in self.listeners)

    @property
    def advertised_endpoints(self) -> tuple[Endpoint, ...]:
        """The endpoints that clients and other brokers connect to, without those of controllers."""
        named = tuple(parse_endpoint(text) for text in self.advertised_listeners) or self.endpoints
        return tuple(
            endpoint
            for endpoint in named
            if endpoint.listener not in self.controller_listener_names
        )

    def for_listener(self, listener: str, mechanism: str = "") -> Settings:
        """Return these settings with the overrides for one listener and one SASL mechanism."""
        changes = {}
        # The mechanism comes last, so that its values override those of the listener.
        for prefix in (
            f"listener.name.{listener}.".lower(),
            f"listener.name.{listener}.{mechanism}.".lower(),
        ):
            for name, text in self.of_listeners.items():
                key = KEYS.get(name.removeprefix(prefix))
                if key is not None:
                    changes[key.field] = key.parse(text)
        return dataclasses.replace(self, **changes) if changes else self

    @property
    def without_field(self) -> Mapping[str, str]:
        """The settings that have no field: those of one listener, and the ignored ones."""
        return {**self.ignored, **self.of_listeners}

    def placeholders(self) -> Iterator[tuple[str, str]]:
        """Yield the name and the placeholder of each setting with a value like `${env:NAME}`.

        raftlog does not replace such placeholders.
        """
        for name in sorted(self.given & KEYS.keys()):
            found = PLACEHOLDER.search(text_of(getattr(self, KEYS[name].field)) or "")
            if found is not None:
                yield name, found[0]

    @property
    def data_directory(self) -> str:
        return self.log_dirs[0]

    def is_cordoned(self, directory: str) -> bool:
        """True if this log directory gets no new partitions."""
        return not {ALL_DIRECTORIES, directory}.isdisjoint(self.cordoned_log_dirs)

    @property
    def metadata_directory(self) -> str:
        return self.metadata_log_dir or self.data_directory


def _keys() -> dict[str, SettingKey]:
    """Return the key of each field of `Settings` that was declared with `setting`."""
    types = {
        "bool": ConfigType.BOOLEAN,
        "int": ConfigType.INT,
        "Long": ConfigType.LONG,
        "Short": ConfigType.SHORT,
        "float": ConfigType.DOUBLE,
        "tuple[str, ...]": ConfigType.LIST,
    }
    keys = {}
    for field in dataclasses.fields(Settings):
        if not field.metadata:
            continue
        properties = dict(field.metadata)
        annotation = str(field.type).removesuffix(" | None")
        properties["type"] = properties["type"] or types.get(annotation, ConfigType.STRING)
        properties["default"] = REQUIRED if field.default is dataclasses.MISSING else field.default
        name = field.name.replace("_", ".")
        keys[name] = SettingKey(name=name, field=field.name, **properties)
    return keys


KEYS: Final[Mapping[str, SettingKey]] = _keys()


# The settings that can also be set for one listener.
_OF_LISTENERS: Final = frozenset(field.name for field in dataclasses.fields(SecuritySettings)) | {
    "max_connections"
}
_LISTENER: Final = re.compile(
    rf"listener\.name\.[^.]+\.(?:(?:{'|'.join(SASL_MECHANISMS)})\.)?(?P<setting>.+)", re.IGNORECASE
)


def listener_key(name: str) -> SettingKey | None:
    """Return the key of a setting of one listener, or None for any other name.

    Such a setting has no field in `Settings`. Its value is in `of_listeners`.
    """
    found = _LISTENER.fullmatch(name)
    key = None if found is None else KEYS.get(found["setting"])
    if key is None or key.field not in _OF_LISTENERS:
        return None
    return msgspec.structs.replace(key, name=name, default=None, field="")


def key_of(name: str) -> SettingKey | None:
    """Return the key of a node setting, a listener's setting or an ignored setting, or None."""
    return KEYS.get(name) or listener_key(name) or ignored.ignored_key(name)


def parse_endpoint(text: str) -> Endpoint:
    """Parse `NAME://host:port`. An IPv6 address is in brackets. Raises ConfigError."""
    listener, separator, address = text.partition("://")
    host, colon, port = address.rpartition(":")
    if not (separator and colon and port.isdecimal() and int(port) < 65536 and listener):
        raise ConfigError(f"listener {text!r} is not NAME://host:port")
    return Endpoint(listener, host.strip("[]"), int(port))


def _parse_address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not (host and port.isascii() and port.isdigit() and int(port) < 65536):
        raise ConfigError(f"{text!r} in 'controller.quorum.bootstrap.servers' is not host:port")
    return host.strip("[]"), int(port)


def _parse_voter(text: str) -> Voter:
    node_id, separator, address = text.partition("@")
    host, colon, port = address.rpartition(":")
    has_node_id = separator and node_id.isdecimal()
    if not (has_node_id and host and colon and port.isdecimal() and int(port) < 65536):
        raise ConfigError(f"voter {text!r} in 'controller.quorum.voters' is not id@host:port")
    return Voter(int(node_id), host.strip("[]"), int(port))
