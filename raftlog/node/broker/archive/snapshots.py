"""Keeps a snapshot of the catalog on this broker's disk, and one in the archive.

A broker without a recent snapshot downloads the archive's. Both are caches: after any failure here,
a start only has to read more of `__remote_log_metadata`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftlog.base.environment import Files, ObjectStore
from raftlog.base.errors import ObjectMissing, StorageError, StoreError
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.slices import in_slices
from raftlog.node.broker.archive.claim import Claim
from raftlog.node.core.archive.catalog import SNAPSHOT_FILE, SNAPSHOT_KEY, Catalog
from raftlog.node.storage.stores.limits import CLUSTER_BYTES_MAX, get_limited

# The records between two snapshots: at least this many, and a tenth of the number of segments.
RECORDS_MIN: Final = 2000
DOWNLOAD_FACTOR: Final = 5  # A broker that lacks this many times as many records downloads one.
DOWNLOAD_MS_MAX: Final = 30_000

logger = logging.getLogger(__name__)


class Snapshots:
    """Saves and loads the catalog.

    `saved_count` is the number of records that the snapshot on the disk was made from.
    """

    def __init__(
        self, files: Files, store: ObjectStore, claim: Claim, directory: Callable[[], str]
    ) -> None:
        self.saved_count = 0
        self._files = files
        self._store = store
        self._claim = claim
        self._directory = directory
        self._shared = (0, 0)  # The claim's generation and `saved_count` at the last upload.

    @property
    def _path(self) -> str:
        return f"{self._directory()}/{SNAPSHOT_FILE}"

    async def load(self) -> Catalog:
        """Return the catalog on the disk, or an empty one."""
        catalog = Catalog()
        try:
            if self._files.exists(self._path):
                catalog = await in_slices(Catalog.from_snapshot(await self._read()))
        except (StorageError, ValueError) as error:
            logger.warning(
                "reading more of %s, because %s can't be used: %s",
                REMOTE_METADATA_TOPIC,
                self._path,
                error,
            )
        self.saved_count = catalog.record_count
        return catalog

    async def _read(self) -> bytes:
        file = self._files.open(self._path)
        try:
            if (size_bytes := file.size()) > CLUSTER_BYTES_MAX:
                raise StorageError(
                    f"it has {size_bytes} bytes, and a snapshot has at most {CLUSTER_BYTES_MAX}"
                )
            return await file.read_at_cold(0, size_bytes)
        finally:
            file.close()

    def is_due(self, catalog: Catalog) -> bool:
        """Return True if a catalog has many records that are not saved."""
        return _is_many(catalog.record_count - self.saved_count, catalog)

    async def save(self, catalog: Catalog) -> None:
        """Write the snapshot to the disk. The catalog must not change until this returns."""
        try:
            await self._files.replace_later(self._path, await in_slices(catalog.to_snapshot()))
        except StorageError as error:
            logger.warning("the next start reads more of %s: %s", REMOTE_METADATA_TOPIC, error)
        self.saved_count = catalog.record_count

    async def share(self) -> None:
        """Upload the snapshot from the disk, if it is new and large enough to save time.

        Raises StoreError, StorageError.
        """
        count = self.saved_count
        if count >= RECORDS_MIN and self._shared != (self._claim.generation, count):
            link = await self._claim.confirm()
            await self._store.put(SNAPSHOT_KEY, await self._read())
            self._shared = (link.generation, count)

    async def download(self, own: Catalog, *, record_count: int) -> Catalog | None:
        """Return the archive's catalog if `own` is far behind, and the archive's is ahead of it.

        `record_count` is the number of records in the topic. The snapshot may come from a clone of
        this cluster, so the caller must compare it with the topic.
        """
        if not _is_many((record_count - own.record_count) // DOWNLOAD_FACTOR, own):
            return None
        try:
            async with asyncio.timeout(DOWNLOAD_MS_MAX / 1000):
                content = await get_limited(self._store, SNAPSHOT_KEY, CLUSTER_BYTES_MAX)
            found = await in_slices(Catalog.from_snapshot(content))
        except ObjectMissing:
            return None
        except (StoreError, TimeoutError, ValueError) as error:
            logger.warning(
                "reading more of %s, because %s in the archive can't be used: %s",
                REMOTE_METADATA_TOPIC,
                SNAPSHOT_KEY,
                str(error) or "it is late",
            )
            return None
        is_ahead = found.topic_id == own.topic_id and found.record_count > own.record_count
        return found if is_ahead else None


def _is_many(record_count: int, catalog: Catalog) -> bool:
    return (
        record_count >= RECORDS_MIN
        and record_count >= sum(len(each.finished) for each in catalog.partitions.values()) // 10
    )
