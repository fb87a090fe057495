"""Turns a survey into the logs of the new cluster, without using the store.

User topics and schema topics keep their archived records, followed by markers that abort the open
transactions. Internal topics get new logs:

- The two topics of the groups have the groups as of the restore point.
- `__transaction_state` is empty.
- `__remote_log_metadata` describes the segments that stay in the archive.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from raftlog.base.errors import CorruptMessage, InvalidRecord, ObjectDamaged
from raftlog.base.ids import (
    GROUP_METADATA_TOPIC,
    INTERNAL_TOPICS,
    NO_NODE,
    SHARE_STATE_TOPIC,
    TRANSACTION_STATE_TOPIC,
    Offset,
    TopicName,
    TopicPartition,
)
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.node.core.archive import records
from raftlog.node.core.archive.segments import ArchiveName, SegmentState
from raftlog.node.core.coordinators.groups.records import OffsetKey, OffsetValue
from raftlog.ops.restore.deleted_offsets import TOMBSTONES_MS_MAX, offsets_at_deletion
from raftlog.ops.restore.groups import GroupLog, RestoredGroups, restore_groups
from raftlog.ops.restore.metadata import NewTopic
from raftlog.ops.restore.partitions import RestoredPartition
from raftlog.ops.restore.rewinds import Rewound, rewind_groups
from raftlog.ops.restore.schemas import RestoredSchemas, restore_schemas
from raftlog.ops.restore.survey import Survey
from raftlog.ops.restore.transactions import (
    SKEW_MS_MAX,
    ArchivedEnd,
    CoordinatorBackup,
    LastTransactions,
    TornTransactions,
    abort_markers,
    producers_of,
)

RECORDS_PER_BATCH: Final = 500

type _OffsetsByTopic = Mapping[TopicName, Mapping[OffsetKey, OffsetValue]]


class NewLog(NamedTuple):
    """One log of the new cluster: its archived records, if any, and then the appended batches.

    The appended batches get their offsets when they are written. They can be iterated only once.
    """

    name: ArchiveName
    archived: RestoredPartition | None
    appended: Iterable[bytes]


@dataclass(frozen=True, slots=True)
class Plan:
    logs: list[NewLog]
    groups: RestoredGroups
    schemas: list[RestoredSchemas]
    torn: list[TornTransactions]
    undeleted_offsets: _OffsetsByTopic


def make_plan(
    survey: Survey, remote_metadata: NewTopic | None, *, generation: int, now_ms: int
) -> Plan:
    """Plan all logs. `generation` is the generation of the new cluster.

    Raises ObjectDamaged if the records of an internal topic can't be decoded.
    """
    try:
        return _make_plan(survey, remote_metadata, generation=generation, now_ms=now_ms)
    except (CorruptMessage, InvalidRecord) as error:
        raise ObjectDamaged(
            f"the archived records of groups, transactions or schemas can't be read: {error}"
        ) from None


def _make_plan(
    survey: Survey, remote_metadata: NewTopic | None, *, generation: int, now_ms: int
) -> Plan:
    own = [each for each in survey.all() if each.name.topic not in INTERNAL_TOPICS]
    ends = {
        _topic_partition(each.name): each.archived_end() for each in own if not each.is_excluded
    }
    last = _last_transactions(survey, ends)
    rewound = _rewound(survey, last)
    undeleted = _undeleted_offsets(survey)
    groups = _restored_groups(survey, own, rewound, undeleted, now_ms=now_ms)
    if _continue_after_groups(own, groups):
        # Some empty logs have moved up to their groups, so those groups can keep their offsets.
        groups = _restored_groups(survey, own, rewound, undeleted, now_ms=now_ms)

    logs = []
    schemas = []
    for each in own:
        appended: list[bytes] = []
        if not each.is_excluded and each.source != "empty":
            appended = abort_markers(ends[_topic_partition(each.name)].producers, now_ms=now_ms)
        if each.name.topic in survey.schemas and each.name.partition == 0:
            restored = _restored_schemas(each, generation=generation, now_ms=now_ms)
            schemas.append(restored)
            appended.append(restored.gap)
        logs.append(NewLog(each.name, each, appended))

    logs += _coordinator_logs(survey, groups)
    if remote_metadata is not None:
        logs += _remote_metadata_logs(remote_metadata, own, now_ms=now_ms)
    torn = [] if last is None else last.torn(rewound.applied)
    return Plan(logs, groups, schemas, torn, undeleted)


def _rewound(survey: Survey, last: LastTransactions | None) -> Rewound:
    """Return the group offsets that must move back.

    With a restore point there are none, because its group offsets are never ahead of its records.
    """
    if survey.restore_point is not None or last is None:
        return Rewound({}, {})
    offsets = survey.partitions.get(GROUP_METADATA_TOPIC, [])
    backups = [each.batches for each in offsets]
    return rewind_groups(backups, last.rewinds(), deleted_ms=_recent_deletions(survey, offsets))


def _undeleted_offsets(survey: Survey) -> _OffsetsByTopic:
    """Return the group offsets of each topic of --deleted."""
    logs = _group_logs(survey.partitions.get(GROUP_METADATA_TOPIC, []))
    noted_ms = {note.topic.topic_id: note.head.written_ms for note in survey.deleted}
    return {
        name: offsets_at_deletion(
            logs, name, noted_ms=noted_ms[survey.chosen.topics[name].topic_id]
        )
        for name in sorted(survey.chosen.undeleted)
    }


def _restored_groups(
    survey: Survey,
    own: Sequence[RestoredPartition],
    rewound: Rewound,
    undeleted: _OffsetsByTopic,
    *,
    now_ms: int,
) -> RestoredGroups:
    offsets = survey.partitions.get(GROUP_METADATA_TOPIC, [])
    share_states = survey.partitions.get(SHARE_STATE_TOPIC, []) if offsets else []
    return restore_groups(
        _group_logs(offsets),
        _group_logs(share_states),
        {each.name: range(each.start_offset, each.end_offset) for each in own},
        earlier=rewound.offsets,
        undeleted=undeleted,
        unwritten={
            _topic_partition(each.name)
            for each in own
            if each.restore_point_end == 0 and each.end_offset > 0
        },
        now_ms=now_ms,
    )


def _restored_schemas(
    partition: RestoredPartition, *, generation: int, now_ms: int
) -> RestoredSchemas:
    """Skip schema ids once for each owner since the last upload: each may have used some."""
    uploaded_generation = 1 if partition.head is None else partition.head.stamp.generation
    generations = max(1, generation - uploaded_generation)
    return restore_schemas(partition.batches, generations=generations, now_ms=now_ms)


def _coordinator_logs(survey: Survey, groups: RestoredGroups) -> Iterator[NewLog]:
    """Yield the new logs of the internal topics. `__transaction_state` stays empty."""
    fresh = {
        GROUP_METADATA_TOPIC: dict(enumerate(groups.offsets)),
        SHARE_STATE_TOPIC: dict(enumerate(groups.share_states)),
    }
    for name in (each.name for each in survey.all()):
        if name.topic in INTERNAL_TOPICS:
            yield NewLog(name, None, fresh.get(name.topic, {}).get(name.partition, ()))


def _remote_metadata_logs(
    topic: NewTopic, partitions: Sequence[RestoredPartition], *, now_ms: int
) -> Iterator[NewLog]:
    count = len(topic.factors)
    for index in range(count):
        described = [
            each for each in partitions if records.metadata_partition(each.name, count) == index
        ]
        yield NewLog(
            ArchiveName(topic.name, topic.topic_id, index),
            None,
            _remote_batches(described, now_ms=now_ms),
        )


def _topic_partition(name: ArchiveName) -> TopicPartition:
    return TopicPartition(name.topic, name.partition)


def _group_logs(partitions: Sequence[RestoredPartition]) -> list[GroupLog]:
    return [GroupLog(each.batches, each.restore_point_end) for each in partitions]


def _recent_deletions(
    survey: Survey, offsets: Sequence[RestoredPartition]
) -> dict[tuple[TopicName, int], int]:
    """Return the topic deletions whose tombstones a backup of `__consumer_offsets` may lack.

    The keys are the name of the deleted topic and the partition of `__consumer_offsets`. Committed
    offsets name a topic without its id, so they could be applied to a later topic with that name.
    """
    restored_ids = {topic.topic_id for topic in survey.chosen.topics.values()}
    return {
        (note.topic.name, each.name.partition): note.head.written_ms + SKEW_MS_MAX
        for note in reversed(survey.deleted)
        for each in offsets
        if note.topic.topic_id not in restored_ids
        and each.complete_ms <= note.head.written_ms + TOMBSTONES_MS_MAX
    }


def _last_transactions(
    survey: Survey, ends: Mapping[TopicPartition, ArchivedEnd]
) -> LastTransactions | None:
    """Return None if all partitions are cut at a restore point, where no transaction is torn."""
    if not survey.keeps_later:
        return None
    # Leave out the topics of --deleted: a coordinator may refer to a later topic with that name.
    current = {name: end for name, end in ends.items() if name.topic not in survey.chosen.undeleted}
    for each in survey.partitions.get(GROUP_METADATA_TOPIC, ()):
        end = each.archived_end()
        has_later_records = (
            each.restore_point_end is not None and each.restore_point_end < each.end_offset
        )
        # The groups are restored as of the restore point, so their later records do not count.
        if survey.restore_point is not None and has_later_records:
            at_restore_point = GroupLog(each.batches, each.restore_point_end).at_restore_point
            end = ArchivedEnd(
                producers_of(at_restore_point), survey.restore_point.time_ms, end.cut_ms
            )
        if not each.is_excluded:
            current[_topic_partition(each.name)] = end
    coordinators = (
        CoordinatorBackup(each.batches, each.complete_ms)
        for each in survey.partitions.get(TRANSACTION_STATE_TOPIC, ())
    )
    return LastTransactions(coordinators, current)


def _continue_after_groups(partitions: Sequence[RestoredPartition], groups: RestoredGroups) -> bool:
    """Start the empty logs of excluded topics at the highest offset that a group has committed.

    Return True if any log has moved.
    """
    excluded = {_topic_partition(each.name): each for each in partitions if each.is_excluded}
    moved: dict[TopicPartition, Offset] = {}
    for each in groups.moved_groups:
        name = TopicPartition(each.topic, each.partition)
        if name in excluded and each.reason == "end":
            moved[name] = max(moved.get(name, 0), excluded[name].end_offset, each.former_offset)
    for name, offset in moved.items():
        excluded[name].empty_at(offset)
    return bool(moved)


def _remote_batches(partitions: Iterable[RestoredPartition], *, now_ms: int) -> Iterator[bytes]:
    found = (
        record for partition in partitions for record in _remote_records(partition, now_ms=now_ms)
    )
    while some := list(islice(found, RECORDS_PER_BATCH)):
        yield encode_batch([Record(0, now_ms, None, records.encode(record)) for record in some])


def _remote_records(partition: RestoredPartition, *, now_ms: int) -> Iterator[records.RemoteRecord]:
    for described in sorted(partition.handed_over, key=lambda each: each.segment.start_offset):
        segment = described.segment
        yield records.added(
            partition.name, segment, broker_id=NO_NODE, has_aborted=described.has_aborted
        )
        yield records.updated(
            partition.name, segment, SegmentState.COPY_FINISHED, broker_id=NO_NODE, now_ms=now_ms
        )
