"""The settings of share groups (KIP-932).

The settings for records give the defaults and the limits of each group's own configs.
"""

# ruff: noqa: RUF009 - `setting` makes a field of a dataclass.

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftlog.base.config.security import SecuritySettings
from raftlog.base.config.types import Short, UpdateMode, setting
from raftlog.base.text.times import parse_duration

EARLIEST_TIMESTAMP_MS: Final = -2  # As in ListOffsets.
LATEST_TIMESTAMP_MS: Final = -1
BY_DURATION: Final = "by_duration:"


def offset_reset_timestamp(text: str, *, now_ms: int) -> int:
    """Return the time from which a new share group reads, by its `share.auto.offset.reset`.

    Raises ValueError.
    """
    if text.startswith(f"{BY_DURATION}P"):
        return max(0, now_ms - parse_duration(text.removeprefix(BY_DURATION)))
    known = {"earliest": EARLIEST_TIMESTAMP_MS, "latest": LATEST_TIMESTAMP_MS}
    if text not in known:
        raise ValueError(
            "The value must be either 'earliest', "
            "'latest' or of the format 'by_duration:<PnDTnHnMn.nS>'."
        )
    return known[text]


def offset_reset_problem(text: str) -> str | None:
    """Return what is wrong with a value of `share.auto.offset.reset`, or None."""
    try:
        offset_reset_timestamp(text, now_ms=0)
    except ValueError as error:
        return str(error)
    return None


@dataclass(frozen=True, slots=True, kw_only=True, repr=False, eq=False, init=False)
class ShareSettings(SecuritySettings):
    """The share groups' part of `Settings`.

    It extends `SecuritySettings` only because a class can have just one base class with slots.
    """

    # Members
    group_share_max_size: int = setting(
        200, "The maximum number of members of a share group.", minimum=1, maximum=1000
    )
    group_share_session_timeout_ms: int = setting(
        45000,
        "A member of a share group is removed after this time without a heartbeat.",
        minimum=1,
    )
    group_share_min_session_timeout_ms: int = setting(
        45000, "The minimum of group.share.session.timeout.ms.", minimum=1
    )
    group_share_max_session_timeout_ms: int = setting(
        60000, "The maximum of group.share.session.timeout.ms.", minimum=1
    )
    group_share_heartbeat_interval_ms: int = setting(
        5000, "The time between two heartbeats of a member of a share group.", minimum=1
    )
    group_share_min_heartbeat_interval_ms: int = setting(
        5000, "The minimum of group.share.heartbeat.interval.ms.", minimum=1
    )
    group_share_max_heartbeat_interval_ms: int = setting(
        15000, "The maximum of group.share.heartbeat.interval.ms.", minimum=1
    )
    group_share_initialize_retry_interval_ms: int = setting(
        30000,
        ("The time before a failed initialization of a share group's new partitions is retried."),
        minimum=1,
    )
    group_share_max_share_sessions: int = setting(
        2000, "The maximum number of share sessions on this broker.", minimum=1
    )

    # Records
    group_share_auto_offset_reset: str = setting(
        "earliest",
        "Where a share group begins to read a partition: earliest, latest, "
        "or by_duration:PnDTnHnMn.nS before now.",
        UpdateMode.CLUSTER_WIDE,
        check=offset_reset_problem,
    )
    group_share_isolation_level: str = setting(
        "read_committed",
        "Whether a share group gets only the records of committed transactions.",
        UpdateMode.CLUSTER_WIDE,
        one_of=("read_committed", "read_uncommitted"),
    )
    group_share_record_lock_duration_ms: int = setting(
        30000,
        (
            "The lock on a record that a member of a share group has acquired expires after "
            "this time."
        ),
        minimum=1000,
        maximum=3600000,
    )
    group_share_min_record_lock_duration_ms: int = setting(
        15000, "The minimum of group.share.record.lock.duration.ms.", minimum=1000, maximum=30000
    )
    group_share_max_record_lock_duration_ms: int = setting(
        60000, "The maximum of group.share.record.lock.duration.ms.", minimum=30000, maximum=3600000
    )
    group_share_delivery_count_limit: int = setting(
        5,
        "The maximum number of times that a record is delivered to a share group.",
        minimum=2,
        maximum=10,
    )
    group_share_min_delivery_count_limit: int = setting(
        2, "The minimum of group.share.delivery.count.limit.", minimum=2, maximum=5
    )
    group_share_max_delivery_count_limit: int = setting(
        10, "The maximum of group.share.delivery.count.limit.", minimum=5, maximum=25
    )
    group_share_partition_max_record_locks: int = setting(
        2000,
        "The maximum number of a share group's delivered but unfinished records in one partition.",
        minimum=100,
        maximum=10000,
    )
    group_share_min_partition_max_record_locks: int = setting(
        100, "The minimum of group.share.partition.max.record.locks.", minimum=100, maximum=2000
    )
    group_share_max_partition_max_record_locks: int = setting(
        4000, "The maximum of group.share.partition.max.record.locks.", minimum=2000, maximum=10000
    )
    group_share_max_release_backoff_ms: int = setting(
        60000, "The longest time that a share group can let a released record wait.", minimum=0
    )

    # The state of partitions
    share_coordinator_state_topic_num_partitions: int = setting(
        50, "The number of partitions of __share_group_state.", minimum=1
    )
    share_coordinator_state_topic_replication_factor: Short = setting(
        3, "The number of replicas of __share_group_state.", minimum=1
    )
    share_coordinator_state_topic_min_isr: Short = setting(
        2,
        (
            "The min.insync.replicas of __share_group_state. It is capped at the number of "
            "replicas, or at one less unless you set it."
        ),
        minimum=1,
    )
    share_coordinator_state_topic_segment_bytes: int = setting(
        104857600, "The segment size of __share_group_state.", minimum=1
    )
    share_coordinator_snapshot_update_records_per_snapshot: int = setting(
        500,
        "A snapshot of a share partition's state is written after this many updates.",
        minimum=0,
        maximum=500,
    )
    share_coordinator_cold_partition_snapshot_interval_ms: int = setting(
        300000,
        (
            "A new snapshot is written for a share partition that has not changed for this "
            "long, so that older records can be deleted."
        ),
        minimum=1,
    )
    share_coordinator_state_topic_prune_interval_ms: int = setting(
        300000,
        "The time between two deletions of records that __share_group_state no longer needs.",
        minimum=1,
    )

    # Dead letters
    group_share_dead_letters_enable: bool = setting(
        True,
        "Whether a share group that names no dead-letter topic gets dlq.GROUP, with copies of the "
        "records. The first letter creates that topic.",
        UpdateMode.CLUSTER_WIDE,
    )
    errors_deadletterqueue_group_enable: bool = setting(
        False,
        "Whether topics may be used as dead-letter topics of share groups.",
        UpdateMode.CLUSTER_WIDE,
    )
    errors_deadletterqueue_topic_name_prefix: str = setting(
        "dlq.", "The prefix that the names of dead-letter topics must have."
    )
    errors_deadletterqueue_auto_create_topics_enable: bool = setting(
        False, "Whether missing dead-letter topics are created."
    )
