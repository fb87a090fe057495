"""Frees space in the log directory of a stopped node, by deleting the oldest segments of topics.

It deletes only what retention could delete: the oldest committed records of topics with the policy
`delete`. A segment of a tiered topic is deleted only if the archive's store still has its records.

The steps are:

1. Lock the directory, so that the node can't start.
2. Choose the oldest segments, and confirm those of tiered topics with the store.
3. Show the plan.
4. Remove the mark of a clean shutdown, then delete the segments, oldest first.

It must work without a free byte, so step 4 writes only empty files. After each step, the directory
looks as after a crash during retention. Every release and Apache Kafka can start from that.
"""

from __future__ import annotations

import contextlib
import heapq
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.config.topic import keeps_every_key
from raftlog.base.environment import ObjectStore
from raftlog.base.errors import StorageError, WrongDirectory
from raftlog.base.ids import BROKERS_TOPICS, METADATA_TOPIC, SCHEMAS_TOPIC, Offset, TopicPartition
from raftlog.base.system.file_systems import space_of
from raftlog.base.system.permissions import inherit_owner
from raftlog.clients.connection.errors import InvalidArgument, file_error
from raftlog.node.core.archive.catalog import Catalog
from raftlog.node.core.archive.objects import key_of
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.producer_snapshots import SNAPSHOT_SUFFIX
from raftlog.node.storage.segments.scanning import Scan
from raftlog.node.storage.segments.segment_files import (
    DELETED,
    LAST_DELETED,
    LOG_SUFFIX,
    SUFFIXES,
    SWAP,
    file_name,
)
from raftlog.node.storage.side_files import checkpoints
from raftlog.ops.datadir.journals import incomplete_segments
from raftlog.ops.datadir.metadata_damage import has_lost_entries
from raftlog.ops.datadir.stored import (
    PartitionFiles,
    Segment,
    begins_inside,
    partitions_in,
    read_metadata,
)
from raftlog.ops.datadir.stored_catalog import stored_catalog
from raftlog.ops.datadir.uploads import Upload, unconfirmed_uploads

DEFAULT_SHARE: Final = 0.05  # Of the disk. A node needs room to start, until retention has run.


@dataclass(slots=True)
class Deletion:
    """The oldest segments of one partition. They hold the offsets below `end_offset`."""

    name: TopicPartition
    directory: str
    start_offset: Offset
    end_offset: Offset
    segments: list[Segment] = field(default_factory=list)

    @property
    def size_bytes(self) -> int:
        return sum(segment.size_bytes for segment in self.segments)

    @property
    def written_ms(self) -> int:
        """When the newest of the segments was last written."""
        return int(1000 * max(segment.modified_s for segment in self.segments))


class Kept(NamedTuple):
    """A tiered partition whose segments are kept from `offset` on, for lack of a confirmation."""

    name: TopicPartition
    offset: Offset
    reason: str


class FreeingPlan(NamedTuple):
    """What will be deleted. `knows_configs` is False if the topics' configs may be others.

    The records of `tiered_topics` stay in the archive, whose store has just confirmed them.
    """

    deletions: list[Deletion]
    wanted_bytes: int
    knows_configs: bool
    tiered_topics: Collection[str] = ()
    kept: Sequence[Kept] = ()

    @property
    def size_bytes(self) -> int:
        return sum(deletion.size_bytes for deletion in self.deletions)


class _Candidate(NamedTuple):
    """A segment that may be deleted once those before it are."""

    log: PartitionFiles
    segment: Segment
    end_offset: Offset
    uploads: tuple[Upload, ...] = ()  # The remote segments with its records, if it is tiered.


