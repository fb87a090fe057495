"""A rotated log file that receives all output of this process."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

from raftlog.base.system.terminal import redirect_output

SIZE_BYTES_MAX: Final = 10 * 1024 * 1024  # At this size, a new file begins.
OLD_FILES_MAX: Final = 4  # From node.log.1, the newest, to node.log.4.
STANDARD_ERROR: Final = 2


class LogFile:
    """The file to which standard output and standard error of this process are redirected.

    So it also has tracebacks, and the last line of a failed start.
    """

    def __init__(self, path: Path, *, size_bytes_max: int = SIZE_BYTES_MAX) -> None:
        """Append all further output to the file. Raises OSError."""
        self._path = path
        self._size_bytes_max = size_bytes_max
        redirect_output(self._path)

    def rotate_if_full(self) -> None:
        """Begin a new file if this one is full, and delete the oldest.

        If that fails, the output continues in the present file.
        """
        with contextlib.suppress(OSError):
            present = os.fstat(STANDARD_ERROR)
            if present.st_size < self._size_bytes_max:
                return
            # If the path is no longer the open file, it was already renamed: only reopen it.
            if self._path.exists() and os.path.samestat(present, self._path.stat()):
                names = [
                    str(self._path),
                    *(f"{self._path}.{number}" for number in range(1, OLD_FILES_MAX + 1)),
                ]
                for number in reversed(range(OLD_FILES_MAX)):
                    with contextlib.suppress(FileNotFoundError):
                        os.replace(names[number], names[number + 1])
            redirect_output(self._path)
