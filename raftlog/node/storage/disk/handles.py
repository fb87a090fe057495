"""Limits the number of open files, so that thousands of segments share a few hundred descriptors.

`OpenFiles` evicts with the second-chance algorithm instead of least-recently-used, because then a
use costs only one attribute assignment on the data path.
"""

from __future__ import annotations

from collections import deque
from typing import Final, Protocol

from raftlog.base.environment import File, Files
from raftlog.base.system import descriptors
from raftlog.node.storage.disk.spare_descriptors import SPARE

# Three nodes in one process stay below the usual soft limit of 1,024, sockets included.
OPEN_FILES_MAX: Final = 256


def open_files_max() -> int:
    return min(OPEN_FILES_MAX, descriptors.limit() // 4)


class Holder(Protocol):
    """An object that keeps one file open until it is told to release it, such as a segment."""

    used: bool  # Set at each use.

    def release(self) -> None:
        """Close the file; the next use opens it again."""

    def path(self) -> str: ...


class OpenFiles:
    """Opens files for holders. At `files_max`, it first closes one that was not used lately."""

    def __init__(self, files: Files, *, files_max: int | None = None) -> None:
        if files_max is None:
            files_max = open_files_max()
        assert files_max > 0
        self.files = files
        self._files_max = files_max
        self._holders: deque[Holder] = deque()

    def __len__(self) -> int:
        return len(self._holders)

    def open(self, path: str, holder: Holder, *, create: bool = False) -> File:
        """Open a file for `holder`, and close others if necessary. Raises StorageError."""
        # While descriptors are short, fewer files stay open.
        while len(self._holders) >= self._files_max or (self._holders and not SPARE.refill()):
            oldest = self._holders.popleft()
            if oldest.used:
                oldest.used = False
                self._holders.append(oldest)
            else:
                oldest.release()
        # Open only after closing: the process may have had no descriptor left.
        file = self.files.open(path, create=create)
        self._holders.append(holder)
        return file

    def forget(self, holder: Holder) -> None:
        """Stop tracking a holder that closes its file itself."""
        self._holders.remove(holder)

    def close_in(self, directory: str) -> None:
        """Close the files in a directory, also those that a late read has opened again."""
        prefix = f"{directory}/"
        inside = [holder for holder in self._holders if holder.path().startswith(prefix)]
        for holder in inside:
            self.forget(holder)
            holder.release()


class PartitionDirectory:
    """The directory of one log, shared by all parts of that log.

    The directory may be renamed while the log is open. Then `path` is updated.
    """

    __slots__ = ("files", "handles", "path")

    def __init__(self, handles: OpenFiles, path: str) -> None:
        self.handles = handles
        self.files = handles.files
        self.path = path

    def __str__(self) -> str:
        return self.path

    @property
    def parent(self) -> str:
        return self.path.rpartition("/")[0] or "."

    def file(self, name: str) -> str:
        """Return the path of a file in it."""
        return f"{self.path}/{name}"

    def names(self) -> list[str]:
        return self.files.list(self.path)

    def remove(self, name: str) -> None:
        self.files.remove(self.file(name))

    def sync(self) -> None:
        """Sync the directory, so that the names of its files are durable. Blocks."""
        self.files.sync_directory(self.path)

    async def sync_later(self) -> None:
        await self.files.sync_directory_later(self.path)
