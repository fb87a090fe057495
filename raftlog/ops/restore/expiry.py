"""PURE. Finds the records that have passed `retention.ms` since the cluster was lost.

The new cluster would delete them, also from the archive. If the restore follows the loss promptly,
there are few such records, and the user gets a notice. A late restore may lose all records, so the
user must choose between --keep-expired and --drop-expired.

Only the newest timestamp of a batch or segment is known, and any of its records may be older. So
--keep-expired removes the time-based retention of all topics that have records.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.base.config.archive import LIKE_RETENTION
from raftlog.base.config.topic import TopicConfig
from raftlog.base.ids import INTERNAL_TOPICS, Offset, TopicName
from raftlog.base.text.display import counted
from raftlog.node.core.archive.segments import RemotePartition, SegmentState
from raftlog.ops.restore.downloads import Age
from raftlog.ops.restore.metadata import NewTopic
from raftlog.ops.restore.partitions import RestoredPartition
from raftlog.ops.restore.survey import Survey

LATE_MS: Final = 3_600_000  # A restore within this time is prompt, whatever expires.
# A topic with a shorter retention is not meant to outlast a loss.
LONG_RETENTION_MS: Final = 86_400_000
LARGE_SHARE: Final = 0.1  # The user must choose only if this share of a topic has expired.
TOPICS_NAMED_MAX: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpiredTopic:
    """A topic with expired records.

    `total` counts the offsets that were within the retention at the brokers' last reports.
    `expired` counts those of them that are now older than `retention_ms`.
    """

    topic: TopicName
    retention_ms: int
    expired: int
    total: int
    needs_choice: bool  # Without --keep-expired or --drop-expired, it stops a restore.


def expired_topics(survey: Survey, *, now_ms: int, keeps: bool = False) -> list[ExpiredTopic]:
    """Return the topics with records that the first retention check of the new cluster may delete.

    With `keeps`, return all that have records and a retention by time.
    """
    found = []
    noted_ms = {note.topic.topic_id: note.head.written_ms for note in survey.deleted}
    first_check_ms = now_ms + survey.settings.log_retention_check_interval_ms
    for name, topic in survey.chosen.topics.items():
        former = TopicConfig.resolve(survey.former, topic.configs)
        config = TopicConfig.resolve(survey.settings, topic.configs)
        if name in INTERNAL_TOPICS or not config.deletes or config.retention_ms < 0:
            continue
        is_undeleted = name in survey.chosen.undeleted
        known_ms = noted_ms[topic.topic_id] if is_undeleted else survey.state.head.written_ms
        partitions = survey.partitions[name]
        expired, total, is_late = _count_expired(
            partitions,
            former,
            known_ms=known_ms,
            cutoff_ms=first_check_ms - config.retention_ms,
            now_ms=now_ms,
        )
        has_records = any(each.start_offset < each.end_offset for each in partitions)
        if expired or (keeps and has_records):
            matters = is_undeleted or (is_late and config.retention_ms >= LONG_RETENTION_MS)
            needs_choice = matters and expired >= max(1, total * LARGE_SHARE)
            found.append(
                ExpiredTopic(
                    topic=name,
                    retention_ms=config.retention_ms,
                    expired=expired,
                    total=total,
                    needs_choice=needs_choice,
                )
            )
    return found


class _ExpiryCount(NamedTuple):
    expired: int
    total: int
    is_late: bool  # A partition with expired records was last reported more than LATE_MS ago.


def _count_expired(
    partitions: Sequence[RestoredPartition],
    former: TopicConfig,
    *,
    known_ms: int,
    cutoff_ms: int,
    now_ms: int,
) -> _ExpiryCount:
    """Count the offsets that the former cluster still retained, and that are before `cutoff_ms`.

    `known_ms` stands in for the time of the last report, in a partition that has none.
    """
    had_retention = former.deletes and former.retention_ms >= 0
    expired = 0
    total = 0
    is_late = False
    for partition in partitions:
        reported_ms = known_ms if partition.position is None else partition.position.written_ms
        former_cutoff_ms = reported_ms - former.retention_ms if had_retention else 0
        # Both roundings make the count too high rather than too low.
        start_then = _start_at(partition, former_cutoff_ms, rounds_up=False)
        start_now = _start_at(partition, cutoff_ms, rounds_up=True)
        total += partition.end_offset - start_then
        if start_now > start_then:
            expired += start_now - start_then
            is_late |= now_ms - reported_ms > LATE_MS
    return _ExpiryCount(expired, total, is_late)


def _start_at(partition: RestoredPartition, time_ms: int, *, rounds_up: bool) -> Offset:
    """Return the log start offset after the records older than `time_ms` are deleted.

    With `rounds_up`, a range that has both older and newer records counts as deleted.
    """
    start_offset = partition.start_offset
    ages = (age for age in _ages(partition) if age.end_offset > partition.start_offset)
    for number, age in enumerate(ages):
        if (age.oldest_ms if rounds_up else age.newest_ms) >= time_ms:
            break
        start_offset = age.end_offset
        # Retention stops at a newer batch. The first range is an exception, because its newer
        # batches may lie below the log start offset.
        if number and age.newest_ms >= time_ms:
            break
    return start_offset


def _ages(partition: RestoredPartition) -> Iterator[Age]:
    """Yield adjacent ranges of a log."""
    if (lineage := partition.lineage) is not None:
        remote = RemotePartition(partition.name)
        segments = (each.segment for each in partition.handed_over)
        for segment in sorted(segments, key=lambda each: each.start_offset):
            remote.add(segment, SegmentState.COPY_FINISHED)
        for part in remote.parts_from(
            partition.start_offset, lineage.epochs, end_offset=lineage.last.end_offset
        ):
            newest_ms = (
                part.segment.max_timestamp_ms
                if part.segment.max_timestamp_ms >= 0
                else part.segment.started_ms
            )
            yield Age(part.end_offset, newest_ms, newest_ms)
    if partition.download is not None:
        yield from partition.download.ages


def keeping_all(topic: NewTopic, survey: Survey) -> NewTopic:
    """Return a topic without a retention by time. Its tiered records leave the disks as before."""
    config = TopicConfig.resolve(survey.settings, topic.configs)
    configs = {**topic.configs, "retention.ms": "-1"}
    if config.remote_storage_enable:
        configs["local.retention.ms"] = str(
            LIKE_RETENTION if config.remote_log_copy_disable else config.local_ms_max
        )
    return topic._replace(configs=configs)


def expired_text(topics: list[ExpiredTopic]) -> str:
    named = _some(
        {each.topic: f" ({each.expired:,} of {counted(each.total, 'offset')})" for each in topics}
    )
    return (
        f"records of {named} have passed their retention.ms since the former cluster last reported"
    )


def expiry_notices(
    survey: Survey, topics: list[ExpiredTopic], *, keeps: bool, read_only: bool, now_ms: int
) -> Iterator[str]:
    """Say what the new cluster deletes at once, or keeps."""
    if topics and keeps:
        named = _some({each.topic: "" for each in topics})
        yield (
            f"--keep-expired sets retention.ms=-1 for {named}. "
            "Set a retention again when you no longer need the old records, or the disks fill"
        )
    elif topics:
        where = "but not from the archive" if read_only else "also from the archive"
        yield (
            f"{expired_text(topics)}. The new cluster deletes them soon after its start, {where}; "
            "--keep-expired keeps them"
        )

    retention_ms = survey.settings.archive_deleted_topics_retention_ms
    restored_ids = {each.topic_id for each in survey.chosen.topics.values()}
    notes = (
        note
        for note in survey.deleted
        if note.head.is_deleted and note.topic.topic_id not in restored_ids
    )
    ended = {
        note.topic.name: "" for note in notes if 0 <= retention_ms <= now_ms - note.head.written_ms
    }
    if ended and not read_only:
        yield (
            f"archive.deleted.topics.retention.ms has ended for {_some(ended)}: "
            "only this restore can still bring them back, with --deleted"
        )


def _some(details: Mapping[TopicName, str]) -> str:
    named = ", ".join(name + detail for name, detail in list(details.items())[:TOPICS_NAMED_MAX])
    if len(details) > TOPICS_NAMED_MAX:
        named += f" and {counted(len(details) - TOPICS_NAMED_MAX, 'other topic')}"
    return named
