"""A store in a directory confirms an object only after its content and its name are synced.

Brokers delete local segments because of that confirmation.
"""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path
from unittest import mock

import pytest

from raftlog.base.errors import StoreError
from raftlog.node.storage.stores import drafts
from raftlog.node.storage.stores.directory import DirectoryStore

KEY = "folder/object"
DISK_ERROR = OSError(errno.EIO, "Input/output error")


def put(root: Path, content: bytes) -> None:
    async def main() -> None:
        store = DirectoryStore(str(root))
        try:
            await store.put(KEY, content)
        finally:
            await store.close()

    asyncio.run(main())


def test_an_object_stays_if_its_replacement_cannot_be_synced(tmp_path: Path) -> None:
    put(tmp_path, b"old")
    with (
        mock.patch.object(drafts, "sync_file", side_effect=DISK_ERROR),
        pytest.raises(StoreError, match="Input/output error"),
    ):
        put(tmp_path, b"new")
    assert (tmp_path / KEY).read_bytes() == b"old"


def test_a_failed_sync_of_the_folder_fails_the_write(tmp_path: Path) -> None:
    with (
        mock.patch.object(drafts, "sync_directory", side_effect=DISK_ERROR),
        pytest.raises(StoreError, match="Input/output error"),
    ):
        put(tmp_path, b"new")


def test_a_network_drive_may_refuse_to_sync_folders(tmp_path: Path) -> None:
    refusal = OSError(errno.EINVAL, "Invalid argument")
    with mock.patch.object(drafts, "sync_directory", side_effect=refusal):
        put(tmp_path, b"new")
    assert (tmp_path / KEY).read_bytes() == b"new"
