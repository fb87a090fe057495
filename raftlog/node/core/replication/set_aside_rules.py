"""Decides whether a replica must set records aside before it removes them.

A replica may destroy records only if they certainly were never committed, or if other replicas
certainly have them. Its own high watermark proves neither, because it lags behind the leader's.

The `reason_at_` functions return why to set the records aside, or None if they may be destroyed.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from raftlog.base.ids import NO_UUID, LeaderEpoch, NodeId, Offset, TopicId, TopicPartition
from raftlog.node.core.metadata.history import Elections
from raftlog.node.core.metadata.image import MetadataImage

# `Reason.from_stored` finds these words in the files of all releases, so they must not change.
MOVED_AWAY: Final = "the replica was moved away"
FEW_IN_SYNC: Final = "at most one of the remaining replicas is in sync"


class Cause(Enum):
    """The kinds of reasons that the broker treats differently."""

    # The log of a moved replica is deleted as soon as the others are known to have its records.
    MOVED_WITH_FEW_IN_SYNC = auto()  # Nothing suggests a loss.
    MOVED_AFTER_DOUBTFUL_ELECTION = auto()
    OTHER = auto()


class Reason(NamedTuple):
    """Why a whole log is set aside. Only `text` is shown and stored."""

    text: str
    cause: Cause = Cause.OTHER

    @classmethod
    def from_stored(cls, text: str) -> Reason:
        if not text.startswith(MOVED_AWAY):
            return cls(text)
        if text.endswith(FEW_IN_SYNC):
            return cls(text, Cause.MOVED_WITH_FEW_IN_SYNC)
        return cls(text, Cause.MOVED_AFTER_DOUBTFUL_ELECTION)

    @property
    def is_move(self) -> bool:
        return self.cause is not Cause.OTHER


def reason_at_truncation(
    elections: Elections,
    *,
    leader_epoch: LeaderEpoch,
    first_epoch: LeaderEpoch,
    last_epoch: LeaderEpoch,
    offset: Offset,
    high_watermark: Offset,
) -> str | None:
    """Decide for a truncation: the leader lacks the records from `offset` on.

    These records were written in the leader epochs from `first_epoch` to `last_epoch`.
    """
    if (reason := _doubt(elections, first_epoch)) is not None:
        return reason
    if offset < high_watermark:
        return "the leader has lost committed records"
    if last_epoch >= leader_epoch:
        return f"the leader of epoch {leader_epoch} lacks records of epoch {last_epoch}"
    return None


def reason_at_restart(elections: Elections, *, agreed_epoch: LeaderEpoch) -> str | None:
    """Decide for a log that starts again, because the leader's log begins after its end.

    This log was last known to agree with a leader's in `agreed_epoch`. Retention or a request has
    deleted its offsets on the leader. That deletion is assumed to cover this log's records, unless
    a leader was elected since then without proof that it had all committed records.
    """
    return _doubt(elections, agreed_epoch) if agreed_epoch < elections.doubted_in else None


def reason_at_removal(
    image: MetadataImage, name: TopicPartition, topic_id: TopicId, *, agreed_epoch: LeaderEpoch
) -> Reason | None:
    """Decide for a log that the metadata does not assign to this broker.

    The log was last known to agree with a leader's in `agreed_epoch`.
    """
    if topic_id in image.deletions:
        return None
    topic = image.topics.get(name.topic)
    if topic is None:
        return Reason("the metadata has no such topic, and no request to delete it is known")
    if topic_id == NO_UUID:
        return Reason("the log has lost its topic id in a crash")
    if topic.topic_id != topic_id:
        return Reason(
            "the metadata has another topic of this name, "
            "and no request to delete the former one is known"
        )
    state = topic.partitions.get(name.partition)
    if state is None:
        return Reason("the metadata has no such partition")
    if agreed_epoch > state.leader_epoch:
        return Reason(
            f"the metadata is older than the log: it has leader epoch {state.leader_epoch}, "
            f"the log {agreed_epoch}"
        )
    if (doubt := _doubt(state.elections, agreed_epoch)) is not None:
        return Reason(f"{MOVED_AWAY}, and {doubt}", Cause.MOVED_AFTER_DOUBTFUL_ELECTION)
    # One in-sync replica is not enough: its broker may be dead, and not fenced yet.
    if len(state.isr) < min(2, len(state.replicas)):
        return Reason(f"{MOVED_AWAY}, and {FEW_IN_SYNC}", Cause.MOVED_WITH_FEW_IN_SYNC)
    return None


def is_deleted_for_certain(
    image: MetadataImage, name: TopicPartition, topic_id: TopicId, *, node_id: NodeId
) -> bool:
    """True if a request has deleted the topic of a log that broker `node_id` finds at its start.

    The id in the log's files may be outdated. So it is no proof if the log could be the last copy
    of a new topic with the same name.
    """
    if topic_id not in image.deletions or topic_id in image.topic_names:
        return False
    state = image.partition(name)
    return state is None or node_id not in state.replicas or bool(set(state.isr) - {node_id})


def _doubt(elections: Elections, epoch: LeaderEpoch) -> str | None:
    """Return why an election after `epoch` may have lost committed records, or None."""
    if elections.are_clean_after(epoch):
        return None
    if epoch < elections.doubted_in:
        return (
            f"the leader of epoch {elections.doubted_in} was elected without proof that it had "
            "all committed records"
        )
    return (
        "a metadata snapshot hides whether the elections up to leader epoch "
        f"{elections.known_since} were clean"
    )
