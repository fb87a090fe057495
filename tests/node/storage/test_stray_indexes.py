"""The files of a lost segment are removed, and a later segment at its offset does not get them."""

from __future__ import annotations

from pathlib import Path

import pytest
from storage_helpers import TOPIC_ID, append, batch, config_of, run
from test_manager import NAME, opened

from raftlog.node.core.log.transactions import AbortedTransaction
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.segment_files import (
    CHECKSUMS_SUFFIX,
    DERIVED_SUFFIXES,
    LOG_SUFFIX,
    SUFFIXES,
    file_name,
)


def fill_segment(log: Log, *, is_aborted: bool) -> None:
    start_offset = log.log_end_offset
    log.roll()
    for _ in range(3):
        append(log, batch())
    if is_aborted:
        aborted = AbortedTransaction(5, start_offset, start_offset + 2, start_offset + 3)
        log.segments.add_aborted(aborted)


async def lose_segment(directory: Path, *, count: int, base_offset: int) -> Path:
    """Write segments with aborted transactions, remove one `.log` file, and return its path."""
    async with opened(directory) as manager:
        log = manager.create(NAME, TOPIC_ID, config_of(index_interval_bytes=0))
        for _ in range(count):
            fill_segment(log, is_aborted=True)
    lost = Path(log.directory) / file_name(base_offset, LOG_SUFFIX)
    assert all(lost.with_suffix(suffix).exists() for suffix in SUFFIXES)
    lost.unlink()
    return lost


def files_beside(segment: Path) -> list[str]:
    return [suffix for suffix in DERIVED_SUFFIXES if segment.with_suffix(suffix).exists()]


@pytest.mark.parametrize(
    ("count", "base_offset", "kept"),
    # The seal of a first segment stays, because it tells the repair whether gaps are valid.
    [(3, 0, [CHECKSUMS_SUFFIX]), (3, 3, []), (3, 6, []), (1, 0, [])],
    ids=["first", "middle", "last", "only"],
)
def test_a_start_removes_the_files_of_a_lost_segment(
    tmp_path: Path, count: int, base_offset: int, kept: list[str]
) -> None:
    async def main() -> None:
        lost = await lose_segment(tmp_path, count=count, base_offset=base_offset)
        async with opened(tmp_path):
            assert files_beside(lost) == kept

    run(main())


@pytest.mark.parametrize("base_offset", [3, 0], ids=["last", "only"])
def test_new_records_at_lost_offsets_are_not_aborted(tmp_path: Path, base_offset: int) -> None:
    async def main() -> None:
        await lose_segment(tmp_path, count=base_offset // 3 + 1, base_offset=base_offset)
        async with opened(tmp_path) as manager:
            fill_segment(manager.logs[NAME], is_aborted=False)
        async with opened(tmp_path) as manager:
            segments = manager.logs[NAME].segments
            assert segments.active.base_offset == base_offset
            assert segments.aborted_between(base_offset, base_offset + 3) == []

    run(main())


def test_a_move_between_disks_does_not_keep_stray_files(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path) as manager:
            future = await manager.directories[0].open_future(NAME, TOPIC_ID, config_of())
            for _ in range(2):
                fill_segment(future, is_aborted=True)
            await future.flush()
        lost = Path(future.segments.active.path())
        OsFiles().remove(str(lost))
        assert files_beside(lost)
        async with opened(tmp_path) as manager:
            assert await manager.directories[0].find_future(NAME, config_of()) is not None
            assert files_beside(lost) == []

    run(main())
