"""A file that another program has open, as on Windows, delays work.

It neither blocks the event loop nor fails the log directory.
"""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import Awaitable, Callable
from typing import cast

import pytest
from storage_helpers import (
    NAME,
    T0,
    TOPIC_ID,
    ManualClock,
    append,
    batch,
    config_of,
    new_log,
    read_whole,
    settings_for,
)

from raftlog.base.environment import Environment, Network
from raftlog.base.errors import FilesHeld, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.node.storage.directories import set_aside_logs
from raftlog.node.storage.disk.locked_files import HELD_S_MAX
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.side_files import checkpoints
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster import windows
from tests.simulation.cluster.windows import WindowsMounts

CONFIG = config_of(segment_bytes=100)
LONG_S = 3 * HELD_S_MAX


@pytest.fixture(autouse=True)
def no_random_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(windows, "SCANNED_SHARE", 0)
    monkeypatch.setattr(windows, "LOOKED_AT_SHARE", 0)


def on_windows(test: Callable[[WindowsMounts], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        waits: list[tuple[str, str]] = []
        await test(
            WindowsMounts(
                rng=random.Random(1),
                now_s=asyncio.get_running_loop().time,
                on_wait=lambda *wait: waits.append(wait),
            )
        )
        assert waits == []

    return lambda: virtual_time.run(main())


def hold(files: WindowsMounts, path: str, for_s: float = LONG_S) -> None:
    files.hold(files._names[path], for_s)


async def opened(files: WindowsMounts) -> LogManager:
    files.end_process()
    manager = LogManager(
        Environment(ManualClock(), random.Random(5), files, cast(Network, None)),
        settings_for("/data"),
    )
    await manager.open("cluster", 1)
    return manager


def filled(log: Log) -> Log:
    for _ in range(4):
        append(log, batch())
    assert len(log.segments) == 4
    return log


def checkpointed(files: WindowsMounts) -> dict[str, int]:
    """Return the offset of NAME in each checkpoint file that has one."""
    found = {
        name: checkpoints.OffsetCheckpoints(files, "/data").read(name)
        for name in files.list("/data")
        if name.endswith("-checkpoint")
    }
    return {name: offsets[NAME] for name, offsets in found.items() if NAME in offsets}


@on_windows
async def test_the_simulation_refuses_what_windows_refuses(files: WindowsMounts) -> None:
    file = files.open("/data/a-0/0.log", create=True)
    for refused in (
        lambda: files.remove("/data/A-0/0.log"),
        lambda: files.rename("/data/a-0", "/data/b"),
        lambda: files.open("/data/a:b"),
    ):
        with pytest.raises(StorageError):
            refused()
    file.close()
    files.rename("/data/a-0", "/data/b")


@on_windows
async def test_a_held_log_keeps_new_ones_from_its_name_until_it_is_deleted(
    files: WindowsMounts,
) -> None:
    manager = await opened(files)
    hold(files, filled(manager.create(NAME, TOPIC_ID, CONFIG)).segments.active.path())
    manager.delete(NAME)
    await asyncio.sleep(LONG_S - 1)
    assert manager.get(NAME) is None
    assert not manager.is_vacant(NAME)
    for name in (NAME, TopicPartition(NAME.topic.upper(), NAME.partition)):
        with pytest.raises(FilesHeld):
            manager.create(name, uuid.UUID(int=7), CONFIG)
    await asyncio.sleep(3)
    assert manager.is_vacant(NAME)
    assert not manager.offline
    assert not [name for name in files.list("/data") if NAME.topic in name]
    assert manager.create(NAME, uuid.UUID(int=7), CONFIG).log_end_offset == 0
    await manager.close()


@on_windows
async def test_a_stop_is_not_clean_while_a_former_log_has_its_name(files: WindowsMounts) -> None:
    manager = await opened(files)
    log = filled(manager.create(NAME, TOPIC_ID, CONFIG))
    records = await read_whole(log)
    hold(files, log.segments.active.path())
    manager.set_aside(NAME)
    await manager.close()
    assert not files.exists(f"/data/{checkpoints.CLEAN_SHUTDOWN}")
    await asyncio.sleep(LONG_S)
    manager = await opened(files)
    assert await read_whole(manager.logs[NAME]) == records
    await manager.close()


@on_windows
async def test_a_former_log_keeps_its_checkpoints_until_it_is_renamed(files: WindowsMounts) -> None:
    manager = await opened(files)
    other = TopicPartition("other", 0)
    log = filled(manager.create(NAME, TOPIC_ID, CONFIG))
    manager.create(other, TOPIC_ID, CONFIG)
    await log.flush()
    log.advance_log_start(2)
    await manager.checkpoint_high_watermarks({NAME: 4})
    await manager.checkpoint_cleaned(NAME, 3)
    await asyncio.sleep(1)
    before = checkpointed(files)
    assert len(before) == 5
    hold(files, log.segments.active.path())
    manager.delete(NAME)
    manager.delete(other)
    manager.create(other, uuid.UUID(int=7), CONFIG)  # This rewrites the files, too.
    await manager.close()
    assert checkpointed(files) == before
    manager = await opened(files)
    assert (manager.logs[NAME].local_start_offset, manager.high_watermarks[NAME]) == (2, 4)
    manager.delete(NAME)
    await asyncio.sleep(LONG_S)
    assert manager.is_vacant(NAME)
    assert checkpointed(files) == {}
    await manager.close()


@on_windows
async def test_a_log_with_a_hole_stays_whole_if_a_stop_comes_before_it_is_set_aside(
    files: WindowsMounts,
) -> None:
    manager = await opened(files)
    second = filled(manager.create(NAME, TOPIC_ID, CONFIG)).segments.from_offset(1)[0].path()
    await manager.close()
    files.remove(second)
    for _ in range(2):
        manager = await opened(files)
        directory = manager.directories[0]
        log = manager.logs[NAME]
        assert list(log.segments.bases) == [0, 2, 3]
        assert directory.broken_chains.pop(NAME) == 0
        hold(files, log.segments.active.path())
        directory.keep_as(log, set_aside_logs.path_for(log, b""))
        directory.vanished[NAME] = 0
        await manager.close()
        await asyncio.sleep(LONG_S)


@on_windows
async def test_a_held_deleted_segment_goes_later_and_delays_no_other(files: WindowsMounts) -> None:
    manager = await opened(files)
    log = filled(
        manager.create(NAME, TOPIC_ID, config_of(segment_bytes=100, file_delete_delay_ms=0))
    )
    first = log.segments.from_offset(0)[0]
    log.advance_log_start(3)
    log.delete_old_segments(T0, log.log_end_offset)
    hold(files, first.path())
    await asyncio.sleep(2)
    assert [
        f"{log.directory}/{name}"
        for name in files.list(log.directory)
        if name.endswith(".log.deleted")
    ] == [first.path()]
    await asyncio.sleep(LONG_S)
    assert not [name for name in files.list(log.directory) if name.endswith(".deleted")]
    await manager.close()


@on_windows
async def test_retention_leaves_no_gap_after_a_held_segment(files: WindowsMounts) -> None:
    log = filled(new_log(files, segment_bytes=100))
    hold(files, log.segments.from_offset(1)[0].path(".index"))
    log.advance_log_start(3)
    log.delete_old_segments(T0, log.log_end_offset)
    assert list(log.segments.bases) == [1, 2, 3]
    await asyncio.sleep(LONG_S + 1)
    log.delete_old_segments(T0, log.log_end_offset)
    assert list(log.segments.bases) == [3]


@on_windows
async def test_a_cut_is_refused_before_it_changes_anything(files: WindowsMounts) -> None:
    log = filled(new_log(files, segment_bytes=100))
    hold(files, log.segments.from_offset(2)[0].path())
    log.require_free(2)  # That segment is only shortened.
    with pytest.raises(FilesHeld):
        log.require_free(1)
    assert append(log, batch()).last_offset == 4


@on_windows
async def test_compaction_gives_up_a_round_if_an_old_segment_stays_held(
    files: WindowsMounts,
) -> None:
    log = filled(new_log(files, segment_bytes=100))
    records = await read_whole(log)
    old = log.segments.from_offset(0)[:2]
    hold(files, old[1].path())
    assert not await log.replace_segments(log.segments.begin_cleaned(0), old)
    assert await read_whole(log) == records
    assert not [name for name in files.list(log.directory) if name.endswith((".swap", ".cleaned"))]
