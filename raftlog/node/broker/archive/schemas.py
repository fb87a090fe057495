"""Delays uploads until the archive has the schemas that their records may use.

A record is written after its schema is committed. So an upload first chooses its range, then asks
for the ends of the schema topics, and then waits until their backups reach those ends.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final, NamedTuple

from raftlog.base.errors import RaftlogError, StoreError
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.partition_progress import is_excluded
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.partitions.read_types import LATEST_TIMESTAMP_MS
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.metadata.entities import Topic
from raftlog.node.storage.archive.archived_backups import list_backup, read_head

WAIT_MS_MAX: Final = 5000
PAUSE_MS_MIN: Final = 100  # The first pause between two reads of a backup's head. It doubles.

logger = logging.getLogger(__name__)


class _Writer(NamedTuple):
    """Under which owner of the archive, and by which leader, a backup was written."""

    generation: int
    leader_epoch: LeaderEpoch


class SchemasFirst:
    """The wait for the backups of the schema topics.

    While the schemas do not change, a wait costs one ListOffsets, and no request to the store.
    """

    def __init__(self, archive: Archive, metadata: MetadataFollower) -> None:
        self._archive = archive
        self._metadata = metadata
        # The writer and the end offset of the last head that was read for each partition.
        self._seen: dict[ArchiveName, tuple[_Writer, Offset]] = {}
        self._looking = asyncio.Lock()
        self._begun_count = self._ended_count = 0
        self._problem: str | None = None  # The problem that the last check found.

    async def wait(self) -> None:
        """Return when the archive has all schemas that were committed before this call.

        Concurrent callers share one check. Raises StoreError.
        """
        begun_count = self._begun_count
        async with self._looking:
            # A check that began after this call, and has ended, answers for this call, too.
            if self._ended_count <= begun_count:
                self._begun_count += 1
                self._problem = await self._look()
                self._ended_count = self._begun_count
            if self._problem is not None:
                raise StoreError(self._problem)

    async def _look(self) -> str | None:
        """Wait for the backups of all schema topics. Return the problem, or None."""
        settings = self._archive.settings
        for name in settings.archive_schemas_topics:
            topic = self._metadata.image.topics.get(name)
            if topic is not None and not is_excluded(name, settings):
                try:
                    ends = await self._archive.topic.offsets(
                        topic, list(topic.partitions), LATEST_TIMESTAMP_MS
                    )
                    for index, end_offset in ends.items():
                        await self._wait_for(topic, index, end_offset)
                except RaftlogError as error:
                    return (
                        f"records wait until the archive has the schemas in {name}, "
                        f"unless archive.exclude.topics names that topic: {error}"
                    )
        return None

    async def _wait_for(self, topic: Topic, index: int, end_offset: Offset) -> None:
        """Wait until the backup of one partition reaches an offset. Raises StoreError.

        Only a head of the current leader counts. An earlier one may have other schemas at the same
        offsets.
        """
        archive = self._archive
        name = ArchiveName(topic.name, topic.topic_id, index)
        writer = _Writer(archive.claim.generation, topic.partitions[index].leader_epoch)
        seen_writer, seen_end = self._seen.get(name, (None, 0))
        if not end_offset or (seen_writer == writer and seen_end >= end_offset):
            return

        deadline_ms = archive.clock.monotonic_ms() + WAIT_MS_MAX
        pause_ms = PAUSE_MS_MIN
        while True:
            listing = await list_backup(archive.store, name)
            head = await read_head(archive.store, name, listing, notice=logger.debug)
            if (
                head is not None
                and _Writer(head.stamp.generation, head.stamp.leader_epoch) == writer
                and head.end_offset >= end_offset
            ):
                self._seen[name] = (writer, head.end_offset)
                return
            if archive.clock.monotonic_ms() >= deadline_ms:
                raise StoreError(
                    f"broker {topic.partitions[index].leader} has not copied {name} up to "
                    f"offset {end_offset}"
                )
            await asyncio.sleep(pause_ms / 1000)
            pause_ms *= 2
