"""When a disk counts as hung, and how its flushes are timed.

tests/simulation/test_overloaded_machines.py shows what a cluster does then.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from raftlog.base.config.loading import load
from raftlog.base.environment import Files
from raftlog.node.core.progress import TICK_MS
from raftlog.node.storage.directories.disk_watch import PROBE_FILE, DiskWatch
from raftlog.node.storage.disk import files as os_files
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.memory_files import MemoryFiles

SETTINGS = load(
    "node.id=1\ncontroller.quorum.voters=1@127.0.0.1:1\n"
    "listeners=PLAINTEXT://127.0.0.1:2,CONTROLLER://127.0.0.1:1"
)


def watch_of(files: Files, *paths: str) -> DiskWatch:
    directories: Any = [
        SimpleNamespace(path=path, failure=None, logs={}, is_full=False) for path in paths
    ]
    watch = DiskWatch(files, SETTINGS, directories)
    watch.start()
    return watch


def first_hang(delay_s: Callable[[str], float], *, until_s: float) -> tuple[str, float] | None:
    """Begin one sync in /a2, and return which directory hangs first, and when."""

    async def main() -> tuple[str, float] | None:
        loop = asyncio.get_running_loop()
        files = MemoryFiles()
        files.sync_delay = lambda path: asyncio.sleep(delay_s(path))
        watch = watch_of(files, "/a", "/a2")
        began_s = loop.time()
        sync = asyncio.create_task(files.replace_later("/a2/checkpoint", b""))
        while watch.hang is None and loop.time() < began_s + until_s:
            await asyncio.sleep(TICK_MS / 1000)
            watch.tick(is_compared=False)
        sync.cancel()
        await watch.close()
        return None if watch.hang is None else (watch.hang.directory, loop.time() - began_s)

    return virtual_time.run(main())


def test_a_disk_hangs_when_its_probe_has_waited_as_long_as_a_link_may_be_silent() -> None:
    assert first_hang(lambda _path: 1000, until_s=100) == ("/a2", pytest.approx(4, abs=0.3))


def test_a_long_sync_is_no_hang_while_probes_arrive_but_an_endless_one_is() -> None:
    assert first_hang(lambda path: 2 if PROBE_FILE in path else 280, until_s=400) is None
    assert first_hang(lambda path: 2 if PROBE_FILE in path else 1000, until_s=400) == (
        "/a2",
        pytest.approx(300.5, abs=0.6),
    )


def test_slow_flushes_are_logged_at_a_limited_rate(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "raftlog.node.storage.directories.disk_watch")
    watch = watch_of(MemoryFiles(), "/a", "/b")

    def pass_a_minute() -> None:
        for _ in range(60_000 // TICK_MS):
            watch.tick(is_compared=False)

    for name, duration_s in (("quick", 0.1), ("first", 0.235), ("longest", 0.9), ("last", 0.2)):
        watch.flushed(f"/a/{name}", duration_s)
    watch.flushed("/b/other", 0.101)
    assert caplog.messages == ["a flush of /a/first took 235 ms", "a flush of /b/other took 101 ms"]
    caplog.clear()
    pass_a_minute()
    pass_a_minute()
    watch.flushed("/a/later", 2)
    assert caplog.messages == [
        "further flushes of more than 100 ms in the last 60 s: 2; "
        "the longest, of /a/longest, took 900 ms",
        "a flush of /a/later took 2000 ms",
    ]


def test_a_pause_of_the_process_is_no_hang() -> None:
    async def main() -> None:
        files = MemoryFiles()
        files.sync_delay = lambda _path: asyncio.Event().wait()
        watch = watch_of(files, "/a")
        sync = asyncio.create_task(files.replace_later("/a/checkpoint", b""))
        for _ in range(3):
            await asyncio.sleep(86_400)
            watch.tick(is_compared=False)
        assert files.waits()
        assert watch.hang is None
        sync.cancel()

    virtual_time.run(main())


def test_an_idle_disk_is_touched_only_while_the_controller_compares_disks() -> None:
    async def flush_count(*, is_compared: bool) -> int:
        watch = watch_of(MemoryFiles(), "/a")
        for _ in range(40):
            await asyncio.sleep(TICK_MS / 1000)
            watch.tick(is_compared=is_compared)
        await watch.close()
        return sum(watch.disks[0].flush_counts)

    assert virtual_time.run(flush_count(is_compared=False)) == 0
    assert virtual_time.run(flush_count(is_compared=True)) == 10


@pytest.mark.parametrize("operation", ["sync", "replace", "sync directory"])
def test_real_syncs_are_listed_until_they_end_and_then_observed(
    operation: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    works = threading.Event()
    for name in ("sync_data", "sync_file", "sync_directory"):
        monkeypatch.setattr(os_files, name, lambda _target: works.wait())

    async def main() -> None:
        files = os_files.OsFiles()
        path = os.fspath(tmp_path / "file")
        file = files.open(path, create=True)
        operations: dict[str, Callable[[], Awaitable[None]]] = {
            "sync": file.sync_later,
            "replace": lambda: files.replace_later(path + "2", b""),
            "sync directory": lambda: files.sync_directory_later(os.fspath(tmp_path)),
        }
        observer = mock.Mock()
        stop_observing = files.observe(observer)
        sync = asyncio.ensure_future(operations[operation]())
        await asyncio.sleep(0)
        waits = [wait for wait in files.waits() if wait.path.startswith(os.fspath(tmp_path))]
        works.set()
        await sync
        file.close()
        stop_observing()
        assert len(waits) == 1
        assert [call.args[0] for call in observer.flushed.mock_calls].count(waits[0].path) == 1
        assert all(call.args[0] != waits[0].path for call in observer.blocked.mock_calls)
        assert waits[0] not in files.waits()

    asyncio.run(main())
