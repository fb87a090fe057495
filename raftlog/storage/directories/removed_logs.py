"""Tells a log that the node has removed from one that has vanished, after a crash.

The node renames a log first, and the checkpoint drops it later. Between the two, only the renamed
directory explains why the log is missing. So its files are not deleted, and records that were set
aside are not described, before the checkpoint is written. A stray log stays until somebody removes
it, so it explains only the checkpoint's entry with its own topic id.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from raftlog.environment import Files
from raftlog.errors import StorageError
from raftlog.ids import NO_UUID, TopicId, TopicPartition
from raftlog.storage.directories import set_aside_logs
from raftlog.storage.directories.directory_names import DELETED_SUFFIX, STRAY_SUFFIX, unused_stem
from raftlog.storage.side_files import checkpoints


class RemovedLogs:
    """The logs for which there is a renamed directory among these names in a log directory."""

    def __init__(
        self,
        files: Files,
        directory: str,
        names: Iterable[str],
        *,
        tags: Mapping[TopicPartition, str] = checkpoints.NO_TAGS,
    ) -> None:
        """`tags` are those of the recovery points in the checkpoint."""
        self._files = files
        self._tags = tags
        self._paths_by_stem: dict[str, list[str]] = defaultdict(list)
        for name in names:
            if name.endswith((DELETED_SUFFIX, STRAY_SUFFIX)):
                stem = name.rpartition(".")[0]
                self._paths_by_stem[stem].append(f"{directory}/{name}")

    def __contains__(self, name: TopicPartition) -> bool:
        if not self._paths_by_stem:
            return False
        # The name of a long topic is cut in a renamed directory.
        stems = {str(name), unused_stem(name, DELETED_SUFFIX), set_aside_logs.stem_for(name)}
        paths = (path for stem in stems for path in self._paths_by_stem.get(stem, ()))
        return any(self._explains(path, name) for path in paths)

    def _explains(self, path: str, name: TopicPartition) -> bool:
        if path.endswith(DELETED_SUFFIX):
            return True
        if set_aside_logs.is_aside(path):
            # Described records may stay for weeks beside a log with the same name.
            return not self._files.exists(f"{path}/{set_aside_logs.DESCRIPTION}")
        return checkpoints.tag_of(self._topic_id_in(path)) == self._tags.get(name, "")

    def _topic_id_in(self, path: str) -> TopicId:
        file = f"{path}/{checkpoints.PARTITION_METADATA}"
        try:
            return checkpoints.read(self._files, file, checkpoints.parse_partition_metadata)
        except StorageError:
            return NO_UUID
