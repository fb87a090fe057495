"""The settings of streams groups (KIP-1071).

Most are the defaults and the limits of the groups' own configs.
"""

# ruff: noqa: RUF009 - `setting` makes a field of a dataclass.

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftlog.base.config.share import ShareSettings
from raftlog.base.config.types import Long, UpdateMode, setting

# The name in `node/core/coordinators/groups/streams/assignor.py`.
TASK_ASSIGNOR_NAMES: Final = ("sticky",)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False, eq=False, init=False)
class StreamsSettings(ShareSettings):
    """The streams groups' part of `Settings`.

    It extends `ShareSettings` only because a class can have just one base class with slots.
    """

    group_streams_session_timeout_ms: int = setting(
        45000,
        "A member of a streams group is removed after this time without a heartbeat.",
        minimum=1,
    )
    group_streams_min_session_timeout_ms: int = setting(
        45000, "The minimum of streams.session.timeout.ms of a group.", minimum=1
    )
    group_streams_max_session_timeout_ms: int = setting(
        60000, "The maximum of streams.session.timeout.ms of a group.", minimum=1
    )
    group_streams_heartbeat_interval_ms: int = setting(
        5000, "The time between two heartbeats of a member of a streams group.", minimum=1
    )
    group_streams_min_heartbeat_interval_ms: int = setting(
        5000, "The minimum of streams.heartbeat.interval.ms of a group.", minimum=1
    )
    group_streams_max_heartbeat_interval_ms: int = setting(
        15000, "The maximum of streams.heartbeat.interval.ms of a group.", minimum=1
    )
    group_streams_max_size: int = setting(
        2147483647, "The maximum number of members of a streams group.", minimum=1
    )
    group_streams_initial_rebalance_delay_ms: int = setting(
        0,
        (
            "The first assignment of an empty streams group waits this long, so that more "
            "members can join."
        ),
        minimum=0,
    )
    group_streams_assignment_interval_ms: int = setting(
        1000,
        "The minimum time between two assignments of a streams group's tasks.",
        UpdateMode.CLUSTER_WIDE,
        minimum=0,
    )
    group_streams_min_assignment_interval_ms: int = setting(
        0, "The minimum of streams.assignment.interval.ms of a group.", minimum=0
    )
    group_streams_max_assignment_interval_ms: int = setting(
        15000, "The maximum of streams.assignment.interval.ms of a group.", minimum=0
    )
    group_streams_assignors: tuple[str, ...] = setting(
        TASK_ASSIGNOR_NAMES, "The assignors that a streams group can use. The first is the default."
    )
    group_streams_num_standby_replicas: int = setting(
        0,
        (
            "The number of other instances that keep a copy of a task's state, so that the task "
            "can move there at once."
        ),
        minimum=0,
    )
    group_streams_max_standby_replicas: int = setting(
        2, "The maximum of streams.num.standby.replicas of a group.", minimum=0
    )
    group_streams_rack_aware_assignment_tags: tuple[str, ...] = setting(
        (),
        (
            "The client.tag.* keys that the members of a streams group should have. A member "
            "that lacks one gets a warning."
        ),
    )
    group_streams_num_warmup_replicas: int = setting(
        0,
        (
            "The number of tasks of a streams group that may warm up at the same time: they "
            "restore their state on another instance before they move there. 0: tasks move at "
            "once, and restore their state afterwards."
        ),
        minimum=0,
    )
    group_streams_max_warmup_replicas: int = setting(
        20, "The maximum of streams.num.warmup.replicas of a group.", minimum=0
    )
    group_streams_acceptable_recovery_lag: Long = setting(
        10000,
        (
            "A task may move to an instance whose copy of its state lags by at most this many "
            "records."
        ),
        minimum=0,
    )
    group_streams_task_offset_interval_ms: int = setting(
        60000,
        (
            "The interval at which a member of a streams group reports the offsets of its "
            "tasks' state."
        ),
        minimum=1,
    )
    group_streams_min_task_offset_interval_ms: int = setting(
        15000, "The minimum of streams.task.offset.interval.ms of a group.", minimum=1
    )
