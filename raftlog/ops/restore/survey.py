"""Reads an archive, and decides which topics and records a restore brings back.

A survey never changes the store. It can be repeated, and then reuses the manifests and the
downloads that were intact.

The former cluster may still be writing, so the order of the steps matters:

1. Read the brokers' reports, the restore point, the metadata and the notes of deleted topics.
2. List the archive. The objects of step 1 refer only to objects that were written before them, so
   the listing is recent enough to have those.
3. Choose the topics, and read the manifests of their segments.
4. Decide the content of each partition, and download what must be on the disks.
5. If the partitions are cut at the newest restore point, find their later offsets.
6. With --verify, check all restore points.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from raftlog.base.config.node import KEYS, Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ObjectDamaged, ObjectMissing
from raftlog.base.grouping import grouped
from raftlog.base.ids import (
    GROUP_METADATA_TOPIC,
    INTERNAL_TOPICS,
    MIRROR_POSITIONS_PREFIX,
    SHARE_STATE_TOPIC,
    TopicId,
    TopicName,
)
from raftlog.base.text.display import counted, iso_time
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.progress import OnProgress, Progress
from raftlog.node.broker.archive.cuts import OF_GROUPS
from raftlog.node.broker.archive.partition_progress import is_excluded
from raftlog.node.core.archive import backups
from raftlog.node.core.archive.owners import ALL_BROKERS
from raftlog.node.core.archive.progress import Progress as Report
from raftlog.node.core.archive.progress import positions_of
from raftlog.node.core.archive.restore_points import Cut, RestorePointId
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.archive.state import ArchivedState, DeletedTopic
from raftlog.node.core.archive.takes import Take
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.storage.archive.archived_backups import read_reports
from raftlog.node.storage.archive.archived_cluster import (
    note_keys,
    read_deleted,
    read_state,
    read_takes,
)
from raftlog.ops.restore.downloads import Downloads
from raftlog.ops.restore.partitions import (
    Goal,
    Kind,
    LaterRecords,
    RestoredPartition,
    choose,
    find_later,
)
from raftlog.ops.restore.restore_points import (
    Basis,
    choose_basis,
    holder_notices,
    restorable_restore_points,
)
from raftlog.ops.restore.segments import SegmentReader
from raftlog.ops.restore.topics import Chosen, Selection, choose_topics, untiered
from raftlog.ops.restore.verification import DamagedRestorePoint, RestorePointVerifier, Verdict
from raftlog.ops.restore.workers import MANIFESTS_AT_ONCE, PARTITIONS_AT_ONCE, for_each

OBJECTS_PER_REPORT: Final = 1000
# To interpret the archive, a survey needs the values that these settings had in the lost cluster.
FORMER_SETTINGS: Final = (
    "archive.exclude.topics",
    "archive.schemas.topics",
    "archive.interval.ms",
    "log.cleanup.policy",
    "log.retention.ms",
    "log.retention.minutes",
    "log.retention.hours",
    "log.retention.bytes",
)
# If the lost cluster had set these dynamically, that value overrides the files of the new nodes.
NEW_SETTINGS: Final = (
    "log.cleanup.policy",
    "log.retention.ms",
    "log.local.retention.ms",
    "archive.deleted.topics.retention.ms",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """What a restore brings back. `general_losses` concern no single partition.

    `former` has the FORMER_SETTINGS of the lost cluster. `settings` are those of the new one, with
    the dynamic values of NEW_SETTINGS.
    """

    state: ArchivedState
    restore_point: RestorePointId | None
    keeps_later: bool  # Otherwise each partition is cut at the restore point.
    # What the users' partitions have after the newest restore point, if they are cut there.
    later: list[LaterRecords]
    chosen: Chosen
    partitions: dict[TopicName, list[RestoredPartition]]
    deleted: Sequence[DeletedTopic]
    notices: list[str]
    general_losses: list[str]
    damaged_moments: list[DamagedRestorePoint]  # Only a survey that verifies finds them.
    former: Settings
    settings: Settings

    @property
    def schemas(self) -> Collection[TopicName]:
        """The topics of schema registries."""
        return self.former.archive_schemas_topics

    def all(self) -> list[RestoredPartition]:
        return [partition for partitions in self.partitions.values() for partition in partitions]

    def is_one_restore_point(self) -> bool:
        """True if no topic of the users has records from after the restore point."""
        own = (each for each in self.all() if each.name.topic not in INTERNAL_TOPICS)
        return not self.keeps_later or all(
            each.end_offset <= (each.restore_point_end or 0) for each in own
        )

    @property
    def losses(self) -> list[str]:
        return [
            *self.general_losses,
            *(f"{partition.name}: {loss}" for partition in self.all() for loss in partition.losses),
        ]


class Surveyor:
    """Reads one archive, once or several times.

    Records are downloaded into `folder`. Without `keeps_all`, only internal topics and schemas are
    stored there, because the report needs them. The other records are only checked.
    """

    def __init__(
        self,
        store: ObjectStore,
        folder: Path,
        selection: Selection,
        settings: Settings,
        *,
        node_count: int,
        keeps_all: bool,
        on_progress: OnProgress,
    ) -> None:
        self._store = store
        self._selection = selection
        self._settings = settings
        self._node_count = node_count
        self._keeps_all = keeps_all
        self._on_progress = on_progress
        self._segments = SegmentReader(store, verifies=selection.verifies)
        self._downloads = Downloads(store, folder)
        self._later_downloads = Downloads(store, folder, suffix=".later")
        self._verifier = RestorePointVerifier(
            store, self._segments, self._downloads, self._kinds_at, on_progress=on_progress
        )

    async def survey(self) -> Survey:
        """Read the archive. Raises StoreError, InvalidArgument, OSError."""
        store = self._store
        at = self._selection.at
        notices: list[str] = []

        # These objects refer only to objects that were written earlier, so the listing comes last.
        reports = await read_reports(store, notice=notices.append)
        basis = await choose_basis(store, at, reports)
        damaged_notes: list[str] = []
        deleted = await read_deleted(store, notice=damaged_notes.append)
        notices += damaged_notes
        takes = await read_takes(store, notice=basis.losses.append)
        restore_points = await restorable_restore_points(store) if self._selection.verifies else []
        listings = await self._list()

        state = basis.state
        former = self._former_settings(state)
        try:
            chosen = await self._choose_topics(basis, deleted, takes, listings, former)
        except InvalidArgument as error:
            # A topic of --deleted may be unknown only because its note is damaged.
            if damaged_notes and self._selection.deleted:
                raise InvalidArgument(f"{error}; {damaged_notes[0]}") from None
            raise

        names = [
            ArchiveName(topic.name, topic.topic_id, index)
            for topic in chosen.topics.values()
            for index in range(len(topic.factors))
        ]
        await self._read_manifests(names)
        self._report_later_kafka_uploads(basis)

        goals = _Goals(basis, reports, deleted, takes, undeleted=chosen.undeleted)
        keeps_later = at is None and (not self._selection.cuts or basis.restore_point is None)
        uncut: Collection[TopicName] = ()
        if keeps_later:
            uncut = chosen.topics
        elif at is None:
            # Schemas belong with the newest metadata. The groups are restored as of the restore
            # point anyway, and their later records show which groups must begin at the start.
            uncut = {*former.archive_schemas_topics, GROUP_METADATA_TOPIC, SHARE_STATE_TOPIC}
        kinds = {
            name: self._kind_of(name, topic.configs, former)
            for name, topic in chosen.topics.items()
        }
        partitions = await self._read_partitions(names, listings, kinds, goals, uncut)
        later = []
        if not keeps_later and not isinstance(at, int):
            others = {*uncut, *chosen.undeleted, *INTERNAL_TOPICS}
            cut = [name for name in names if name.topic not in others]
            later = await self._find_later(cut, listings, kinds, goals)
            _extend_completeness(partitions, later)
        if self._selection.downloads_all:
            chosen.topics.update({name: untiered(topic) for name, topic in chosen.topics.items()})

        verdict = Verdict()
        if self._selection.verifies:
            notices += await _damaged_states(store)
            verdict = await self._verifier.verify(restore_points, listings, takes)

        return Survey(
            state=state,
            restore_point=None if basis.restore_point is None else basis.restore_point.id,
            keeps_later=keeps_later,
            later=later,
            chosen=chosen,
            partitions=partitions,
            deleted=deleted,
            notices=[
                *notices,
                *basis.notices,
                *holder_notices(basis, reports),
                *chosen.notices,
                *verdict.notices,
            ],
            general_losses=basis.losses,
            damaged_moments=verdict.damaged,
            former=former,
            settings=self._new_settings(state),
        )

    async def _read_manifests(self, names: Sequence[ArchiveName]) -> None:
        reader = self._segments
        await for_each(
            reader.unread(names),
            lambda item: reader.read_manifest(*item),
            at_once=MANIFESTS_AT_ONCE,
            text="reading manifests",
            on_progress=self._on_progress,
        )

    def _report_later_kafka_uploads(self, basis: Basis) -> None:
        """Add a loss if Apache Kafka has uploaded segments after the metadata was archived."""
        kafka_ms = self._segments.kafka_ms
        written_ms = basis.state.head.written_ms
        if kafka_ms > written_ms and not isinstance(self._selection.at, int):
            basis.losses.append(
                f"Apache Kafka ran this cluster at {iso_time(kafka_ms)}, "
                "and may still do so. It makes no backup, so all but the tiered "
                f"records are as of {iso_time(written_ms)}"
            )

    async def _read_partitions(
        self,
        names: Sequence[ArchiveName],
        listings: Mapping[ArchiveName, backups.Listing],
        kinds: Mapping[TopicName, Kind],
        goals: _Goals,
        uncut: Collection[TopicName],
    ) -> dict[TopicName, list[RestoredPartition]]:
        """Decide what each partition has, and download the records that it needs on the disks.

        The `uncut` topics keep their records from after the restore point.
        """
        found: dict[ArchiveName, RestoredPartition] = {}

        async def read(name: ArchiveName) -> None:
            goal = goals.of(name, keeps_later=name.topic in uncut)
            kind = goals.kind_for(name, goal, kinds[name.topic])
            segments = await self._segments.segments_of(name, goal.take)
            listing = listings.get(name, {})
            found[name] = await choose(self._store, self._downloads, segments, listing, kind, goal)

        await for_each(
            names,
            read,
            at_once=PARTITIONS_AT_ONCE,
            text="reading partitions",
            on_progress=self._on_progress,
        )
        return grouped((name.topic, found[name]) for name in names)

    async def _find_later(
        self,
        names: Sequence[ArchiveName],
        listings: Mapping[ArchiveName, backups.Listing],
        kinds: Mapping[TopicName, Kind],
        goals: _Goals,
    ) -> list[LaterRecords]:
        """Find the offsets that --keep-later would add to these partitions. Download nothing."""
        found: dict[ArchiveName, LaterRecords] = {}

        async def find(name: ArchiveName) -> None:
            goal = goals.of(name, keeps_later=True)
            kind = goals.kind_for(name, goal, kinds[name.topic])
            segments = await self._segments.segments_of(name, goal.take)
            listing = listings.get(name, {})
            found[name] = await find_later(
                self._store, self._later_downloads, segments, listing, kind, goal
            )

        await for_each(
            names,
            find,
            at_once=PARTITIONS_AT_ONCE,
            text="looking for records after the restore point",
            on_progress=self._on_progress,
        )
        return [found[name] for name in names]

    def _former_settings(self, state: ArchivedState) -> Settings:
        values = {KEYS[name].field: _former_value(state, name) for name in FORMER_SETTINGS}
        return replace(self._settings, **values)

    def _new_settings(self, state: ArchivedState) -> Settings:
        dynamic = state.image.configs.get(ALL_BROKERS, EMPTY)
        values = {
            KEYS[name].field: _former_value(state, name) for name in NEW_SETTINGS if name in dynamic
        }
        return replace(self._settings, **values)

    async def _choose_topics(
        self,
        basis: Basis,
        deleted: Sequence[DeletedTopic],
        takes: Mapping[TopicId, Take],
        backed_up: Iterable[ArchiveName],
        former: Settings,
    ) -> Chosen:
        """Choose the topics, also those that are too new for the archived metadata.

        Such a topic is known only from its objects. An object is no sign of a new topic if its
        topic is named in a take, or in the note of a deletion.
        """
        state = basis.state
        earlier = basis.earlier
        taken = {
            topic_id
            for topic_id, take in takes.items()
            if take.generation <= state.head.stamp.generation
        }
        if len(taken) < len(takes):
            basis.losses.append(
                "the newest state is from before archive.claim=take, and may have the topics, "
                "configs and ACLs of the other cluster"
            )
        explained = taken | ((await note_keys(self._store)).keys() - state.image.topic_names.keys())
        with_objects = (*self._segments.listed, *backed_up)
        unnoted = [name for name in with_objects if name.topic_id not in explained]

        chosen = choose_topics(
            state.image,
            deleted,
            unnoted if self._selection.at is None else [],
            self._selection,
            self._settings,
            schemas=former.archive_schemas_topics,
            node_count=self._node_count,
            earlier=None if earlier is None else earlier.image,
        )
        if earlier is not None and earlier is not state:
            _undo_lowered_retentions(chosen, former, earlier.image, self._former_settings(earlier))
        return chosen

    async def _list(self) -> dict[ArchiveName, dict[tuple[backups.Stamp, str], int]]:
        """List the whole archive, and return the objects of the backups.

        The objects of remote segments go to the segment reader.
        """
        listings: dict[ArchiveName, dict[tuple[backups.Stamp, str], int]] = {}
        self._segments.listed.clear()
        count = 0
        async for stored in self._store.list(""):
            if (parsed := backups.parse_key(stored.key)) is not None:
                name, stamp, suffix = parsed
                listings.setdefault(name, {})[stamp, suffix] = stored.size_bytes
            else:
                self._segments.note(stored)
            count += 1
            if count % OBJECTS_PER_REPORT == 0:
                self._on_progress(
                    Progress(f"listing the archive: {counted(count, 'object')}", count)
                )
        return listings

    def _kinds_at(self, state: ArchivedState) -> dict[TopicName, Kind]:
        """Return the topics that this restore would have at another restore point."""
        former = self._former_settings(state)
        always = {*INTERNAL_TOPICS, *former.archive_schemas_topics}
        return {
            name: self._kind_of(name, state.image.topic_configs(name), former)
            for name in state.image.topics
            if name in always or self._selection.has(name)
        }

    def _kind_of(self, name: TopicName, configs: Mapping[str, str], former: Settings) -> Kind:
        config = TopicConfig.resolve(former, configs)
        is_internal = name in INTERNAL_TOPICS
        has_schemas = name in former.archive_schemas_topics
        is_downloaded = has_schemas or self._selection.downloads_all
        # The groups are read as of the restore point, so its head must never be dropped as
        # outdated.
        may_drop_heads = config.compacts and name not in OF_GROUPS
        return Kind(
            is_tiered=config.remote_storage_enable and not is_downloaded,
            is_excluded=is_excluded(name, former) and not config.remote_storage_enable,
            is_kept=self._keeps_all or is_internal or has_schemas,
            tombstones_ms=config.delete_retention_ms if may_drop_heads else None,
        )


class _Goals:
    """What the restore point and the brokers' reports say about each partition."""

    def __init__(
        self,
        basis: Basis,
        reports: Sequence[Report],
        deleted: Sequence[DeletedTopic],
        takes: Mapping[TopicId, Take],
        *,
        undeleted: Collection[TopicName],
    ) -> None:
        self._restore_point = None if basis.restore_point is None else basis.restore_point.id
        self._cuts = {} if basis.restore_point is None else basis.restore_point.cuts_by_partition()
        self._earlier = basis.earlier
        self._takes = takes
        self._undeleted = undeleted
        all_reports = [*reports, *(report for note in deleted for report in note.head.progress)]
        generation = 0 if self._restore_point is None else self._restore_point.generation
        self._positions = positions_of(all_reports)
        self._recent_positions = positions_of(
            report for report in all_reports if report.generation >= generation
        )

    def of(self, name: ArchiveName, *, keeps_later: bool) -> Goal:
        """Return the goal of a partition.

        The goal has no cut if there is no restore point, or if the topic comes from --deleted. It
        also has none if later records are kept, and the topic was excluded from the archive at the
        restore point.
        """
        key = (name.topic_id, name.partition)
        take = self._takes.get(name.topic_id)
        if self._restore_point is None or name.topic in self._undeleted:
            return Goal(position=self._positions.get(key), take=take)
        cut = self._cuts.get(key)
        if cut is None:
            # The partition was created after the restore point, or was excluded and had no leader.
            cut = Cut(
                name.topic_id,
                name.partition,
                0,
                0,
                epochs=(),
                head=None,
                is_copied=False,
                is_tiered=False,
            )
        elif not cut.is_archived and keeps_later:
            return Goal(position=self._positions.get(key), take=take)
        # Like a group's offsets, a mirror's positions must not be ahead of the copied records.
        keeps_later = keeps_later and not name.topic.startswith(MIRROR_POSITIONS_PREFIX)
        return Goal(self._restore_point, cut, keeps_later, self._recent_positions.get(key), take)

    def kind_for(self, name: ArchiveName, goal: Goal, kind: Kind) -> Kind:
        """Decide whether a partition is restored as one that is excluded from the archive."""
        # `archive.exclude.topics` may have changed since the restore point, so the cut decides.
        if goal.cut is not None and goal.cut.is_archived:
            return kind._replace(is_excluded=False)
        if not goal.keeps_later and self._has_existed(name):
            return kind._replace(is_excluded=True)
        return kind

    def _has_existed(self, name: ArchiveName) -> bool:
        """Return True if a partition has existed at the restore point."""
        topic = None if self._earlier is None else self._earlier.image.topic_by_id(name.topic_id)
        return topic is not None and name.partition in topic.partitions


