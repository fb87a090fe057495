"""Nothing changes in a directory that was deleted or replaced, on a real or a simulated disk."""

from __future__ import annotations

import asyncio
import errno
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftlog.base.errors import StorageError
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.disk.guarded_files import GuardedFiles
from raftlog.testing.simulation.memory_files import MemoryFiles


@pytest.mark.parametrize("kind", [OsFiles, MemoryFiles])
def test_each_change_is_refused_in_a_replaced_directory_and_only_there(
    tmp_path: Path, kind: Any
) -> None:
    disk = kind()
    files = GuardedFiles(disk, mock.Mock(monotonic_ms=count().__next__))
    lost = f"{tmp_path}/a"
    kept = f"{tmp_path}/ab"
    for directory in (lost, kept):
        files.make_directory(directory)
    locks = [files.lock(f"{directory}/.lock") for directory in (lost, kept)]
    path = f"{lost}/file"

    with closing(files.open(path, create=True)) as file:
        file.write_at(0, (b"old",))
        assert not files.lost_directories()
        disk.remove(f"{lost}/.lock")
        disk.remove(path)
        disk.replace(path, b"new")
        locks.append(disk.lock(f"{lost}/.lock"))

        changes = (
            lambda: file.write_at(0, (b"old",)),
            lambda: file.truncate(0),
            file.sync,
            lambda: asyncio.run(file.sync_later()),
            lambda: files.open(path),
            lambda: files.make_directory(f"{lost}/t-0"),
            lambda: files.rename(path, f"{path}.old"),
            lambda: files.try_rename(path, f"{path}.old"),
            lambda: files.remove(path),
            lambda: asyncio.run(files.remove_later(path)),
            lambda: files.remove_tree(lost),
            lambda: files.set_modified_ms(path, 0),
            lambda: files.replace(path, b"old"),
            lambda: asyncio.run(files.replace_later(path, b"old")),
        )
        for change in changes:
            with pytest.raises(StorageError, match="was deleted, moved or replaced"):
                change()

    files.replace(f"{kept}/file", b"old")
    for lock in locks:
        lock.release()
    assert list(files.lost_directories()) == [lost]
    assert disk.read(path) == b"new"


def test_an_error_of_the_disk_is_no_loss_of_the_directory(tmp_path: Path) -> None:
    lock = OsFiles().lock(f"{tmp_path}/.lock")
    with mock.patch("os.stat", side_effect=OSError(errno.EIO, "Input/output error")):
        assert lock.is_in_place()
    (tmp_path / ".lock").unlink()
    # Windows answers so while a removed file is open.
    with mock.patch("os.stat", side_effect=PermissionError(errno.EACCES, "Access is denied")):
        assert not lock.is_in_place()
    lock.release()
