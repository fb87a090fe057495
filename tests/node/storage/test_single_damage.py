"""One damaged batch costs a starting log no other flushed record, and no leader epoch."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from storage_helpers import append, idempotent, new_log, open_log, run

from raftlog.base.protocol.batches import CRC_START
from raftlog.testing.simulation.memory_files import MemoryFiles

DIRECTORY = "/data/flights-3"
EPOCHS = (2, 2, 2, 3, 3, 3, 4, 4, 4)  # Each batch has one record, and one of these epochs.
SIZE = len(idempotent(0))
# The byte and the bit in a batch.
FLIPS = {
    "offset, low": (7, 0),
    "offset, high": (2, 0),
    "length": (11, 3),
    "epoch, by 1": (15, 0),
    "epoch, by 2": (15, 1),
    "epoch, by 4": (15, 2),
    "epoch, sign": (12, 7),
    "magic": (16, 0),
    "record": (SIZE - 1, 0),
}


def crashed_log(*, start_offset: int, flushed_offset: int, bases: tuple[int, ...]) -> dict:
    """Return the content of each file."""
    files = MemoryFiles()
    log = new_log(files)
    for offset, epoch in enumerate(EPOCHS):
        append(log, idempotent(offset), epoch=epoch)
        if log.log_end_offset == flushed_offset:
            log.advance_log_start(start_offset)
            run(log.flush())
        if log.log_end_offset in bases:
            log.roll()
    log.abandon()
    return {name: files.read(f"{DIRECTORY}/{name}") for name in files.list(DIRECTORY)}


def damaged_copies(contents: dict, bases: tuple[int, ...]) -> Iterator[tuple]:
    """Yield a disk for each flip in each batch, with the batch's offset and the flip's name."""
    for offset in range(len(EPOCHS)):
        base_offset = max(base for base in bases if base <= offset)
        segment = f"{base_offset:020}.log"
        for flip, (byte, bit) in FLIPS.items():
            damaged = bytearray(contents[segment])
            damaged[(offset - base_offset) * SIZE + byte] ^= 1 << bit
            files = MemoryFiles()
            files.make_directory(DIRECTORY)
            for name, content in (contents | {segment: bytes(damaged)}).items():
                files.replace(f"{DIRECTORY}/{name}", content)
            yield files, offset, flip


@pytest.mark.parametrize("bases", [(0,), (0, 5), (0, 3, 6), (0, 9)], ids=str)
@pytest.mark.parametrize(
    ("start_offset", "flushed_offset"),
    [
        pytest.param(0, 4, id="from-0-flushed-to-4"),
        pytest.param(2, 6, id="from-2-flushed-to-6"),
        pytest.param(0, 9, id="from-0-flushed-to-9"),
        pytest.param(6, 9, id="from-6-flushed-to-9"),
    ],
)
@pytest.mark.soak_except(
    "from-0-flushed-to-4-(0,)",
    "from-0-flushed-to-4-(0, 9)",
    "from-2-flushed-to-6-(0, 5)",
    "from-6-flushed-to-9-(0, 3, 6)",
)
def test_the_other_flushed_records_stay(bases, start_offset, flushed_offset) -> None:
    contents = crashed_log(start_offset=start_offset, flushed_offset=flushed_offset, bases=bases)
    for files, damaged_offset, flip in damaged_copies(contents, bases):
        log = open_log(
            files,
            log_start_offset=start_offset,
            recovery_point=flushed_offset,
            high_watermark=flushed_offset,
        )
        segments = (name for name in files.list(DIRECTORY) if name.endswith(".log"))
        stored = b"".join(files.read(f"{DIRECTORY}/{name}") for name in segments)
        for offset in set(range(start_offset, flushed_offset)) - {damaged_offset}:
            case = f"offset {offset}, after a flip in offset {damaged_offset}: {flip}"
            assert offset < log.log_end_offset, case
            assert bytes(idempotent(offset))[CRC_START:] in stored, case
            assert log.epochs.epoch_at(offset) == EPOCHS[offset], case