def _extend_completeness(
    partitions: Mapping[TopicName, Sequence[RestoredPartition]], later: Iterable[LaterRecords]
) -> None:
    """Note that a partition from which the cut takes nothing is complete beyond the restore point.

    The restore point of an idle cluster may be much older than its loss.
    """
    for each in later:
        uncut = each.partition
        cut = partitions[uncut.name.topic][uncut.name.partition]
        if not each.offsets and cut.end_offset == uncut.end_offset:
            cut.complete_ms = max(cut.complete_ms, uncut.complete_ms)


def _undo_lowered_retentions(
    chosen: Chosen, settings: Settings, earlier: MetadataImage, earlier_settings: Settings
) -> None:
    """Undo changes after the restore point that make retention or compaction delete more.

    Otherwise the new cluster would delete records of the restore point.
    """
    for name, topic in list(chosen.topics.items()):
        if topic.topic_id not in earlier.topic_names:
            continue
        now = TopicConfig.resolve(settings, topic.configs)
        before = TopicConfig.resolve(earlier_settings, earlier.topic_configs(name))
        limits = (
            ("retention.ms", now.retention_ms, before.retention_ms),
            ("retention.bytes", now.retention_bytes, before.retention_bytes),
        )
        # A negative limit means no limit.
        lowered = {
            config: str(former)
            for config, limit, former in limits
            if limit >= 0 and not 0 <= former <= limit
        }

        # A tiered topic can't be compacted.
        is_former_allowed = not (now.remote_storage_enable and "compact" in before.cleanup_policy)
        has_added_policy = not set(now.cleanup_policy) <= set(before.cleanup_policy)
        if is_former_allowed and has_added_policy:
            topic = topic._replace(
                configs={**topic.configs, "cleanup.policy": ",".join(before.cleanup_policy)}
            )
            chosen.topics[name] = topic
            chosen.notices.append(
                f"cleanup.policy of {name} was changed after the restore point, "
                "so it has its former value"
            )
        if lowered:
            chosen.topics[name] = topic._replace(configs={**topic.configs, **lowered})
            chosen.notices.append(
                f"{' and '.join(lowered)} of {name} was lowered after the restore point, "
                "so it has its former value"
            )


async def _damaged_states(store: ObjectStore) -> list[str]:
    problems: list[str] = []
    # If no state is intact and the restore needs one, `choose_basis` has reported that already.
    with suppress(ObjectMissing, ObjectDamaged):
        await read_state(store, notice=problems.append)
    return problems


def _former_value(state: ArchivedState, name: str) -> Any:
    text = state.image.configs.get(ALL_BROKERS, EMPTY).get(name, state.head.settings.get(name))
    return KEYS[name].default if text is None else KEYS[name].parse(text)
