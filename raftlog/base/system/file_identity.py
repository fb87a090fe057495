"""Tells whether a path still names a file that this process has open."""

from __future__ import annotations

import contextlib
import errno
import os
from typing import Final

from raftlog.base.system.files import native_path

# NFS answers ESTALE if another machine has removed a directory of the path.
_GONE: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ESTALE})


class FileIdentity:
    """The identity of a file that was just opened. The caller keeps the descriptor open.

    The system then can't give the file's number to another file.
    """

    def __init__(self, path: str | os.PathLike[str], fd: int) -> None:
        self._path = native_path(path)
        self._fd = fd
        # Some Pythons for Windows number a file differently by its path and by its descriptor.
        self._by_path: os.stat_result | None = None
        with contextlib.suppress(OSError):
            self._by_path = os.stat(self._path)

    def is_in_place(self) -> bool:
        """Return False if the file or a directory above it was removed, renamed or replaced.

        An error of the disk is no proof of that. The next read or write reports it.
        """
        try:
            found = os.stat(self._path)
            if self._by_path is not None and os.path.samestat(found, self._by_path):
                return True
            # Some network drives renumber their files, also the open ones.
            return os.path.samestat(found, os.fstat(self._fd))
        except OSError as error:
            return error.errno not in _GONE and not self._is_removed()

    def _is_removed(self) -> bool:
        """Windows may deny access to a removed file, which keeps its name while it is open."""
        try:
            return os.fstat(self._fd).st_nlink == 0
        except OSError:
            return False
