"""Tells a log that the node has removed from one that has vanished, after a crash.

The node renames a log first, and the checkpoint drops it later. Between the two, only the renamed
directory explains why the log is missing. So its files are not deleted, and records that were set
aside are not described, before the checkpoint is written.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftlog.environment import Files
from raftlog.ids import TopicPartition
from raftlog.storage import aside
from raftlog.storage.directory_names import DELETED_SUFFIX, STRAY_SUFFIX, unused_stem


class RemovedLogs:
    """The logs for which there is a renamed directory among these names in a log directory."""

    def __init__(self, files: Files, directory: str, names: Iterable[str]) -> None:
        renamed = (name for name in names if _is_evidence(files, f"{directory}/{name}"))
        self._stems = {name.rpartition(".")[0] for name in renamed}

    def __contains__(self, name: TopicPartition) -> bool:
        if not self._stems:
            return False
        # The name of a long topic is cut in a renamed directory.
        stems = (str(name), unused_stem(name, DELETED_SUFFIX), aside.stem_for(name))
        return not self._stems.isdisjoint(stems)


def _is_evidence(files: Files, path: str) -> bool:
    if not path.endswith((DELETED_SUFFIX, STRAY_SUFFIX)):
        return False
    # Described records may stay for weeks beside a log with the same name.
    return not (aside.is_aside(path) and files.exists(f"{path}/{aside.DESCRIPTION}"))
