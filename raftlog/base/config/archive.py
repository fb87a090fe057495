"""The settings of the archive: tiered storage (KIP-405) and the backup.

Those that begin with `archive.` are raftlog's own.
"""

# ruff: noqa: RUF009 - `setting` makes a field of a dataclass.

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftlog.base.config.archive_url import check_endpoint, parse_url
from raftlog.base.config.streams import StreamsSettings
from raftlog.base.config.types import ConfigType, Long, Short, UpdateMode, setting
from raftlog.base.ids import SCHEMAS_TOPIC

# This value of a local retention means: use the topic's total retention.
LIKE_RETENTION: Final = -2
CLAIM_SETTING: Final = "archive.claim"
_NO_LIMIT: Final = 2**63 - 1
_CLUSTER_WIDE: Final = UpdateMode.CLUSTER_WIDE


@dataclass(frozen=True, slots=True, kw_only=True, repr=False, eq=False, init=False)
class ArchiveSettings(StreamsSettings):
    """The archive's part of `Settings`.

    It extends `StreamsSettings` only because a class can have just one base class with slots.
    """

    archive_url: str = setting(
        "",
        (
            "The location of the cluster's archive: a directory, or s3://BUCKET/PREFIX. "
            "Default: no archive."
        ),
    )
    archive_interval_ms: Long = setting(
        300000, "The longest time until a record is in the archive.", _CLUSTER_WIDE, minimum=100
    )
    archive_history_ms: Long = setting(
        86400000,
        (
            "How far back in time a restore can go. Deleted records stay in the archive for "
            "this long. 0: only to the newest restore point."
        ),
        _CLUSTER_WIDE,
        minimum=0,
    )
    archive_read_only: bool = setting(
        False, "Read the archive, but never write to it or delete from it."
    )
    archive_claim: str = setting(
        "",
        (
            "A one-shot override of the archive's owner. It is applied at once or discarded, "
            "and must be set for all brokers. new: begin an empty archive. take: take over the "
            "existing archive."
        ),
        _CLUSTER_WIDE,
        one_of=("", "new", "take"),
    )
    archive_cache_bytes: Long = setting(
        64 * 2**20, "The size of the memory cache for reads from the archive.", minimum=16 * 2**20
    )
    archive_exclude_topics: tuple[str, ...] = setting(
        (),
        (
            "Topics whose records are not archived unless they are tiered: "
            "names or patterns like tmp-*, comma-separated."
        ),
        _CLUSTER_WIDE,
    )
    archive_schemas_topics: tuple[str, ...] = setting(
        (SCHEMAS_TOPIC,),
        (
            "The topics of schema registries, comma-separated. They are archived at once, and "
            "before all other records."
        ),
        _CLUSTER_WIDE,
    )
    archive_deleted_topics_retention_ms: Long = setting(
        604800000,
        "How long a deleted topic stays in the archive. -1: for ever.",
        _CLUSTER_WIDE,
        minimum=-1,
    )

    log_remote_storage_enable: bool = setting(
        False,
        (
            "Turn on tiered storage for new topics that are not compacted. They stay tiered if "
            "this is turned off later."
        ),
    )
    archive_s3_endpoint: str | None = setting(
        None, "The S3 endpoint, such as https://s3.example.com:9000. Default: Amazon S3."
    )
    archive_s3_region: str | None = setting(None, "The region of the bucket. Default: us-east-1.")
    archive_s3_bucket_in_host: bool = setting(
        False,
        (
            "Put the bucket in the host name of each request (virtual-hosted style), not in the "
            "path. Some servers need that."
        ),
    )
    archive_s3_credentials: str | None = setting(
        None,
        (
            "Where the credentials for the bucket come from. Default: keys, "
            "if archive.s3.access.key.id is set."
        ),
        one_of=("keys", "environment", "instance", "anonymous"),
    )
    archive_s3_access_key_id: str | None = setting(
        None, "The id of the access key for the bucket.", type=ConfigType.PASSWORD
    )
    archive_s3_secret_access_key: str | None = setting(
        None, "The secret access key for the bucket.", type=ConfigType.PASSWORD
    )
    archive_s3_ca_location: str | None = setting(
        None, "A PEM file with additional certificate authorities to trust for the S3 endpoint."
    )

    log_local_retention_ms: Long = setting(
        LIKE_RETENTION,
        (
            "A tiered segment is deleted from the broker's disk when its newest record has this "
            "age. -1: never. -2: use retention.ms."
        ),
        _CLUSTER_WIDE,
        minimum=LIKE_RETENTION,
    )
    log_local_retention_bytes: Long = setting(
        LIKE_RETENTION,
        (
            "Tiered segments are deleted from the broker's disk while the partition uses more "
            "bytes than this there. -1: never. -2: use retention.bytes."
        ),
        _CLUSTER_WIDE,
        minimum=LIKE_RETENTION,
    )
    log_remote_copy_lag_ms: Long = setting(
        0,
        (
            "Segments are uploaded only when their newest record has this age. 0: at once. -1: "
            "the local retention."
        ),
        _CLUSTER_WIDE,
        minimum=-1,
    )
    log_remote_copy_lag_bytes: Long = setting(
        -1,
        (
            "A segment is uploaded before that age if this many bytes follow it. 0: at once. "
            "-1: the local retention."
        ),
        _CLUSTER_WIDE,
        minimum=-1,
    )
    remote_fetch_max_wait_ms: int = setting(
        500, "The longest time that a fetch waits for the archive.", _CLUSTER_WIDE, minimum=1
    )
    remote_list_offsets_request_timeout_ms: Long = setting(
        30000,
        "The longest time that an offset lookup by timestamp waits for the archive.",
        _CLUSTER_WIDE,
        minimum=1,
    )
    remote_log_manager_task_interval_ms: Long = setting(
        2000,
        (
            "The interval between checks for segments to upload or to delete. It is capped at a "
            "tenth of archive.interval.ms."
        ),
        minimum=1,
    )
    remote_log_manager_copy_max_bytes_per_second: Long = setting(
        _NO_LIMIT,
        "The maximum rate of a broker's uploads, in bytes per second.",
        _CLUSTER_WIDE,
        minimum=1,
    )
    remote_log_manager_fetch_max_bytes_per_second: Long = setting(
        _NO_LIMIT,
        "The maximum rate of a broker's reads from the archive, in bytes per second.",
        _CLUSTER_WIDE,
        minimum=1,
    )
    rlmm_config_remote_log_metadata_topic_num_partitions: int = setting(
        1, "The number of partitions of __remote_log_metadata.", minimum=1, maximum=10_000
    )
    rlmm_config_remote_log_metadata_topic_replication_factor: Short = setting(
        3,
        "The number of replicas of __remote_log_metadata, if there are enough machines.",
        minimum=1,
    )


def check_addresses(settings: ArchiveSettings) -> None:
    """Raise ConfigError if archive.url or archive.s3.endpoint is invalid.

    This is not a `check` of those settings, because the error of a `check` repeats the value, which
    may contain a password.
    """
    if settings.archive_url:
        parse_url(settings.archive_url)
    if settings.archive_s3_endpoint is not None:
        check_endpoint(settings.archive_s3_endpoint)
