"""Records that are set aside are complete and on disk before they count.

This holds for a power loss at any step.
"""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path

import pytest
from storage_helpers import (
    NAME,
    T0,
    TOPIC_ID,
    ManualClock,
    batch,
    config_of,
    new_log,
    open_log,
    read_all,
    run,
    settings_for,
)

from raftlog.base.environment import Environment
from raftlog.base.errors import StorageError
from raftlog.base.protocol.batches import decode_records
from raftlog.node.network.listener import OsNetwork
from raftlog.node.storage.directories import set_aside_logs
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.appending import AppendOrigin
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.testing.simulation.memory_files import MemoryFiles


class PowerLoss(BaseException):
    pass


def filled(files: MemoryFiles) -> Log:
    log = new_log(files, segment_bytes=200)
    for number in range(6):
        log.append_as_leader(
            batch(b"%d" % number, b"x"), leader_epoch=0, now_ms=T0, origin=AppendOrigin.CLIENT
        )
    run(log.flush())
    files.sync_tree("/data")
    return log


def offsets_in(files: MemoryFiles, path: str) -> list[int]:
    return [
        record.offset
        for segment in set_aside_logs.segments_in(files, path)
        for record in decode_records(files.read(segment))
    ]


def test_a_power_loss_at_any_step_leaves_one_whole_copy_after_the_next_attempt() -> None:
    for steps in range(1000):
        files = MemoryFiles()
        log = filled(files)
        left = iter(range(steps))

        def fail(_operation: str, _path: str, left: object = left) -> None:
            if next(left, None) is None:
                raise PowerLoss

        files.on_operation = fail
        try:
            done, _ = run(set_aside_logs.copy_tail(files, log, 3, reason="test", now_ms=T0))
        except PowerLoss:
            done = None
        files.on_operation = None
        files.crash(random.Random(steps))
        assert done is None or offsets_in(files, done) == list(range(2, 12))
        log = open_log(files)
        path, found = run(set_aside_logs.copy_tail(files, log, 3, reason="test", now_ms=T0))
        assert set_aside_logs.find(files, "/data") == [path]
        assert offsets_in(files, path) == list(range(2, 12))
        assert set_aside_logs.read(files, path, now_ms=0) == found
        assert (
            found.start_offset,
            found.end_offset,
        ) == (2, 12)
        assert len(decode_records(read_all(log))) == 12
        if done is not None:
            assert steps > 5
            return
    pytest.fail("the copy never ended")


def test_a_large_copy_has_several_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(set_aside_logs, "SEGMENT_BYTES_MAX", 200)
    files = MemoryFiles()
    path, found = run(set_aside_logs.copy_tail(files, filled(files), 0, reason="test", now_ms=T0))
    assert len(set_aside_logs.segments_in(files, path)) == 3
    assert offsets_in(files, path) == list(range(12))
    files.remove(f"{path}/{set_aside_logs.DESCRIPTION}")
    guessed = set_aside_logs.read(files, path, now_ms=T0)
    assert (guessed.name, guessed.topic_id, guessed.size_bytes) == (
        found.name,
        found.topic_id,
        found.size_bytes,
    )


@pytest.mark.parametrize(
    "content",
    [b"", b'{"version": 1, "top', b"{}", b'{"topic": "\xff"}', b'{"x":' + b"[" * 100_000],
    ids=range(5),
)
def test_a_damaged_description_does_not_hide_the_records(content: bytes) -> None:
    files = MemoryFiles()
    path, found = run(set_aside_logs.copy_tail(files, filled(files), 0, reason="test", now_ms=T0))
    files.replace(f"{path}/{set_aside_logs.DESCRIPTION}", content)
    guessed = set_aside_logs.read(files, path, now_ms=T0)
    assert (guessed.name, guessed.size_bytes, guessed.reason) == (
        found.name,
        found.size_bytes,
        set_aside_logs.DAMAGED_REASON,
    )


def test_an_earlier_copy_that_was_cut_off_is_written_again() -> None:
    files = MemoryFiles()
    log = filled(files)
    path, _ = run(set_aside_logs.copy_tail(files, log, 0, reason="test", now_ms=T0))
    files.replace(set_aside_logs.segments_in(files, path)[0], b"")
    run(set_aside_logs.copy_tail(files, log, 0, reason="test", now_ms=T0))
    assert offsets_in(files, path) == list(range(12))


@pytest.mark.parametrize("damaged", [0, 1])
@pytest.mark.parametrize(
    ("position", "wrong"),
    [(0, bytes(61)), (4, b"\x10"), (24, b"\x10")],
    ids=["zeroed", "base-offset", "last-offset-delta"],
)
def test_a_log_with_a_damaged_header_is_set_aside_as_it_is(
    damaged: int, position: int, wrong: bytes
) -> None:
    files = MemoryFiles()
    log = filled(files)
    originals = set_aside_logs.segments_in(files, log.directory)
    with closing(files.open(originals[damaged])) as file:
        file.write_at(position, (wrong,))
    path, found = run(set_aside_logs.copy_tail(files, log, 0, reason="test", now_ms=T0))
    copies = set_aside_logs.segments_in(files, path)
    assert [files.read(each) for each in copies] == [files.read(each) for each in originals]
    assert (found.start_offset, found.end_offset) == (0, 12)


def test_whole_segments_need_their_own_room(monkeypatch: pytest.MonkeyPatch) -> None:
    files = MemoryFiles()
    log = new_log(files)
    for _ in range(100):
        log.append_as_leader(
            batch(b"x" * 1000), leader_epoch=0, now_ms=T0, origin=AppendOrigin.CLIENT
        )
    run(log.flush())
    (segment,) = set_aside_logs.segments_in(files, log.directory)
    with closing(files.open(segment)) as file:
        file.write_at(file.size() - 9, (b"!",))
    room_bytes = files.size(segment) // 2
    spare_bytes = files.space("/data").usable_bytes - room_bytes
    monkeypatch.setattr(set_aside_logs, "SPARE_BYTES", spare_bytes)
    with pytest.raises(StorageError, match="bytes free"):
        run(set_aside_logs.copy_tail(files, log, 98, reason="test", now_ms=T0))
    assert files.list("/data") == ["flights-3"]


def test_a_failed_sync_leaves_nothing() -> None:
    def fail(operation: str, path: str) -> None:
        if operation == "sync" and path.endswith(".log"):
            raise StorageError("Input/output error")

    files = MemoryFiles()
    log = filled(files)
    files.on_operation = fail
    with pytest.raises(StorageError):
        run(set_aside_logs.copy_tail(files, log, 0, reason="test", now_ms=T0))
    assert files.list("/data") == ["flights-3"]


def test_records_have_one_path_if_the_log_directory_ends_with_a_slash(tmp_path: Path) -> None:
    async def main() -> None:
        manager = LogManager(
            Environment(ManualClock(), random.Random(1), OsFiles(), OsNetwork()),
            settings_for(f"{tmp_path}/"),
        )
        await manager.open("cluster", 1)
        directory = manager.directories[0]
        log = manager.create(NAME, TOPIC_ID, config_of())
        directory.keep_as(log, path := set_aside_logs.path_for(log, b""))
        await manager.close()
        assert set_aside_logs.find(OsFiles(), directory.path) == [path]

    run(main())
