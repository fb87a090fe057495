"""The topics that hold the state of brokers, of the schema registry and of jobs.

The controller, the admin client and the doctor all read this table. It decides the configs and the
partitions of these topics, and what the user is told before one of them is deleted.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftlog.base.ids import (
    CAPTURE_TOPIC_PREFIX,
    DEFINITIONS_SUFFIX,
    GAPS_TOPIC_PREFIX,
    GROUP_METADATA_TOPIC,
    JOB_TOPIC_PREFIX,
    MIRROR_POSITIONS_PREFIX,
    REMOTE_METADATA_TOPIC,
    SCHEMAS_TOPIC,
    SHARE_STATE_TOPIC,
    TRANSACTION_STATE_TOPIC,
)

POLICY: Final = "cleanup.policy"
# For a topic of which only the last record of each key is needed.
COMPACTED: Final[Mapping[str, str]] = {POLICY: "compact"}
# For a topic whose owner deletes the records that it no longer needs.
KEPT_WHOLE: Final[Mapping[str, str]] = {
    POLICY: "delete",
    "retention.ms": "-1",
    "retention.bytes": "-1",
}


class StateTopic(NamedTuple):
    """One kind of topic that holds state. The texts are parts of sentences."""

    holds: str
    loss: str  # What happens if its records are lost.
    configs: Mapping[str, str]  # The overrides without which the cluster would delete the state.
    # What stops while the topic is offline. It is empty if that is only one job.
    outage: str = ""
    # Why more partitions would break it for good. Jobs name the partitions that they use.
    repartitioning: str = ""
    partition_count: int | None = None  # The only number that works, if there is one.


BY_NAME: Final[Mapping[str, StateTopic]] = {
    GROUP_METADATA_TOPIC: StateTopic(
        holds="the offsets of all consumer groups",
        loss="every group would repeat or skip records",
        configs=COMPACTED,
        outage="consumer groups stop",
        repartitioning="groups would lose their offsets",
    ),
    TRANSACTION_STATE_TOPIC: StateTopic(
        holds="the state of all transactions",
        loss="open transactions would hang, and replaced producers could write again",
        configs=COMPACTED,
        outage="transactions stop",
        repartitioning="producers would lose their transactions",
    ),
    SHARE_STATE_TOPIC: StateTopic(
        holds="the progress of all share groups",
        loss="every queue would repeat or skip jobs",
        configs=KEPT_WHOLE,
        outage="share groups stop",
        repartitioning="share groups would lose their progress",
    ),
    REMOTE_METADATA_TOPIC: StateTopic(
        holds="the places of the records in the archive",
        loss="brokers would not find the archived records",
        configs=KEPT_WHOLE,
        outage="uploads to the archive stop",
        repartitioning="brokers would not find the records in the archive",
    ),
    SCHEMAS_TOPIC: StateTopic(
        holds="all schemas of the registry",
        loss="records that were written with a schema could never be decoded again",
        configs=COMPACTED,
        outage="the schema registry stops",
        repartitioning="a schema registry needs it to have exactly one",
        partition_count=1,
    ),
}
BY_PREFIX: Final[Mapping[str, StateTopic]] = {
    JOB_TOPIC_PREFIX: StateTopic(
        holds="the status of a job",
        loss="nothing would report that the job has stopped",
        configs=COMPACTED,
    ),
    CAPTURE_TOPIC_PREFIX: StateTopic(
        holds="the position of a capture",
        loss="the capture could not continue, and would need a new snapshot",
        configs=COMPACTED,
    ),
    GAPS_TOPIC_PREFIX: StateTopic(
        holds="the known gaps in the result of a job",
        loss="an incomplete result would look complete",
        configs=COMPACTED,
    ),
    MIRROR_POSITIONS_PREFIX: StateTopic(
        holds="the positions of a mirror",
        loss="the mirror would copy all records again",
        configs=COMPACTED,
    ),
}
DEFINITIONS: Final = StateTopic(
    holds="the definitions of captured tables",
    loss="sinks and queries would not know the columns and keys of those tables",
    configs=COMPACTED,
)


def state_of(topic: str) -> StateTopic | None:
    """Return the entry for a topic, or None if it is an ordinary one."""
    if topic.endswith(DEFINITIONS_SUFFIX):
        return DEFINITIONS
    prefix, dot, _ = topic.partition(".")
    return BY_NAME.get(topic) or BY_PREFIX.get(prefix + dot)


def needed_configs(topic: str) -> Mapping[str, str]:
    """Return the overrides that a topic must have. An ordinary topic needs none."""
    state = state_of(topic)
    return state.configs if state else {}


def lacking_configs(topic: str, configs: Mapping[str, str | None]) -> dict[str, str]:
    """Return the needed configs to which `configs` gives another value, or None.

    A config that `configs` does not name is not checked.
    """
    return {
        name: needed
        for name, needed in needed_configs(topic).items()
        if name in configs and (configs[name] or "").strip().lower() != needed
    }


def config_problem(topic: str, changes: Mapping[str, str | None]) -> str | None:
    """Return why a topic can't get these configs, or None. The value None unsets a config."""
    state = state_of(topic)
    lacking = lacking_configs(topic, changes)
    if state is None or not lacking:
        return None
    pairs = ", ".join(f"{name}={value}" for name, value in lacking.items())
    return f"{topic} holds {state.holds}, so it needs {pairs}. Otherwise {state.loss}"


def deletion_warning(topic: str) -> str | None:
    """Return what the deletion of a topic costs besides its records, or None."""
    state = state_of(topic)
    return None if state is None else f"{topic} holds {state.holds}. Without it, {state.loss}"
