"""Knows what the moments in the archive still need. Deletions from the archive ask here first.

Start offsets and the stamps of heads only grow. So if everything from the oldest moment on is kept,
each later moment has what it needs.

When in doubt, a broker keeps too much. This happens if it has not yet learned that the oldest
moment was deleted, if it knows no moment, or if a partition is newer than that moment.

`--free` follows the same rule, with one exception for a full store: see `freeing.py`.
"""

from __future__ import annotations

from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.core.archive import state
from raftlog.core.archive.backups import Stamp
from raftlog.core.archive.moments import Cut, MomentId, has_moments
from raftlog.core.archive.segments import ArchiveName
from raftlog.environment import ObjectStore
from raftlog.ids import Offset, TopicId
from raftlog.storage.archive.archived_moments import read_moment


class History:
    """This broker's knowledge of the moments.

    `oldest` is the oldest moment that is kept. `newest` is the last one that the archive
    coordinator has announced to this broker.
    """

    def __init__(self, store: ObjectStore, metadata: MetadataFollower) -> None:
        self.oldest: MomentId | None = None
        self.newest: MomentId | None = None
        self.holder = ""  # On the archive coordinator: what delays the next moment.
        self._store = store
        self._metadata = metadata
        self._is_on = False
        self._checked_offset: Offset | None = None  # Of the image that `_is_on` is from.
        self._metadata_offset: Offset = 0  # Of the oldest moment.
        self._cuts: dict[tuple[TopicId, int], Cut] = {}

    @property
    def is_on(self) -> bool:
        """False while a broker of an earlier release is registered.

        Then there are no moments, and nothing is kept for them.
        """
        image = self._metadata.image
        # The result is cached, because it is needed for each partition.
        if self._checked_offset != image.offset:
            self._is_on = has_moments(image)
            self._checked_offset = image.offset
        return self._is_on

    async def begin_at(self, oldest: MomentId) -> None:
        """Keep only what this moment and the later ones need. Raises StoreError."""
        if oldest != self.oldest:
            moment = await read_moment(self._store, oldest)
            self.oldest = oldest
            self._metadata_offset = moment.metadata_offset
            self._cuts = moment.cuts_by_partition()

    def _cut(self, name: ArchiveName) -> Cut | None:
        return self._cuts.get((name.topic_id, name.partition))

    def has_cut(self, name: ArchiveName) -> bool:
        """Return True if the oldest moment has a partition."""
        return self._cut(name) is not None

    def needed_start(self, name: ArchiveName, start_offset: Offset) -> Offset:
        """Return the first offset that is needed of a log that now begins at `start_offset`."""
        if not self.is_on:
            return start_offset
        cut = self._cut(name)
        return 0 if cut is None else min(start_offset, cut.start_offset)

    def needs_segments(self, untiered_from: MomentId | None) -> bool:
        """Return True if a moment may need the remote segments of a partition.

        `untiered_from` is the first moment from which the partition is not tiered, if that is
        known.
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
        """Return True if a moment may need the backup of a partition that gets no new heads.

        If `newest` was written after the oldest moment, a later moment may rely on it.
        """
        cut = self._cut(name)
        return self.is_on and (cut is None or cut.is_copied or cut.head != newest)

    def needs_topic(self, deletion: state.Stamp) -> bool:
        """Return True if a moment may be from before the deletion of a topic."""
        return self.begins_before(deletion)

    def begins_before(self, stamp: state.Stamp) -> bool:
        """Return True if a moment may have older metadata than this stamp names."""
        if not self.is_on:
            return False
        if self.oldest is None:
            return True
        return (self.oldest.generation, self._metadata_offset) < (stamp.generation, stamp.offset)