def free_space(
    directory: Path,
    topics: Collection[str],
    *,
    size_bytes: int | None = None,
    metadata_directories: Sequence[Path] = (),
    default_policy: str | None = "delete",
    open_store: Callable[[], ObjectStore],
    execute: bool,
    on_plan: Callable[[FreeingPlan], object],
) -> FreeingPlan:
    """Plan to delete the oldest segments of `topics`, and with `execute` delete them.

    Args:
        size_bytes: How much to free. The default is DEFAULT_SHARE of the disk.
        metadata_directories: Other directories in which the node may have its metadata log.
            Those of another cluster are ignored.
        default_policy: The node's `log.cleanup.policy`, or None if its settings were not found.
        open_store: Returns the store of the node's archive, or raises ConfigError.
        on_plan: Called before anything changes.

    Raises:
        ClientError, StorageError.
    """
    if not (directory / checkpoints.META_PROPERTIES).is_file():
        raise InvalidArgument(
            f"{directory} is not a log directory: name one of the node's log.dirs"
        )
    try:
        unlock = OsFiles().lock(str(directory / checkpoints.LOCK)).release
    except WrongDirectory:
        raise InvalidArgument(
            f"a node is using {directory}: stop it, or use `raftlog topics delete-records`"
        ) from None
    try:
        cluster_id = _cluster_of(directory)
        others = (each for each in metadata_directories if _cluster_of(each) in (cluster_id, None))
        places = (directory, *others)
        image = max((read_metadata(place).image for place in places), key=lambda each: each.offset)
        _require_expendable(directory, topics, image, default_policy or "delete")
        catalog = stored_catalog(OsFiles(), list(map(str, places)))
        plan = _plan(directory, topics, image, catalog, size_bytes, open_store)
        lacks_default = default_policy is None and any(
            "cleanup.policy" not in image.topic_configs(topic) for topic in topics
        )
        if lacks_default or any(map(has_lost_entries, places)):
            plan = plan._replace(knows_configs=False)
        on_plan(plan)
        if execute and plan.deletions:
            _carry_out(directory, plan)
        return plan
    except OSError as error:
        raise file_error(error.filename or directory, error) from None
    finally:
        unlock()


def _cluster_of(directory: Path) -> str | None:
    """Return the id of the cluster that owns a directory, or None if that can't be read."""
    path = str(directory / checkpoints.META_PROPERTIES)
    try:
        return checkpoints.read(OsFiles(), path, checkpoints.MetaProperties.parse).cluster_id
    except StorageError:
        return None


def _plan(
    directory: Path,
    topics: Collection[str],
    image: MetadataImage,
    catalog: Catalog,
    size_bytes: int | None,
    open_store: Callable[[], ObjectStore],
) -> FreeingPlan:
    logs = [log for log in partitions_in(directory) if log.topic in topics]
    for topic in topics:
        if all(log.topic != topic for log in logs):
            raise InvalidArgument(f"{directory} has no partition of the topic {topic}")

    total_bytes, _ = space_of(directory)
    wanted_bytes = int(DEFAULT_SHARE * total_bytes) if size_bytes is None else size_bytes
    high_watermarks = _read_offsets(directory, checkpoints.HIGH_WATERMARKS)
    tiered = sorted(topic for topic in set(topics) if _is_tiered(topic, image, catalog))
    journal_ends = incomplete_segments(directory)
    candidates = []
    for log in logs:
        committed = _candidates(log, image, high_watermarks.get(log.partition, 0), journal_ends)
        if log.topic in tiered:
            candidates.append(_uploaded(log, list(committed), catalog))
        else:
            candidates.append(committed)

    # Do not choose other segments in place of unconfirmed ones. Otherwise a store that fails after
    # the preview would cost other topics more records than the preview has shown.
    confirmed, kept = _confirm(_oldest(candidates, wanted_bytes), open_store)
    knows_configs = all(topic in image.topics for topic in topics)
    return FreeingPlan(_deletions_of(confirmed), wanted_bytes, knows_configs, tiered, kept)


def _oldest(by_log: Sequence[Iterator[_Candidate]], wanted_bytes: int) -> list[_Candidate]:
    chosen = []
    chosen_bytes = 0
    for candidate in heapq.merge(*by_log, key=lambda each: each.segment.modified_s):
        chosen.append(candidate)
        chosen_bytes += candidate.segment.size_bytes
        if chosen_bytes >= wanted_bytes:
            break
    return chosen


