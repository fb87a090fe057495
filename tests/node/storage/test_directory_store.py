"""What only a store in a directory has to cope with.

tests/conformance/archive/test_stores.py tests the contract of all stores.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from unittest import mock

import pytest

from raftlog.base.errors import StoreError, StoreFull
from raftlog.node.storage.stores import drafts, threads
from raftlog.node.storage.stores.directory import DirectoryStore
from raftlog.node.storage.stores.drafts import DRAFTS
from tests.waiting import WAIT_S, eventually


def using(root: Path, work: Callable[[DirectoryStore], Awaitable[object]]) -> object:
    async def run() -> object:
        store = DirectoryStore(str(root))
        try:
            return await work(store)
        finally:
            await store.close()

    return asyncio.run(run())


def names(root: Path) -> list[str]:
    return sorted(path.relative_to(root).as_posix() for path in root.rglob("*"))


def test_only_the_owner_can_read_and_empty_folders_go(tmp_path: Path) -> None:
    using(
        tmp_path, lambda store: asyncio.gather(store.put("a/b/c", b"x"), store.create("a/d", b"x"))
    )
    modes = {name: (tmp_path / name).stat().st_mode & 0o777 for name in names(tmp_path)}
    assert modes == {DRAFTS: 0o700, "a": 0o700, "a/b": 0o700, "a/b/c": 0o600, "a/d": 0o600}
    using(tmp_path, lambda store: store.delete(["a/b/c"]))
    assert names(tmp_path) == [DRAFTS, "a", "a/d"]
    using(tmp_path, lambda store: store.delete(["a/d"]))
    assert names(tmp_path) == [DRAFTS]


def test_a_folder_that_another_machine_removes_is_made_again(tmp_path: Path) -> None:
    replace = os.replace

    def late(source: Path, target: Path) -> None:
        if replacing.call_count == 1:
            target.parent.rmdir()
        replace(source, target)

    with mock.patch("os.replace", side_effect=late) as replacing:
        using(tmp_path, lambda store: store.put("a/b", b"x"))
    assert (tmp_path / "a/b").read_bytes() == b"x"


def test_drafts_of_failures_and_of_old_crashes_are_removed(tmp_path: Path) -> None:
    async def failing() -> AsyncIterator[bytes]:
        yield b"x"
        raise KeyError

    (tmp_path / DRAFTS / "old.own").mkdir(parents=True)
    for name in ("old", "old.own/draft", "in-use"):
        (tmp_path / DRAFTS / name).touch()
    for name in ("old", "old.own"):
        os.utime(tmp_path / DRAFTS / name, (0, 0))
    with pytest.raises(KeyError):
        using(tmp_path, lambda store: store.put_parts("a", failing))
    eventually(lambda: names(tmp_path) == [DRAFTS, f"{DRAFTS}/in-use"])


def test_without_links_a_writer_that_crashed_in_its_turn_blocks_nobody(tmp_path: Path) -> None:
    turn = tmp_path / DRAFTS / hashlib.sha256(b"owners/1").hexdigest()
    turn.mkdir(parents=True)
    (turn / "draft").write_bytes(b"first")
    with mock.patch("os.link", side_effect=OSError(errno.ENOTSUP, "Operation not supported")):
        assert using(tmp_path, lambda store: store.create("owners/1", b"second")) is False
    assert (tmp_path / "owners/1").read_bytes() == b"first"
    assert names(tmp_path) == [DRAFTS, "owners", "owners/1"]


def test_the_files_of_the_drive_are_not_objects(tmp_path: Path) -> None:
    async def listed(store: DirectoryStore) -> list[str]:
        return [stored.key async for stored in store.list("")]

    for name in ("lost+found/1", "a/._b", "a/.DS_Store", "a/b"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert using(tmp_path, listed) == ["a/b"]


def test_a_full_drive_is_named_and_leaves_no_object(tmp_path: Path) -> None:
    with (
        mock.patch.object(drafts, "sync_file", side_effect=OSError(errno.ENOSPC, "No space")),
        pytest.raises(StoreFull, match=r"is full: No space$"),
    ):
        using(tmp_path, lambda store: store.put("a", b"x"))
    eventually(lambda: names(tmp_path) == [DRAFTS])


def test_a_drive_that_hangs_is_an_outage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_back = threading.Event()
    monkeypatch.setattr(threads, "CALL_S_MAX", 0.05)
    monkeypatch.setattr(drafts, "sync_file", lambda _: is_back.wait())
    with pytest.raises(StoreError, match="the drive did not answer in time"):
        using(tmp_path, lambda store: store.put("a", b"x"))
    is_back.set()


HANGING = """
import asyncio, sys, threading
from raftlog.node.storage.stores import directory, drafts
hangs = threading.Event()
drafts.sync_file = lambda _: (hangs.set(), threading.Event().wait())
async def main():
    store = directory.DirectoryStore(sys.argv[1])
    writes = [asyncio.create_task(store.put(str(number), b"x")) for number in range(40)]
    await asyncio.to_thread(hangs.wait)
    for write in writes:
        write.cancel()
    await asyncio.wait(writes)
    await store.close()
asyncio.run(main())
"""


def test_a_drive_that_hangs_does_not_keep_the_process(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", HANGING, str(tmp_path)],
        capture_output=True,
        timeout=WAIT_S,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, b"")
