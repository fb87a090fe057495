"""Keeps records out of the archive until it has the schemas that they may use."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from raftlog.broker.archive.archive import Archive
from raftlog.broker.archive.partition_progress import is_excluded
from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.broker.replication.partitions.reads import LATEST_TIMESTAMP_MS
from raftlog.core.archive.segments import ArchiveName
from raftlog.core.metadata.entities import Topic
from raftlog.errors import RaftlogError, StoreError
from raftlog.ids import LeaderEpoch, Offset
from raftlog.storage.archive.archived_backups import list_backup, read_head

WAIT_MS_MAX: Final = 5000
PAUSE_MS_MIN: Final = 100  # Between two looks at the store. It doubles.

# Operators set its level by this name.
logger = logging.getLogger("raftlog.broker.tiering.schemas")


class SchemasFirst:
    """While the schemas do not change, a wait costs one ListOffsets, and no request to the store."""

    def __init__(self, archive: Archive, metadata: MetadataFollower) -> None:
        self._archive = archive
        self._metadata = metadata
        # Where a copy ended, under which owner and which leader.
        self._seen: dict[ArchiveName, tuple[int, LeaderEpoch, Offset]] = {}
        self._looking = asyncio.Lock()
        self._begun_count = self._ended_count = 0
        self._problem: str | None = None  # The problem that the last check found.

    async def wait(self) -> None:
        """Return when the archive has all schemas that were committed before this call.

        Callers share the looks. Raises StoreError.
        """
        begun_count = self._begun_count
        async with self._looking:
            if self._ended_count <= begun_count:
                self._begun_count += 1
                self._problem, self._ended_count = await self._look(), self._begun_count
            if self._problem is not None:
                raise StoreError(self._problem)

    async def _look(self) -> str | None:
        settings = self._archive.settings
        for name in settings.archive_schemas_topics:
            if (topic := self._metadata.image.topics.get(name)) is not None and not is_excluded(
                name, settings
            ):
                try:
                    for index, end_offset in (
                        await self._archive.topic.offsets(
                            topic, list(topic.partitions), LATEST_TIMESTAMP_MS
                        )
                    ).items():
                        await self._wait_for(topic, index, end_offset)
                except RaftlogError as error:
                    return (
                        f"records wait until the archive has the schemas in {name}, "
                        f"unless archive.exclude.topics names that topic: {error}"
                    )
        return None

    async def _wait_for(self, topic: Topic, index: int, end_offset: Offset) -> None:
        """Only a head of the present leader counts.

        An earlier one may have other schemas at the same offsets.
        """
        archive = self._archive
        name = ArchiveName(topic.name, topic.topic_id, index)
        basis = (archive.claim.generation, topic.partitions[index].leader_epoch)
        if not end_offset or (
            name in self._seen
            and self._seen[name][:2] == basis
            and self._seen[name][2] >= end_offset
        ):
            return
        deadline_ms = archive.clock.monotonic_ms() + WAIT_MS_MAX
        pause_ms = PAUSE_MS_MIN
        while True:
            head = await read_head(
                archive.store, name, await list_backup(archive.store, name), notice=logger.debug
            )
            if head is not None and head.stamp[:2] == basis and head.end_offset >= end_offset:
                self._seen[name] = (*basis, head.end_offset)
                return
            if archive.clock.monotonic_ms() >= deadline_ms:
                raise StoreError(
                    f"broker {topic.partitions[index].leader} has not copied {name} up to "
                    f"offset {end_offset}"
                )
            await asyncio.sleep(pause_ms / 1000)
            pause_ms *= 2