def _confirm(
    chosen: Sequence[_Candidate],
    open_store: Callable[[], ObjectStore],
) -> tuple[list[_Candidate], list[Kept]]:
    """Return each log's candidates up to the first one that the store does not confirm.

    Also return where and why each such log is kept.
    """
    uploads = dict.fromkeys(upload for candidate in chosen for upload in candidate.uploads)
    reasons = unconfirmed_uploads(list(uploads), open_store)
    confirmed = []
    kept: dict[TopicPartition, Kept] = {}
    for candidate in chosen:
        name = candidate.log.partition
        if name in kept:
            continue
        reason = next((reasons[each] for each in candidate.uploads if each in reasons), None)
        if reason is None:
            confirmed.append(candidate)
        else:
            kept[name] = Kept(name, _base_of(candidate.segment), reason)
    return confirmed, sorted(kept.values())


def _deletions_of(candidates: Sequence[_Candidate]) -> list[Deletion]:
    deletions: dict[str, Deletion] = {}
    for log, segment, end_offset, _ in candidates:
        first = Deletion(log.partition, log.path, _base_of(segment), end_offset)
        deletion = deletions.setdefault(log.path, first)
        deletion.segments.append(segment)
        deletion.end_offset = end_offset
    return sorted(deletions.values(), key=lambda deletion: deletion.name)


def _is_tiered(topic: str, image: MetadataImage, catalog: Catalog) -> bool:
    if topic in image.topics:
        return image.topic_configs(topic).get("remote.storage.enable", "").lower() == "true"
    # A broker that stores no metadata log knows only which topics have remote segments.
    return any(name.topic == topic and found.finished for name, found in catalog.partitions.items())


def _uploaded(
    log: PartitionFiles, candidates: list[_Candidate], catalog: Catalog
) -> Iterator[_Candidate]:
    """Yield the candidates up to the first one that was not uploaded.

    Deleting that one would leave a gap in the topic.
    """
    if not candidates:
        return
    files = OsFiles()
    id_path = f"{log.path}/{checkpoints.PARTITION_METADATA}"
    topic_id = checkpoints.read(files, id_path, checkpoints.parse_partition_metadata)
    epochs = checkpoints.read(
        files, f"{log.path}/{checkpoints.LEADER_EPOCHS}", EpochCache.from_text
    )
    remote = catalog.of(ArchiveName(log.topic, topic_id, log.partition.partition))
    log_start = _read_offsets(Path(log.path).parent, checkpoints.LOG_STARTS).get(log.partition, 0)

    for candidate in candidates:
        uploads = []
        offset = max(log_start, _base_of(candidate.segment))
        while offset < candidate.end_offset:
            part = remote.part_at(offset, epochs, end_offset=remote.end_offset_max, is_whole=True)
            if part is None:
                return
            uploads.append(Upload(key_of(remote.name, part.segment), part.segment.size_bytes))
            offset = part.end_offset
        yield candidate._replace(uploads=tuple(uploads))


def _require_expendable(
    directory: Path, topics: Collection[str], image: MetadataImage, default_policy: str
) -> None:
    """Raise InvalidArgument unless retention could delete the oldest records of the topics, too."""
    cleaned = {name.topic for name in _read_offsets(directory, checkpoints.CLEANED_OFFSETS)}
    meta_path = str(directory / checkpoints.META_PROPERTIES)
    node_id = checkpoints.read(OsFiles(), meta_path, checkpoints.MetaProperties.parse).node_id
    default_policy = image.broker_configs(node_id).get("log.cleanup.policy", default_policy)
    for topic in topics:
        if topic in (*BROKERS_TOPICS, METADATA_TOPIC, SCHEMAS_TOPIC):
            raise InvalidArgument(
                f"{topic} is an internal topic, whose oldest records are still in use"
            )
        configs = image.topic_configs(topic)
        policy = configs.get("cleanup.policy", "compact" if topic in cleaned else default_policy)
        if "delete" not in policy or keeps_every_key(configs.get):
            raise InvalidArgument(
                f"{topic} is compacted: its oldest records may be the only values of their keys"
            )


