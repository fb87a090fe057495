"""Writes a file of a directory store atomically: readers see all of it, or none of it.

1. The content is written to a *draft*, a file with a random name in the folder `.raftlog-drafts`.
2. The draft is synced.
3. It is renamed to its key. If an existing object must stay, it is hard-linked instead, which
   fails if the key exists.
4. Each folder on the path to the key is synced.

A crash before step 3 leaves only a draft, which a later write removes after a day. Every function
here blocks.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import shutil
import threading
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, Final

from raftlog.base.environment import Buffer
from raftlog.base.system.files import open_file, patiently, sync_directory, sync_file
from raftlog.base.system.permissions import inherit_owner

DRAFTS: Final = ".raftlog-drafts"  # The folder in the root.
ABANDONED_S: Final = 24 * 3600  # A draft that was not written to for so long was left by a crash.
UNSYNCED_BYTES_MAX: Final = 32 * 2**20  # This keeps each sync short on a slow drive.
TRIES_MAX: Final = 20  # Another machine may remove an empty folder just before it is used.

_UNSUPPORTED: Final = frozenset({errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP})


class Draft:
    """A temporary file that becomes the object `key` when it is published.

    After a cancellation, `discard` may be called while another thread is still in another method.
    """

    def __init__(self, root: Path, key: str) -> None:
        self._root = root
        self._key = key
        self._path = root / DRAFTS / uuid.uuid4().hex
        self._lock = threading.Lock()
        self._file: BinaryIO | None = None
        self._is_discarded = False
        self._unsynced_bytes = 0

    def _opened(self) -> BinaryIO:
        if self._is_discarded:
            raise OSError(errno.ECANCELED, "the write was given up")
        if self._file is None:
            self._make_folder(self._path.parent)
            self._file = open(self._path, "xb", opener=open_file)  # noqa: SIM115 - `discard` closes it.
            inherit_owner(self._path)
        return self._file

    def write(self, part: Buffer) -> None:
        with self._lock:
            self._unsynced_bytes += self._opened().write(part)
            if self._unsynced_bytes >= UNSYNCED_BYTES_MAX:
                self._sync()

    def _sync(self) -> None:
        file = self._opened()
        file.flush()
        sync_file(file.fileno())
        self._unsynced_bytes = 0

    def remove_abandoned(self) -> None:
        """Remove the drafts that crashes have left.

        Their age is measured by the drive's clock, which all machines share.
        """
        with self._lock, contextlib.suppress(OSError):
            now_s = os.fstat(self._opened().fileno()).st_mtime
            for path in self._path.parent.iterdir():
                with contextlib.suppress(OSError):
                    if now_s - path.lstat().st_mtime > ABANDONED_S:
                        if path.is_dir():
                            shutil.rmtree(path)
                        else:
                            path.unlink()

    def publish(self, *, replaces: bool) -> bool:
        """Give the file its name, durably.

        Return False if that name exists and is not to be replaced.
        """
        with self._lock:
            self._sync()
            self._opened().close()
            target = self._root / self._key
            is_placed = self._place(target, self._replace if replaces else self._link)
            # Sync all parents: another writer may have created one and not synced it yet.
            for folder in Path(self._key).parents:
                sync_folder(self._root / folder)
        self.discard()
        return is_placed

    def discard(self) -> None:
        with self._lock:
            self._is_discarded = True
            if self._file is not None:
                with contextlib.suppress(OSError):
                    self._file.close()
                with contextlib.suppress(OSError):
                    patiently(self._path.unlink)

    def _make_folder(self, folder: Path) -> None:
        if folder != self._root and not folder.is_dir():
            self._make_folder(folder.parent)
            with contextlib.suppress(FileExistsError):
                folder.mkdir(0o700)
                inherit_owner(folder)

    def _place(self, target: Path, move: Callable[[Path], bool]) -> bool:
        """Create the target's folder and call `move`. Retry if the folder disappears meanwhile."""
        for _ in range(TRIES_MAX):
            with contextlib.suppress(FileNotFoundError):
                self._make_folder(target.parent)
                return move(target)
        raise OSError(errno.ENOENT, "its draft or its folder was removed during the write")

    def _replace(self, target: Path) -> bool:
        patiently(os.replace, self._path, target)
        return True

    def _link(self, target: Path) -> bool:
        try:
            patiently(os.link, self._path, target)
        except FileExistsError:
            return False
        except OSError as error:
            if error.errno not in (errno.EPERM, *_UNSUPPORTED):
                raise
            return self._move_in_turn(target)
        return True

    def _move_in_turn(self, target: Path) -> bool:
        """Move the draft to `target` unless that exists, on a drive without hard links.

        Return True if this draft has become the target.

        The folder `turn` works as a lock for the key. Each writer puts its draft into its own
        folder, and tries to rename that folder to `turn`. The rename fails while `turn` contains a
        file, so only one draft at a time is in there, and only that draft may become the target.
        Any writer may move it to the target, so a writer that crashes during its turn blocks no
        other.
        """
        name = self._path.name
        own = self._path.with_suffix(".own")
        turn = self._path.with_name(hashlib.sha256(self._key.encode()).hexdigest())
        self._make_folder(own)
        patiently(os.rename, self._path, own / name)
        try:
            for _ in range(TRIES_MAX):
                with contextlib.suppress(OSError):  # Windows does not even replace an empty folder.
                    turn.rmdir()
                with contextlib.suppress(OSError):
                    own.rename(turn)
                with contextlib.suppress(FileNotFoundError, FileExistsError):
                    self._make_folder(target.parent)
                    for draft in list(turn.iterdir()):
                        if not _exists(target):
                            patiently(os.rename, draft, target)
                if _exists(target):
                    # This draft has won if it is in neither folder any more.
                    return not _exists(own / name) and not _exists(turn / name)
            raise OSError(errno.EBUSY, "the drive has no hard links, and renaming failed, too")
        finally:
            for remove in ((own / name).unlink, (turn / name).unlink, own.rmdir, turn.rmdir):
                with contextlib.suppress(OSError):
                    remove()


def _exists(path: Path) -> bool:
    """Unlike `Path.exists`, this raises every error of the drive."""
    try:
        path.lstat()
    except FileNotFoundError:
        return False
    return True


def sync_folder(folder: Path) -> None:
    """Sync the names in a folder, if it is still there.

    Some network drives refuse this, because their server does it.
    """
    try:
        sync_directory(folder)
    except OSError as error:
        if error.errno not in (errno.ENOENT, *_UNSUPPORTED):
            raise
