"""Decides whether a replica must set records aside before it removes them.

It may destroy them only if they certainly were never committed, or if other replicas certainly have
them. Its own high watermark proves neither, because it lags behind the leader's. Each function
returns the reason to keep the records, or None.
"""

from __future__ import annotations

from raftlog.core.metadata.history import Elections
from raftlog.core.metadata.image import MetadataImage
from raftlog.ids import NO_UUID, LeaderEpoch, Offset, TopicId, TopicPartition


def reason_at_truncation(
    elections: Elections,
    *,
    leader_epoch: LeaderEpoch,
    first_epoch: LeaderEpoch,
    last_epoch: LeaderEpoch,
    offset: Offset,
    high_watermark: Offset,
) -> str | None:
    """The leader lacks the records from `offset` on.

    They were written in the leader epochs from `first_epoch` to `last_epoch`.
    """
    if (reason := _doubt(elections, first_epoch)) is not None:
        return reason
    if offset < high_watermark:
        return "the leader has lost committed records"
    if last_epoch >= leader_epoch:
        return f"the leader of epoch {leader_epoch} lacks records of epoch {last_epoch}"
    return None


def reason_at_restart(elections: Elections, *, agreed_epoch: LeaderEpoch) -> str | None:
    """The leader's log begins after the end of this one, which was last known to agree with a
    leader's in `agreed_epoch`.

    Retention or a request has deleted these offsets. That is taken to cover this log, unless an
    election in between is known to be doubtful.
    """
    return _doubt(elections, agreed_epoch) if agreed_epoch < elections.doubted_in else None


def reason_at_removal(
    image: MetadataImage, name: TopicPartition, topic_id: TopicId, *, agreed_epoch: LeaderEpoch
) -> str | None:
    """The image does not assign a log to this broker.

    The log was last known to agree with a leader's in `agreed_epoch`.
    """
    if topic_id in image.deletions:
        return None
    topic = image.topics.get(name.topic)
    if topic is None:
        return "the metadata has no such topic, and no request to delete it is known"
    if topic_id == NO_UUID:
        return "the log has lost its topic id in a crash"
    if topic.topic_id != topic_id:
        return (
            "the metadata has another topic of this name, "
            "and no request to delete the former one is known"
        )
    state = topic.partitions.get(name.partition)
    if state is None:
        return "the metadata has no such partition"
    if agreed_epoch > state.leader_epoch:
        return (
            f"the metadata is older than the log: it has leader epoch {state.leader_epoch}, "
            f"the log {agreed_epoch}"
        )
    reason = _doubt(state.elections, agreed_epoch)
    # That broker may be dead, and not fenced yet.
    if reason is None and len(state.isr) < min(2, len(state.replicas)):
        reason = "at most one of the remaining replicas is in sync"
    return reason and f"the replica was moved away, and {reason}"


def _doubt(elections: Elections, epoch: LeaderEpoch) -> str | None:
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
