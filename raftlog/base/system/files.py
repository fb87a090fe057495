"""File operations that work the same on every system.

On Linux, the functions of the data path are those of `os` themselves.

open_file(path, flags)          Like `os.open`, in binary mode; also an `opener` for `open`. Only
                                the owner can read a file that it creates, so every secret is
                                written through it. It needs no `native_path`, and the open file
                                can be renamed or removed.
native_path(path)               The spelling for `os` and `shutil`. Windows needs it for long paths
                                and for names like `aux.events-0`.
absolute_path(path)             Like `os.path.abspath`, also for such names.
pread, pwritev, truncate        As in `os`. They do not use the file's position.
pread_cached                    Reads into one buffer without waiting for the disk: `preadv` with
                                READ_CACHED. None if the system can't.
duplicate(fd)                   Another descriptor of the same file, for use in a thread.
sync_data(fd), sync_file(fd)    Flush a file to disk, including the drive's cache. `sync_data` may
                                skip the file's timestamps.
sync_directory(path)            Flushes the entries of a directory to disk. It does nothing if the
                                file system can't, or if this user may not open the directory.
is_busy(error)                  True if the error may be temporary, because the file is open
                                somewhere. Only Windows has such errors.
is_held(path)                   True if another program has locked a file against renaming and
                                removal by opening it.
"""

from __future__ import annotations

import os
import stat
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, Final

if sys.platform == "win32":
    from raftlog.base.system import windows_files as _system
else:
    from raftlog.base.system import posix_files as _system

open_file = _system.open_file
native_path = _system.native_path
absolute_path = _system.absolute_path
pread = _system.pread
pwritev = _system.pwritev
truncate = _system.truncate
pread_cached = _system.pread_cached
READ_CACHED = _system.READ_CACHED
duplicate = _system.duplicate
sync_data = _system.sync_data
sync_file = _system.sync_file
sync_directory = _system.sync_directory
is_busy = _system.is_busy
is_held = _system.is_held

BUSY_S_MAX: Final = 10.0
_PAUSE_S_MIN: Final = 0.001
_PAUSE_S_MAX: Final = 0.1
_SMALL_FILE_BYTES_MAX: Final = 4096


def patiently[Result](action: Callable[..., Result], *arguments: object) -> Result:
    """Call `action`, and retry with backoff for up to BUSY_S_MAX while its file is busy.

    A virus scanner can keep a file busy, for example. This function blocks.
    """
    waited_s = 0.0
    while True:
        try:
            return action(*arguments)
        except OSError as error:
            if not is_busy(error) or waited_s >= BUSY_S_MAX:
                raise
        pause_s = min(max(waited_s / 2, _PAUSE_S_MIN), _PAUSE_S_MAX)
        time.sleep(pause_s)
        waited_s += pause_s


def copy_file(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> None:
    """Copy a small file, and flush the copy. Only its owner can read it.

    The caller flushes the directory.
    """
    with open(source, "rb") as original, open(target, "wb", opener=open_file) as copy:
        copy.write(original.read())
        copy.flush()
        sync_file(copy.fileno())


def read_and_close(fd: int) -> bytes:
    """Return the content of a file that was just opened, and close it.

    A small file is read without a file object, which would double the system calls. A start reads
    one such file for each segment.
    """
    try:
        content = os.read(fd, _SMALL_FILE_BYTES_MAX)
        if not os.read(fd, 1):
            return content
        with open(fd, "rb", buffering=0, closefd=False) as file:
            file.seek(0)
            return file.read()
    finally:
        os.close(fd)


def can_seek(stream: BinaryIO) -> bool:
    """True if the stream has a size and a position.

    On Windows, `seekable` is also true for a pipe, whose seeks do nothing.
    """
    return stream.seekable() and (
        sys.platform != "win32" or stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    )


def temporary_directories() -> list[Path]:
    """Return the places for temporary files. Those that do not depend on a variable come first."""
    if sys.platform == "win32":
        places = [os.path.expandvars(r"%LOCALAPPDATA%\Temp"), os.environ.get("TEMP", "")]
    else:
        # A container with a read-only file system still has /dev/shm.
        places = ["/tmp", "/dev/shm", os.environ.get("TMPDIR", "")]
    return list(dict.fromkeys(Path(place).resolve() for place in places if os.path.isdir(place)))
