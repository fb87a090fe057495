"""The threads that wait for fsyncs."""

from __future__ import annotations

import asyncio
import multiprocessing
import sys
import threading
from pathlib import Path

import pytest

from raftlog.base.errors import StorageError
from raftlog.node.storage.disk import files as os_files
from raftlog.node.storage.disk.sync_threads import THREADS_MAX, SyncThreads
from tests.waiting import eventually

WAIT_S = 60


def test_the_syncs_of_many_files_run_at_the_same_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a slow disk, they would otherwise wait for one flush after the other."""
    all_begun = threading.Barrier(THREADS_MAX)
    monkeypatch.setattr(os_files, "sync_data", lambda _fd: all_begun.wait(WAIT_S))
    files = [os_files.OsFiles().open(f"{tmp_path}/{n}", create=True) for n in range(THREADS_MAX)]

    async def main() -> None:
        await asyncio.gather(*(file.sync_later() for file in files))

    asyncio.run(main())
    for file in files:
        file.close()


def test_more_syncs_than_threads_wait_and_delay_no_other_work() -> None:
    pool = SyncThreads()
    works = threading.Event()
    threads: set[int] = set()

    def sync() -> None:
        threads.add(threading.get_ident())
        works.wait(WAIT_S)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        syncs = [loop.run_in_executor(pool, sync) for _ in range(3 * THREADS_MAX)]
        await asyncio.to_thread(works.set)
        await asyncio.gather(*syncs)

    asyncio.run(main())
    assert len(threads) <= THREADS_MAX


def test_a_cancelled_sync_runs_and_its_thread_outlives_the_loop() -> None:
    pool = SyncThreads()
    may_end = threading.Event()
    has_ended = threading.Event()

    def sync() -> None:
        may_end.wait(WAIT_S)
        has_ended.set()

    async def cancel() -> None:
        asyncio.get_running_loop().run_in_executor(pool, sync).cancel()

    async def sync_again() -> None:
        await asyncio.get_running_loop().run_in_executor(pool, sync)

    asyncio.run(cancel())
    may_end.set()
    assert has_ended.wait(WAIT_S)
    asyncio.run(sync_again())


def test_one_thread_is_enough_if_the_system_allows_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = SyncThreads()
    start = threading.Thread.start
    done: list[int] = []

    def start_only_the_first(thread: threading.Thread) -> None:
        if threading.current_thread().name == "raftlog-sync":
            raise RuntimeError("can't start new thread")
        start(thread)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        await asyncio.gather(*(loop.run_in_executor(pool, done.append, n) for n in range(5)))

    monkeypatch.setattr(threading.Thread, "start", start_only_the_first)
    asyncio.run(main())
    assert done == [0, 1, 2, 3, 4]


def test_the_threads_leave_most_of_a_limited_address_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.node.storage.disk.sync_threads.address_space_bytes", lambda: 2**30)
    pool = SyncThreads()
    before = set(threading.enumerate())
    four_begun = threading.Barrier(4)

    async def main() -> None:
        await asyncio.gather(*(pool.submit(four_begun.wait, WAIT_S) for _ in range(12)))

    asyncio.run(main())
    assert len(set(threading.enumerate()) - before) == 4


@pytest.mark.parametrize("error", [RuntimeError, MemoryError])
def test_at_the_limit_of_threads_half_are_given_back(
    monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    pool = SyncThreads()
    start = threading.Thread.start
    started: list[threading.Thread] = []
    was_refused = threading.Event()

    def start_only_ten(thread: threading.Thread) -> None:
        if len(started) == 10:
            was_refused.set()
            raise error("can't start new thread")
        started.append(thread)
        start(thread)

    async def sync_until_refused() -> None:
        await asyncio.gather(*(pool.submit(was_refused.wait, WAIT_S) for _ in range(20)))

    def has_shrunk() -> bool:
        asyncio.run(sync_until_refused())
        return sum(thread.is_alive() for thread in started) == 5

    monkeypatch.setattr(threading.Thread, "start", start_only_ten)
    eventually(has_shrunk)


def test_an_error_reaches_the_caller(tmp_path: Path) -> None:
    if sys.platform == "win32":
        pytest.skip("Windows may ignore a failed sync of a directory")
    with pytest.raises(StorageError, match="can't sync directory"):
        asyncio.run(os_files.OsFiles().sync_directory_later(f"{tmp_path}/missing"))


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_forked_child_can_sync(tmp_path: Path) -> None:
    def sync() -> None:
        syncing = os_files.OsFiles().sync_directory_later(str(tmp_path))
        asyncio.run(asyncio.wait_for(syncing, WAIT_S))

    sync()
    child = multiprocessing.get_context("fork").Process(target=sync)
    child.start()
    child.join()
    assert child.exitcode == 0
