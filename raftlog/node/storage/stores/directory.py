"""An object store in a directory, such as a network drive.

Each object is a file that only its owner can read.

File systems allow names of 255 bytes, and the folder of a topic may need 272. Such a name becomes
two nested folders: its first 200 characters with a `+`, and the rest. No topic has a `+` in its
name. Callers see only the keys.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import sys
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from raftlog.base.environment import Buffer, StoredObject
from raftlog.base.errors import ObjectMissing, ObjectUnreadable, StoreError, StoreFull
from raftlog.base.system.files import native_path, open_file, patiently
from raftlog.node.storage.stores.drafts import DRAFTS, Draft, sync_folder
from raftlog.node.storage.stores.keys import checked_key, checked_prefix
from raftlog.node.storage.stores.threads import Threads

KEYS_PER_SLICE: Final = 200
TIDY_INTERVAL_S: Final = 3600

# Drives and file managers make these. Other names that begin with a dot are listed, because the
# name of a topic may do so.
_OTHER_FOLDERS: Final = frozenset(
    {
        DRAFTS,
        "lost+found",
        "System Volume Information",
        "$RECYCLE.BIN",
        "#recycle",
        "@eaDir",
        ".snapshot",
        ".zfs",
        ".Trashes",
        ".fseventsd",
    }
)
_OTHER_FILES: Final = ("._", ".DS_Store", ".nfs", ".smb", "Thumbs.db", "desktop.ini")
_NO_ROOM: Final = (errno.ENOSPC, errno.EDQUOT)
_BAD_BLOCK: Final = (errno.EIO, errno.EBADMSG)  # The second is a wrong checksum of the file system.
# Matches the first 200 characters of a name that has more than 255.
_LONG_NAME: Final = re.compile(r"(?<![^/])[^/]{200}(?=[^/]{56})")
_SPLIT_NAME: Final = re.compile(r"(?<![^/])([^/]{200})\+/")


class DirectoryStore:
    """An `environment.ObjectStore` in a directory, which must exist.

    The store never creates its root, because a missing root may be a drive that is not mounted.
    """

    def __init__(self, root: str) -> None:
        self._name = root
        self._root = Path(native_path(root))
        self._threads = Threads()
        # When abandoned drafts are next looked for, by the clock of the event loop.
        self._tidy_s = 0.0

    async def _run[Result](self, key: str, action: Callable[[], Result]) -> Result:
        """Run `action` in a thread, and translate its errors into StoreError."""
        try:
            return await self._threads.run(partial(self._in_root, action))
        except OSError as error:
            if error.errno in _NO_ROOM:
                raise StoreFull(f"the archive {self._name} is full: {error.strerror}") from None
            hint = ""
            if isinstance(error, PermissionError):
                hint = "; only the user of the brokers has access to an archive's files"
            raise StoreError(
                f"{os.path.join(self._name, key)}: {error.strerror or error}{hint}"
            ) from None
        except UnicodeError:
            fix = "set PYTHONUTF8=1, or a locale with UTF-8"
            raise StoreError(
                f"the path {self._name!a} does not fit the encoding {sys.getfilesystemencoding()} "
                f"of this process: {fix}"
            ) from None

    def _in_root[Result](self, action: Callable[[], Result]) -> Result:
        """Run `action`, and then raise StoreError if the root is gone.

        Otherwise an unmounted drive would look like an archive without objects.
        """
        try:
            return action()
        finally:
            try:
                os.stat(os.path.join(self._root, ""))
            except FileNotFoundError, NotADirectoryError:
                raise StoreError(
                    f"the directory {self._name} does not exist; if it is on a drive, mount that"
                ) from None

    async def _write(self, key: str, parts: AsyncIterable[Buffer], *, replaces: bool) -> bool:
        draft = Draft(self._root, _path_of(checked_key(key)))
        try:
            now_s = asyncio.get_running_loop().time()
            if now_s >= self._tidy_s:
                self._tidy_s = now_s + TIDY_INTERVAL_S
                await self._run(key, draft.remove_abandoned)
            async for part in parts:
                await self._run(key, partial(draft.write, part))
            return await self._run(key, partial(draft.publish, replaces=replaces))
        except BaseException:
            # Do not wait for the cleanup: the drive may hang.
            self._threads.begin(draft.discard)
            raise

    async def put(self, key: str, content: Buffer) -> None:
        await self._write(key, _one(content), replaces=True)

    async def put_parts(self, key: str, parts: Callable[[], AsyncIterable[Buffer]]) -> None:
        await self._write(key, parts(), replaces=True)

    async def create(self, key: str, content: Buffer) -> bool:
        return await self._write(key, _one(content), replaces=False)

    async def _read[Result](self, key: str, read: Callable[[BinaryIO, int], Result]) -> Result:
        """Call `read` with the open file and its size.

        Even `size` opens the file: that makes a network drive ask its server instead of its cache.
        """

        def open_and_read() -> Result:
            try:
                path = self._root / _path_of(checked_key(key))
                with patiently(lambda: open(path, "rb", opener=open_file)) as file:
                    return read(file, os.fstat(file.fileno()).st_size)
            except FileNotFoundError, NotADirectoryError, IsADirectoryError:
                raise ObjectMissing(
                    f"{os.path.join(self._name, _path_of(key))} is missing"
                ) from None
            except OSError as error:
                if error.errno not in _BAD_BLOCK:
                    raise
                raise ObjectUnreadable(
                    f"{os.path.join(self._name, key)}: {error.strerror}"
                ) from None

        return await self._run(key, open_and_read)

    async def get(self, key: str, *, start: int = 0, end: int | None = None) -> Buffer:
        def read(file: BinaryIO, size_bytes: int) -> bytes:
            file.seek(start)
            stop = size_bytes if end is None else min(end, size_bytes)
            return file.read(max(0, stop - start))

        return await self._read(key, read)

    async def size(self, key: str) -> int:
        return await self._read(key, lambda _, size_bytes: size_bytes)

    async def list(self, prefix: str) -> AsyncIterator[StoredObject]:
        checked_prefix(prefix)
        folders = [_path_of(prefix)]
        while folders:
            folder = folders.pop()
            own_prefix = _SPLIT_NAME.sub(r"\1", folder)
            entries = await self._run(folder, partial(_entries, self._root / folder))
            for number, (name, size_bytes) in enumerate(entries, 1):
                if number % KEYS_PER_SLICE == 0:
                    await asyncio.sleep(0)
                if size_bytes is None:
                    folders.append(f"{folder}{name}/")
                else:
                    yield StoredObject(own_prefix + name, size_bytes)

    async def delete(self, keys: Sequence[str]) -> None:
        for start in range(0, len(keys), KEYS_PER_SLICE):
            await self._run("", partial(self._delete, keys[start : start + KEYS_PER_SLICE]))

    def _delete(self, keys: Sequence[str]) -> None:
        """Delete files durably, and then the folders that have become empty."""
        paths = [self._root / _path_of(checked_key(key)) for key in keys]
        for path in paths:
            with contextlib.suppress(FileNotFoundError):
                patiently(path.unlink)
        for folder in dict.fromkeys(path.parent for path in paths):
            sync_folder(folder)
            with contextlib.suppress(OSError):
                # `rmdir` fails at the first folder that is not empty, which ends the loop.
                while folder != self._root:
                    folder.rmdir()
                    folder = folder.parent

    async def close(self) -> None:
        self._threads.close()


def _path_of(key: str) -> str:
    return _LONG_NAME.sub(r"\g<0>+/", key)


async def _one(content: Buffer) -> AsyncIterator[Buffer]:
    yield content


def _entries(folder: Path) -> list[tuple[str, int | None]]:
    """Return the names in a folder, each with its size, or with None for a folder."""
    found: list[tuple[str, int | None]] = []
    with contextlib.suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):
                if entry.is_dir():
                    if entry.name not in _OTHER_FOLDERS:
                        found.append((entry.name, None))
                elif not entry.name.startswith(_OTHER_FILES):
                    found.append((entry.name, entry.stat().st_size))
    return found
