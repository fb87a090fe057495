"""Tells a log that the node has removed from one that has vanished, after a crash.

The node renames a log first, and the checkpoint drops it later. Between the two steps, only the
renamed directory explains why the log is missing.

Invariant: that evidence stays until the checkpoint is written. Before then, the directory of a
deleted log is not removed, and a log that was set aside gets no description.

A stray log stays until the operator removes it. So it explains only a checkpoint entry that has its
own topic id.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_UUID, TopicId, TopicPartition
from raftlog.node.storage.directories import set_aside_logs
from raftlog.node.storage.directories.directory_names import (
    DELETED_SUFFIX,
    STRAY_SUFFIX,
    unused_stem,
)
from raftlog.node.storage.side_files import checkpoints


class RemovedLogs:
    """The logs that have a renamed directory among the given names of a log directory."""

    def __init__(
        self,
        files: Files,
        directory: str,
        names: Iterable[str],
        *,
        tags: Mapping[TopicPartition, str] = checkpoints.NO_TAGS,
    ) -> None:
        """`tags` are the topic tags of the entries in the checkpoint of the recovery points."""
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
            # Once it has a description, the checkpoint has dropped this log. It may then stay for
            # weeks next to a new log with the same name.
            return not self._files.exists(f"{path}/{set_aside_logs.DESCRIPTION}")
        return checkpoints.tag_of(self._topic_id_in(path)) == self._tags.get(name, "")

    def _topic_id_in(self, path: str) -> TopicId:
        file = f"{path}/{checkpoints.PARTITION_METADATA}"
        try:
            return checkpoints.read(self._files, file, checkpoints.parse_partition_metadata)
        except StorageError:
            return NO_UUID