def _candidates(
    log: PartitionFiles,
    image: MetadataImage,
    high_watermark: Offset,
    journal_ends: Mapping[Path, Offset],
) -> Iterator[_Candidate]:
    """Yield the segments with only committed records, oldest first.

    The next leader may have replaced the uncommitted records. If this log started after them, it
    would make the other replicas delete records that the plan has not shown.
    """
    if not log.segments or any(name.endswith(SWAP) for name in os.listdir(log.path)):
        # A compaction was interrupted. Only the node's startup can tell which segments are valid.
        return
    state = image.partition(log.partition)
    is_only_replica = state is not None and len(state.replicas) == 1
    for segment, following in zip(log.segments, (*log.segments[1:], None), strict=True):
        if following is not None and begins_inside(following, segment):
            return  # The name of a stray file does not say where this segment ends.
        end_offset = _end_of(segment) if following is None else _base_of(following)
        if Path(segment.path) in journal_ends:  # A power cut has shortened the file.
            end_offset = max(end_offset or 0, journal_ends[Path(segment.path)])
        if end_offset is None or (end_offset > high_watermark and not is_only_replica):
            return
        if following is None and end_offset < high_watermark:
            # The end of the log is missing. Keep the segment, so that the next start notices that.
            return
        yield _Candidate(log, segment, end_offset)


def _end_of(segment: Segment) -> Offset | None:
    """Return the offset after the last whole batch, or None. A full disk may cut one short."""
    end_offset = None
    scan = Scan(0, segment.size_bytes, crc=True)
    with contextlib.closing(OsFiles().open(segment.path)) as file:
        while (wanted := scan.wanted()) is not None:
            for _, header, _ in scan.feed(file.read_at(*wanted)):
                end_offset = header.end_offset
    return end_offset


def _carry_out(directory: Path, plan: FreeingPlan) -> None:
    files = OsFiles()
    # Remove this mark first. With it, the next start would report the deleted segments as lost.
    files.remove(str(directory / checkpoints.CLEAN_SHUTDOWN))
    files.sync_directory(str(directory))
    for deletion in plan.deletions:
        _delete(Path(deletion.directory), deletion)


def _mark_deletion(log: Path, end_offset: Offset) -> None:
    """Store where the log begins, so that the next start notices if more segments are gone."""
    with contextlib.suppress(StorageError):
        _create_empty(log / file_name(end_offset - 1, LOG_SUFFIX + LAST_DELETED))


def _delete(log: Path, deletion: Deletion) -> None:
    files = OsFiles()
    # Indexes can be rebuilt. Delete them first: a full disk may have no room for a new file name.
    for segment in deletion.segments:
        for suffix in SUFFIXES:
            if suffix != LOG_SUFFIX:
                files.remove(str(log / file_name(_base_of(segment), suffix)))

    # With this segment, the log keeps its end offset even if all its records are deleted.
    _create_empty(log / file_name(deletion.end_offset, LOG_SUFFIX))
    for segment in deletion.segments:
        # This name tells every release that the segment was deleted on purpose.
        _create_empty(Path(segment.path + DELETED))
        _mark_deletion(log, deletion.end_offset)
        files.sync_directory(str(log))
        files.remove(segment.path)
    _mark_deletion(log, deletion.end_offset)  # The disk may have had no room for it before.

    # An older snapshot could bring back a transaction whose end was deleted.
    for snapshot in log.glob(f"*{SNAPSHOT_SUFFIX}"):
        if snapshot.stem.isdecimal() and int(snapshot.stem) < deletion.end_offset:
            files.remove(str(snapshot))
    files.sync_directory(str(log))


def _create_empty(path: Path) -> None:
    """Create a file for the node's user, unless it exists."""
    if not path.exists():
        OsFiles().open(str(path), create=True).close()
        inherit_owner(path)


def _read_offsets(directory: Path, name: str) -> Mapping[TopicPartition, Offset]:
    return checkpoints.OffsetCheckpoints(OsFiles(), str(directory)).read(name)


def _base_of(segment: Segment) -> Offset:
    return int(Path(segment.path).stem)
