"""The files of one machine. Each directory at the root is the mount point of a disk."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from raftlog.testing.simulation.memory_files import MemoryFiles, _Inode


@dataclass(frozen=True, slots=True)
class Disk:
    """The content of a disk. Paths start at its mount point."""

    files: dict[str, bytes] = field(default_factory=dict)
    modified_ms: dict[str, int] = field(default_factory=dict)
    directories: frozenset[str] = frozenset()


class Mounts(MemoryFiles):
    def copy(self, mount: str) -> Disk:
        """Return what is on a disk now, also what is not synced."""
        prefix = mount + "/"
        inodes = {
            path.removeprefix(prefix): inode
            for path, inode in self._names.items()
            if path.startswith(prefix)
        }
        return Disk(
            {path: bytes(inode.content) for path, inode in inodes.items()},
            {path: inode.modified_ms for path, inode in inodes.items()},
            frozenset(
                path.removeprefix(prefix) for path in self._directories if path.startswith(prefix)
            ),
        )

    def exchange(self, mount: str, disk: Disk) -> Disk:
        """Mount `disk` in place of the present one, which is returned. No process may run."""
        former = self.copy(mount)
        prefix = mount + "/"
        for path in former.files:
            self._set_name(prefix + path, None)
        for path, content in disk.files.items():
            inode = _Inode()
            inode.content = bytearray(content)
            inode.durable = bytearray(content)
            inode.modified_ms = disk.modified_ms[path]
            self._set_name(prefix + path, inode)
        self._directories = {path for path in self._directories if not path.startswith(prefix)}
        self._directories |= {mount, *(prefix + path for path in disk.directories)}
        # Faults strike the node, not the operator.
        hook = self.on_operation
        self.on_operation = None
        self.sync_directory(mount)
        self.on_operation = hook
        return former


def _ignoring_case(method: Callable[..., Any], *, paths: int = 1) -> Callable[..., Any]:
    def call(self: CaselessMounts, *args: Any, **options: Any) -> Any:
        return method(self, *map(self.spelled, args[:paths]), *args[paths:], **options)

    return call


class CaselessMounts(Mounts):
    """Ignores case, as macOS and Windows do.

    A directory keeps the spelling that it was created with, and is found under any other.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        # Of the entries of the mount points. Below them, all names are in lower case anyway.
        self._spellings: dict[str, str] = {}

    def spelled(self, path: str) -> str:
        entry = "/".join(path.split("/")[:3])
        known = self._spellings.setdefault(entry.lower(), entry)
        if known != entry and not super().exists(known):
            known = self._spellings[entry.lower()] = entry
        return known + path[len(entry) :]

    def exchange(self, mount: str, disk: Disk) -> Disk:
        former = super().exchange(mount, disk)
        self._spellings |= {
            f"{mount}/{name}".lower(): f"{mount}/{name}" for name in self.list(mount)
        }
        return former

    open = _ignoring_case(Mounts.open)
    exists = _ignoring_case(Mounts.exists)
    list = _ignoring_case(Mounts.list)
    make_directory = _ignoring_case(Mounts.make_directory)
    rename = _ignoring_case(Mounts.rename, paths=2)
    remove = _ignoring_case(Mounts.remove)
    remove_tree = _ignoring_case(Mounts.remove_tree)
    sync_directory = _ignoring_case(Mounts.sync_directory)
    read = _ignoring_case(Mounts.read)
    modified_ms = _ignoring_case(Mounts.modified_ms)
    set_modified_ms = _ignoring_case(Mounts.set_modified_ms)
    replace = _ignoring_case(Mounts.replace)
