"""Files with the rules of Windows, and a virus scanner.

The rules are the strictest ones: no open file can be renamed, replaced or removed, and neither can
a directory with such a file below it. A method that has to wait for the scanner succeeds, as that
of `OsFiles` does after its retries. If it would block, it tells `on_wait`.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final

from raftlog.base.environment import Buffer, File
from raftlog.base.errors import StorageError
from raftlog.base.system import windows_paths
from raftlog.testing.simulation.memory_files import MemoryFile, _Inode
from tests.simulation.cluster.disks import CaselessMounts

# The scanner opens this share of the files that are closed after a write.
SCANNED_SHARE: Final = 0.3
# It holds this share of all other files when a node asks whether they are held.
LOOKED_AT_SHARE: Final = 0.02
SCAN_S_MAX: Final = 0.4
LONG_SCAN_SHARE: Final = 0.02
LONG_SCAN_S: Final = 2.5
THREAD_S: Final = 0.003  # A thread's copy of a descriptor stays open for this long.

PATH_CHARACTERS_MAX: Final = 259
NAME_CHARACTERS_MAX: Final = 255
DEVICE: Final = re.compile(r"(con|prn|aux|nul|com\d|lpt\d)(\..*)?", re.IGNORECASE)
FORBIDDEN: Final = re.compile(r'[<>:"|?*\\]')
IN_USE: Final = "the process cannot access the file because it is being used by another process"


@lru_cache(4096)
def _problem_of(path: str, spell: Callable[[str], str]) -> str | None:
    """Return why Windows refuses a path after `spell` has prepared it, or None."""
    names = path.split("/")
    spelled = spell(f"C:{path}")
    if any(len(name) > NAME_CHARACTERS_MAX or FORBIDDEN.search(name) for name in names):
        return "the syntax of the name is incorrect"
    if spelled.startswith(windows_paths.LITERAL):
        return None
    if len(spelled) > PATH_CHARACTERS_MAX:
        return "the path is too long"
    if any(map(DEVICE.fullmatch, names)):
        return "it names a device"
    return None


class _WindowsFile(MemoryFile):
    _files: WindowsMounts

    def __init__(self, files: WindowsMounts, path: str, inode: _Inode) -> None:
        super().__init__(files, path, inode)
        self._opened: Counter[_Inode] | None = files.opened
        self._is_written = False
        files.opened[inode] += 1

    def write_at(self, offset: int, buffers: Sequence[Buffer]) -> None:
        self._is_written = True
        super().write_at(offset, buffers)

    async def sync_later(self) -> None:
        self._files.in_thread_until_s[self._inode] = self._files.now_s() + THREAD_S
        await super().sync_later()

    def close(self) -> None:
        if self._opened is not None:
            self._opened[self._inode] -= 1
            self._opened = None
            self._files.scan(self._inode, share=SCANNED_SHARE if self._is_written else 0)


class WindowsMounts(CaselessMounts):
    def __init__(
        self,
        *,
        rng: random.Random,
        now_s: Callable[[], float],
        on_wait: Callable[[str, str], object],
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self.now_s = now_s
        self.opened: Counter[_Inode] = Counter()
        self.in_thread_until_s: dict[_Inode, float] = {}
        self._scanned_until_s: dict[_Inode, float] = {}
        self._rng = rng
        self._on_wait = on_wait

    def end_process(self) -> None:
        """Close all files of the node."""
        self.opened = Counter()

    def scan(self, inode: _Inode, *, share: float) -> None:
        """Let the scanner open a file with this probability."""
        if share and self._rng.random() < share:
            self.hold(
                inode,
                LONG_SCAN_S
                if self._rng.random() < LONG_SCAN_SHARE
                else self._rng.uniform(0, SCAN_S_MAX),
            )

    def hold(self, inode: _Inode, for_s: float) -> None:
        self._scanned_until_s[inode] = max(
            self._scanned_until_s.get(inode, 0), self.now_s() + for_s
        )

    def spelled(self, path: str) -> str:
        if problem := _problem_of(path, windows_paths.literal_path):
            raise StorageError(f"can't use {path}: {problem}")
        return super().spelled(path)

    def _at_or_below(self, *paths: str) -> list[_Inode]:
        found = []
        for path in map(self.spelled, paths):
            found += (
                [self._names[path]]
                if path in self._names
                else [inode for name, inode in self._names.items() if name.startswith(f"{path}/")]
            )
        return found

    def _is_scanned(self, inodes: list[_Inode]) -> bool:
        return any(self._scanned_until_s.get(inode, 0) > self.now_s() for inode in inodes)

    def _is_open(self, inodes: list[_Inode]) -> bool:
        return any(self.opened[inode] for inode in inodes)

    def _block(self, operation: str, *paths: str) -> None:
        """The node can't close its own files while it blocks, so it waits for those in vain."""
        inodes = self._at_or_below(*paths)
        if self._is_open(inodes):
            raise StorageError(f"can't {operation} {paths[0]}: {IN_USE}")
        if self._is_scanned(inodes):
            self._on_wait(operation, paths[0])

    def open(self, path: str, *, create: bool = False) -> File:
        super().open(path, create=create)
        path = self.spelled(path)
        return _WindowsFile(self, path, self._names[path])

    def is_held(self, path: str) -> bool:
        inodes = [inode] if (inode := self._names.get(self.spelled(path))) else []
        for inode in inodes:
            self.scan(inode, share=LOOKED_AT_SHARE)
        return self._is_open(inodes) or self._is_scanned(inodes)

    def try_rename(self, source: str, target: str) -> bool:
        inodes = self._at_or_below(source, target)
        if (
            self._is_open(inodes)
            or self._is_scanned(inodes)
            or any(self.in_thread_until_s.get(inode, 0) > self.now_s() for inode in inodes)
        ):
            return False
        self.rename(source, target)
        return True

    def rename(self, source: str, target: str) -> None:
        self._block("rename", source, target)
        if self.spelled(target) not in self._names and self.exists(target):
            # Not even an empty directory can be replaced.
            raise StorageError(f"can't rename {source}: access is denied")
        super().rename(source, target)

    def remove(self, path: str) -> None:
        if self.spelled(path) in self._names:
            self._block("remove", path)
        super().remove(path)

    async def remove_later(self, path: str) -> None:
        inodes = self._at_or_below(path)
        for _ in range(200):
            if not (self._is_open(inodes) or self._is_scanned(inodes)):
                break
            await asyncio.sleep(0.05)
        self.remove(path)

    def remove_tree(self, path: str) -> None:
        self._block("remove", path)
        super().remove_tree(path)

    def replace(self, path: str, content: bytes) -> None:
        if self.spelled(path) in self._names:
            self._block("replace", path)
        super().replace(path, content)
