"""PURE. Builds the report of a restore: what came back, what was lost, and what to check."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from raftlog.base.ids import INTERNAL_TOPICS, Offset, TopicName, format_uuid
from raftlog.base.text.display import counted, duration_text, iso_time
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.ops.restore.expiry import ExpiredTopic
from raftlog.ops.restore.groups import MovedGroup
from raftlog.ops.restore.partitions import RestoredPartition
from raftlog.ops.restore.plan import Plan
from raftlog.ops.restore.survey import Survey
from raftlog.ops.restore.transactions import TornTransactions
from raftlog.ops.restore.verification import DamagedRestorePoint

# An upload is overdue after two archive intervals, but never before this time.
BEHIND_MS_MIN: Final = 60_000


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionReport:
    """The offsets that one partition has after the restore.

    `lost` counts the offsets from `end` on that a broker is known to have had. The partition has
    all records that were committed at `complete_ms`. Each is None if the archive does not tell.
    """

    topic: TopicName
    partition: int
    source: str
    start: Offset
    end: Offset
    lost: int | None
    complete_ms: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class LeftOutRecords:
    """The archived records that a partition lacks, because it ends at the restore point."""

    topic: TopicName
    partition: int
    records: int
    directory: str | None  # Where they are set aside. None in a dry run.


@dataclass(frozen=True, slots=True, kw_only=True)
class RestorableTopic:
    """A topic that this restore does not bring back, but that --deleted could.

    It was deleted, or an earlier restore has left it out.
    """

    topic: TopicName
    topic_id: str
    deleted_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """What the archive has. `losses` are about objects that are missing, damaged or outdated."""

    former_cluster_id: str
    # Groups, start offsets and deletions are as of this time. None if the archive has no restore
    # point.
    moment_ms: int | None
    metadata_ms: int  # When its metadata was written.
    complete_ms: int | None  # All partitions have what was committed at this time.
    counts: dict[str, int]
    partitions: list[PartitionReport]
    left_out: list[LeftOutRecords]
    deleted_topics: list[RestorableTopic]
    expired_topics: list[ExpiredTopic]
    moved_groups: list[MovedGroup]
    torn_transactions: list[TornTransactions]
    # The keys, without a suffix, of the segments that the new cluster neither reads nor deletes.
    unused_segments: list[str]
    losses: list[str]
    damaged_moments: list[DamagedRestorePoint]  # Only `--verify` finds them.
    notices: list[str]


def findings_of(
    survey: Survey,
    plan: Plan,
    image: MetadataImage,
    notices: Sequence[str],
    expired: Sequence[ExpiredTopic] = (),
    *,
    takes_over: bool = True,
    left_out: Sequence[LeftOutRecords] | None = None,
    only: Container[TopicName] | None = None,
) -> Findings:
    """Return the report of a restore.

    Users, ACLs and quotas are counted in `image`. Segments are listed as unused only if the new
    cluster `takes_over` the archive. `left_out` is None if those records were not read.
    With `only`, the partitions of other topics, and the notices about them, are left out.
    """
    reported = [each for each in survey.all() if only is None or each.name.topic in only]
    own = [each for each in reported if each.name.topic not in INTERNAL_TOPICS]
    head = survey.state.head
    restored_ids = {topic.topic_id for topic in survey.chosen.topics.values()}
    times_ms = {
        each.name: each.complete_ms
        for each in own
        if not each.is_excluded and each.name.topic not in survey.chosen.undeleted
    }
    unused = [key for each in own for key in each.unused_keys] if takes_over else []

    notices = [*notices, *survey.notices]
    notices += (f"{each.name}: {notice}" for each in reported for notice in each.notices)
    notices += _excluded(own)
    notices += _unknown_completeness(times_ms)
    notices += _unknown_starts(own, survey.chosen.undeleted)
    for name, offsets in plan.undeleted_offsets.items():
        groups = ", ".join(sorted({key.group_id for key in offsets})) or "no group"
        notices.append(
            f"the deleted topic {name} has the offsets of {groups}. "
            "If one is missing, restore with --at and a time before the deletion"
        )
    wait_ms_max = max(BEHIND_MS_MIN, 2 * survey.former.archive_interval_ms)
    if survey.keeps_later:
        notices += _overdue(own, wait_ms_max=wait_ms_max)
        notices += _kept_after_restore_point(own)
    elif left_out is None:
        notices += _left_out(own, takes_over=takes_over)
    else:
        later = [each.partition for each in survey.later]
        later = [each for each in later if only is None or each.name.topic in only]
        notices += _overdue(later, wait_ms_max=wait_ms_max)
    if unused:
        some = f"{counted(len(unused), 'segment')}, such as {unused[0]}"
        notices.append(
            f"the new cluster neither reads nor deletes {some}: incomplete, "
            "or no part of a restored log. --json lists all"
        )
    if head.left_out:
        notices.append(
            "the archive has no secret configs of brokers. Set them again: "
            f"{', '.join(head.left_out)}"
        )

    return Findings(
        former_cluster_id=head.cluster_id,
        moment_ms=None if survey.restore_point is None else survey.restore_point.time_ms,
        metadata_ms=head.written_ms,
        complete_ms=min(times_ms.values(), default=0) or None,
        counts={
            "topics": len({each.name.topic for each in own}),
            "partitions": len(own),
            "segments": sum(len(each.handed_over) for each in own),
            "groups": plan.groups.group_count,
            "acls": len(image.acls),
            "users": len({user for user, _ in image.scram}),
            "quotas": len(image.quotas),
            "subjects": sum(each.subject_count for each in plan.schemas),
            "schemas": sum(each.schema_count for each in plan.schemas),
        },
        partitions=[
            PartitionReport(
                topic=each.name.topic,
                partition=each.name.partition,
                source=each.source,
                start=each.start_offset,
                end=each.end_offset,
                lost=each.lost_count,
                complete_ms=each.complete_ms or None,
            )
            for each in own
        ],
        left_out=list(left_out or ()),
        deleted_topics=[
            RestorableTopic(
                topic=note.topic.name,
                topic_id=format_uuid(note.topic.topic_id),
                deleted_ms=note.head.written_ms,
            )
            for note in survey.deleted
            if note.topic.topic_id not in restored_ids
        ],
        expired_topics=list(expired),
        moved_groups=plan.groups.moved_groups,
        torn_transactions=plan.torn,
        unused_segments=unused,
        losses=survey.losses,
        damaged_moments=survey.damaged_moments,
        notices=list(dict.fromkeys(notices)),
    )


def harmed_topics(findings: Findings) -> set[TopicName]:
    """Return the topics that lose records, or whose groups or transactions are affected."""
    topics = {each.topic for each in findings.partitions if each.lost or each.source == "excluded"}
    topics |= {each.topic for each in findings.left_out}
    topics |= {each.topic for each in findings.moved_groups}
    for torn in findings.torn_transactions:
        topics |= {each.topic for each in (*torn.present, *torn.missing, *torn.unknown)}
    return topics


def about_topics(findings: Findings, topics: Container[TopicName]) -> Findings:
    """Return the findings without the rows about other topics. Losses of objects all stay."""
    return replace(
        findings,
        left_out=[each for each in findings.left_out if each.topic in topics],
        deleted_topics=[each for each in findings.deleted_topics if each.topic in topics],
        moved_groups=[each for each in findings.moved_groups if each.topic in topics],
        torn_transactions=[
            torn
            for torn in findings.torn_transactions
            if any(each.topic in topics for each in (*torn.present, *torn.missing, *torn.unknown))
        ],
    )


def _excluded(partitions: Sequence[RestoredPartition]) -> Iterator[str]:
    if topics := sorted({each.name.topic for each in partitions if each.is_excluded}):
        yield f"these topics were excluded from the archive, and are empty: {', '.join(topics)}"


def _unknown_completeness(times_ms: Mapping[ArchiveName, int]) -> Iterator[str]:
    """Name the partitions without a `complete_ms`, if other partitions have one."""
    unknown = [name for name, time_ms in times_ms.items() if not time_ms]
    known_ms = min(filter(None, times_ms.values()), default=0)
    if unknown and known_ms:
        some = f"{counted(len(unknown), 'partition')}, such as {unknown[0]}"
        yield (
            f"the archive does not tell how recent it is for {some}. "
            f"The others are complete until {iso_time(known_ms)}"
        )


def _unknown_starts(
    partitions: Sequence[RestoredPartition], undeleted: Container[TopicName]
) -> Iterator[str]:
    """Name the partitions of --deleted whose log start offset no broker has reported."""
    unreported = [
        each.name
        for each in partitions
        if each.name.topic in undeleted
        and each.start_offset < each.end_offset
        and each.position is None
    ]
    if unreported:
        some = f"{counted(len(unreported), 'partition')} of deleted topics, such as {unreported[0]}"
        yield (
            f"the archive does not tell the last start of {some}. "
            "Records that DeleteRecords had removed may come back"
        )


def _kept_after_restore_point(partitions: Sequence[RestoredPartition]) -> Iterator[str]:
    later = [
        each.name
        for each in partitions
        if each.restore_point_end is not None and each.restore_point_end < each.end_offset
    ]
    if later:
        yield (
            f"records from after the restore point are kept in {counted(len(later), 'partition')}, "
            f"such as {later[0]}. State that a program keeps in a "
            "topic, like a changelog or Connect's offsets, may be ahead of its output. "
            "Without --keep-later, they are left out"
        )


def _left_out(partitions: Sequence[RestoredPartition], *, takes_over: bool) -> Iterator[str]:
    """Name the archived records from after the restore point.

    The column `lost` counts them, too.
    """
    counts = {
        each.name: each.position.archived_end - each.end_offset
        for each in partitions
        if each.position is not None and each.position.archived_end > each.end_offset
    }
    if not counts:
        return
    largest = max(counts, key=counts.__getitem__)
    some = f"{counted(sum(counts.values()), 'offset')} in {counted(len(counts), 'partition')}"
    text = (
        f"the cut leaves out {some}, such as {largest}, which the archive has and `lost` includes"
    )
    if takes_over:
        text += ". To keep them, restore with --keep-later before a new cluster has run"
    yield text


def _overdue(partitions: Sequence[RestoredPartition], *, wait_ms_max: int) -> Iterator[str]:
    """Name the partitions whose uploads had never begun, or had stopped long before the loss."""
    lacking = [
        (each, each.position.written_ms - each.complete_ms)
        for each in partitions
        if each.position is not None and each.lost_count
    ]
    if never := [each for each, _ in lacking if each.source == "empty" and not each.complete_ms]:
        some = f"{counted(len(never), 'partition')}, such as {never[0].name}"
        yield (
            f"the archive has none of the records that the brokers reported for {some}. "
            "See the column `lost`"
        )

    late = [
        (each, waited_ms)
        for each, waited_ms in lacking
        if each.complete_ms and waited_ms > wait_ms_max
    ]
    if late:
        longest_ms = max(waited_ms for _, waited_ms in late)
        worst = next(each for each, waited_ms in late if waited_ms == longest_ms)
        lacks = (
            f"{worst.name} lacks {counted(worst.lost_count or 0, 'offset')} of the last "
            f"{duration_text(longest_ms / 1000)}"
        )
        causes = "Uploads failed, or waited for an open transaction or for remote.copy.lag.ms"
        yield (
            f"the archive of {counted(len(late), 'partition')} had stopped long before the loss: "
            f"{lacks}. {causes}"
        )
