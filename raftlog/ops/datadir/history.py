"""Reads the events of the metadata log from a controller's files, for `raftlog log dump`."""

from __future__ import annotations

import os
from collections.abc import Iterator

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import METADATA_TOPIC, Offset
from raftlog.base.protocol.batches import BatchHeader
from raftlog.base.protocol.history import ClusterEvent, Kind
from raftlog.base.slices import at_once
from raftlog.base.system.files import absolute_path
from raftlog.node.controller.history import Page, load_snapshot, replay_entry
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.quorum.disk.journal import log_names, whole_batches
from raftlog.node.quorum.disk.snapshots import SUFFIX, snapshot_ids
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.segments.segment_files import LOG_SUFFIX


def metadata_log_of(path: str) -> str | None:
    """Return the directory of a segment if it is that of a metadata log."""
    directory, name = os.path.split(absolute_path(path))
    is_metadata = os.path.basename(directory) == f"{METADATA_TOPIC}-0"
    return directory if is_metadata and name.endswith(LOG_SUFFIX) else None


class StoredHistory:
    """Replays the segments in a directory, as far as the caller asks.

    Unlike a running node, the files do not say whether their last entries are committed.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._files = OsFiles()
        self._snapshots = {each.end_offset: each for each in snapshot_ids(self._files, directory)}
        self._entries = self._replay()
        self._last: Page | None = None

    def events_of(self, end_offset: Offset) -> list[ClusterEvent]:
        """Return the events of the entry that ends at this offset. The offsets must ascend.

        An entry has none if damage or a snapshot has removed an entry that it depends on.
        """
        while self._last is None or self._last.image.offset < end_offset:
            self._last = next(self._entries, None)
            if self._last is None:
                return []
        return self._last.events if self._last.image.offset == end_offset else []

    def _replay(self) -> Iterator[Page]:
        image: MetadataImage | None = None
        for header, batch in self._batches():
            try:
                beginning = []
                if image is None or image.offset != header.base_offset:
                    image = self._image_at(header.base_offset)
                    beginning = [
                        ClusterEvent(header.base_offset, header.max_timestamp_ms, Kind.BEGIN)
                    ]
                if image is not None:
                    events, image = at_once(replay_entry(image, header, batch))
                    yield Page(beginning + events, image)
            except RaftlogError:
                image = None  # The dump itself names what is damaged or unknown.

    def _batches(self) -> Iterator[tuple[BatchHeader, memoryview]]:
        for name in log_names(self._files, self._directory):
            yield from whole_batches(memoryview(self._files.read(f"{self._directory}/{name}")))

    def _image_at(self, offset: Offset) -> MetadataImage | None:
        if offset == 0:
            return MetadataImage()
        snapshot = self._snapshots.get(offset)
        if snapshot is None:
            return None
        content = self._files.read(f"{self._directory}/{snapshot}{SUFFIX}")
        return at_once(load_snapshot(content, snapshot))
