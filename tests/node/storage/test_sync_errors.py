"""A disk error is never forgotten. A file that was removed on purpose is not an error."""

from __future__ import annotations

import asyncio
import errno
import os
import pathlib
import threading
from collections.abc import Callable
from typing import Any

import pytest
from storage_helpers import T0, TOPIC_ID, append, batch, new_log, open_log, run

from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.node.storage.directories.closing import close_together
from raftlog.node.storage.disk import files as os_files
from raftlog.node.storage.log.log import Log
from raftlog.testing.simulation.memory_files import MemoryFiles


def delete_a_segment(log: Log) -> None:
    log.advance_log_start(log.segments.bases[1])
    assert log.delete_old_segments(T0, log.log_end_offset) == 1


def log_with_segments(files: MemoryFiles) -> Log:
    log = new_log(files, segment_bytes=100, flush_messages=1)
    for _ in range(3):
        append(log, batch())
    return log


def during_the_next_sync(
    files: MemoryFiles, suffix: str, action: Callable[[], None], *, fails: bool
) -> None:
    def once(operation: str, path: str) -> None:
        if operation == "sync" and path.endswith(suffix):
            files.on_operation = None
            action()
            if fails:
                raise StorageError(f"can't sync {path}: Input/output error")

    files.on_operation = once


@pytest.mark.parametrize("sync", [Log.settle, Log.flush])
@pytest.mark.parametrize(
    "change", [delete_a_segment, lambda log: log.truncate_to(2)], ids=["retention", "truncation"]
)
def test_a_change_of_the_segments_does_not_hide_a_failed_sync(
    sync: Any, change: Callable[[Log], None]
) -> None:
    files = MemoryFiles()
    log = log_with_segments(files)
    during_the_next_sync(files, "1.log", lambda: change(log), fails=True)
    with pytest.raises(KafkaStorageError, match="Input/output error"):
        run(sync(log))
    with pytest.raises(KafkaStorageError, match="Input/output error"):
        run(log.flush())
    assert (log.failed, log.settled_offset, log.flusher.recovery_point) == (True, 0, 0)


def test_a_segment_may_be_deleted_while_its_indexes_are_synced() -> None:
    files = MemoryFiles()
    log = log_with_segments(files)
    during_the_next_sync(files, "00.index", lambda: delete_a_segment(log), fails=False)
    run(log.flush())
    assert not log.failed
    assert len(log.segments) == 2


@pytest.mark.parametrize("is_cancelled", [False, True], ids="is_cancelled={}".format)
def test_all_syncs_of_a_file_learn_of_the_error_that_one_gets(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, is_cancelled: bool
) -> None:
    begun = threading.Event()
    may_end = threading.Event()

    def fail_once(_: int) -> None:
        if not begun.is_set():
            begun.set()
            may_end.wait(60)
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os_files, "sync_data", fail_once)

    async def main() -> None:
        file = os_files.OsFiles().open(f"{tmp_path}/0.log", create=True)
        first = asyncio.create_task(file.sync_later())
        await asyncio.to_thread(begun.wait, 60)
        if is_cancelled:
            first.cancel()
        second = asyncio.create_task(file.sync_later())
        await asyncio.sleep(0)
        may_end.set()
        results = await asyncio.gather(first, second, return_exceptions=True)
        assert [type(result) for result in results] == [
            asyncio.CancelledError if is_cancelled else StorageError,
            StorageError,
        ]
        with pytest.raises(StorageError, match="Input/output error"):
            file.sync()
        file.close()

    run(main())


def test_a_log_on_another_file_system_is_synced_by_itself() -> None:
    synced: list[str] = []
    files = MemoryFiles(
        lambda operation, path: synced.append(path) if operation == "sync" else None
    )
    logs = [new_log(files, "/data/flights-3"), new_log(files, "/linked/flights-3")]
    for log in logs:
        append(log, batch())
    assert run(close_together(logs, files.file_system("/data"))) == []
    assert [path for path in synced if path.endswith(".log")] == [logs[1].segments.active.path()]
    assert [log.flusher.recovery_point for log in logs] == [1, 1]


def test_a_link_to_another_file_system_is_noticed(tmp_path: pathlib.Path) -> None:
    (tmp_path / "here").mkdir()
    (tmp_path / "linked").symlink_to("/dev")
    file_system = os_files.OsFiles().file_system(str(tmp_path))
    assert [file_system.holds(f"{tmp_path}/{name}") for name in ("here", "linked", "missing")] == [
        True,
        False,
        False,
    ]
    file_system.close()


def test_a_disk_that_fails_does_not_look_empty(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: str) -> None:
        raise OSError(errno.EIO, "Input/output error")

    files = os_files.OsFiles()
    assert not files.exists(f"{tmp_path}/meta.properties")
    with monkeypatch.context() as patched, pytest.raises(StorageError, match="Input/output error"):
        patched.setattr(os, "stat", fail)
        files.exists(f"{tmp_path}/meta.properties")


def test_a_topic_id_that_cant_be_read_is_not_removed() -> None:
    def refuse(operation: str, path: str) -> None:
        if operation == "read" and path.endswith("partition.metadata"):
            raise StorageError(f"can't read {path}: Input/output error")

    files = MemoryFiles(refuse)
    new_log(files).abandon()
    with pytest.raises(StorageError, match="Input/output error"):
        open_log(files)
    files.on_operation = None
    assert open_log(files).topic_id == TOPIC_ID
