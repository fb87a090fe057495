"""Knows what the restore points still need. Deletions from the archive ask here first.

Start offsets and the stamps of heads only grow. So if everything from the oldest restore point on
is kept, each later restore point has what it needs.

When in doubt, a broker keeps too much. This happens if it has not yet learned that the oldest
restore point was deleted, if it knows no restore point, or if a partition is newer than that
restore point.

`--free` follows the same rule, with one exception for a full store: see `freeing.py`.
"""

from __future__ import annotations

from raftlog.base.environment import ObjectStore
from raftlog.base.ids import Offset, TopicId
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.archive import state
from raftlog.node.core.archive.backups import Stamp
from raftlog.node.core.archive.restore_points import Cut, RestorePointId, has_restore_points
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.storage.archive.archived_restore_points import read_restore_point


class History:
    """This broker's knowledge of the restore points.

    `oldest` is the oldest restore point that is kept. `newest` is the last one that the archive
    coordinator has announced to this broker.
    """

    def __init__(self, store: ObjectStore, metadata: MetadataFollower) -> None:
        self.oldest: RestorePointId | None = None
        self.newest: RestorePointId | None = None
        self.holder = ""  # On the archive coordinator: what delays the next restore point.
        self._store = store
        self._metadata = metadata
        self._is_on = False
        self._checked_offset: Offset | None = None  # Of the image that `_is_on` is from.
        self._metadata_offset: Offset = 0  # The metadata offset of the oldest restore point.
        self._cuts: dict[tuple[TopicId, int], Cut] = {}

    @property
    def is_on(self) -> bool:
        """False while a broker of an earlier release is registered.

        Then there are no restore points, and nothing is kept for them.
        """
        image = self._metadata.image
        # The result is cached, because it is needed for each partition.
        if self._checked_offset != image.offset:
            self._is_on = has_restore_points(image)
            self._checked_offset = image.offset
        return self._is_on

    async def begin_at(self, oldest: RestorePointId) -> None:
        """Keep only what this restore point and the later ones need. Raises StoreError."""
        if oldest != self.oldest:
            restore_point = await read_restore_point(self._store, oldest)
            self.oldest = oldest
            self._metadata_offset = restore_point.metadata_offset
            self._cuts = restore_point.cuts_by_partition()

    def _cut(self, name: ArchiveName) -> Cut | None:
        return self._cuts.get((name.topic_id, name.partition))

    def has_cut(self, name: ArchiveName) -> bool:
        """Return True if the oldest restore point has a partition."""
        return self._cut(name) is not None

    def needed_start(self, name: ArchiveName, start_offset: Offset) -> Offset:
        """Return the first offset that is needed of a log that now begins at `start_offset`."""
        if not self.is_on:
            return start_offset
        cut = self._cut(name)
        return 0 if cut is None else min(start_offset, cut.start_offset)

    def needs_segments(self, untiered_from: RestorePointId | None) -> bool:
        """Return True if a restore point may need the remote segments of a partition.

        `untiered_from` is the first restore point from which the partition is not tiered, if that
        is known.
        """
        if not self.is_on:
            return False
        return untiered_from is None or self.oldest is None or self.oldest < untiered_from

    def first_needed_head(self, name: ArchiveName, newest: Stamp) -> Stamp | None:
        """Return the stamp of the oldest head of a backup that is needed, or None if all are."""
        if not self.is_on:
            return newest
        cut = self._cut(name)
        return None if cut is None or cut.head is None else min(cut.head, newest)

    def needs_backup(self, name: ArchiveName, newest: Stamp | None) -> bool:
        """Return True if a restore point may need the backup of a partition that gets no new heads.

        If `newest` was written after the oldest restore point, a later restore point may rely on
        it.
        """
        cut = self._cut(name)
        return self.is_on and (cut is None or cut.is_copied or cut.head != newest)

    def needs_topic(self, deletion: state.Stamp) -> bool:
        """Return True if a restore point may be from before the deletion of a topic."""
        return self.begins_before(deletion)

    def begins_before(self, stamp: state.Stamp) -> bool:
        """Return True if a restore point may have older metadata than this stamp names."""
        if not self.is_on:
            return False
        if self.oldest is None:
            return True
        return (self.oldest.generation, self._metadata_offset) < (stamp.generation, stamp.offset)
