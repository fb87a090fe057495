"""The tables of recovery_bounds.py, and a start with any stored offsets."""

from __future__ import annotations

import random
from typing import Any

import pytest
from storage_helpers import append, forget_seals, idempotent, new_log, open_log, run

from raftlog.base.errors import StorageError
from raftlog.node.storage.damage.ranges import OFFSET_MAX
from raftlog.node.storage.log.log import Log
from raftlog.testing.simulation.memory_files import MemoryFiles

DIRECTORY = "/data/flights-3"
SIZE = len(idempotent(0))
BASES = (0, 3, 6)
END = 9
LENGTH_LAST_BYTE = 11  # In the header of a batch.
CLEAN = {"clean_shutdown": True, "recovery_point": END}
# Every offset around the log, and what only a damaged or edited file can have.
STORED_OFFSETS = (*range(-2, END + 3), 2**31, OFFSET_MAX, -(2**63))


def closed_log() -> MemoryFiles:
    """Return the files of a log with three segments of three batches."""
    files = MemoryFiles()
    log = new_log(files)
    for offset in range(END):
        if offset in BASES:
            log.roll()
        append(log, idempotent(offset), epoch=offset // 4)
    run(log.close())
    return files


def path_of(base_offset: int, suffix: str = ".log") -> str:
    return f"{DIRECTORY}/{base_offset:020}{suffix}"


def flip(files: MemoryFiles, path: str, position: int) -> None:
    content = bytearray(files.read(path))
    content[position] ^= 0x10
    files.replace(path, bytes(content))


def segments_in(files: MemoryFiles) -> dict[str, bytes]:
    names = [name for name in files.list(DIRECTORY) if name.endswith(".log")]
    return {name: bytes(files.read(f"{DIRECTORY}/{name}")) for name in names}


def result_of_start(files: MemoryFiles, bounds: dict[str, Any]) -> str:
    before = segments_in(files)
    log = open_log(files, **bounds)
    if segments_in(files) == before:
        return "keep"
    return "repair" if log.damage.ranges else "cut"


@pytest.mark.parametrize(
    ("bounds", "offset", "result"),
    [
        (CLEAN, 4, "keep"),
        (CLEAN, 8, "keep"),  # A clean start checks no CRC.
        ({"recovery_point": 8}, 4, "keep"),
        ({"recovery_point": 8}, 7, "repair"),
        ({"recovery_point": 7}, 7, "cut"),
        ({"recovery_point": 8, "high_watermark": 7}, 7, "cut"),
        ({"recovery_point": 6, "durable_offset": 8}, 7, "repair"),
    ],
)
def test_the_place_of_a_bad_batch_decides(bounds: dict[str, Any], offset: int, result: str) -> None:
    files = closed_log()
    base_offset = max(base for base in BASES if base <= offset)
    flip(files, path_of(base_offset), (offset - base_offset + 1) * SIZE - 1)
    assert result_of_start(files, bounds) == result


def test_a_clean_start_repairs_a_wrong_last_header() -> None:
    files = closed_log()
    flip(files, path_of(6), 2 * SIZE + LENGTH_LAST_BYTE)
    assert result_of_start(files, CLEAN) == "repair"


def test_a_clean_start_repairs_a_segment_without_an_index() -> None:
    files = closed_log()
    files.remove(path_of(3, ".index"))
    flip(files, path_of(3), SIZE - 1)
    assert result_of_start(files, CLEAN) == "repair"


@pytest.mark.parametrize(
    ("bounds", "result"),
    [
        (CLEAN, "keep"),
        ({"recovery_point": 3, "cleaned_offset": 6}, "keep"),
        ({"recovery_point": 3, "cleaned_offset": 5}, "cut"),
        ({"recovery_point": 3, "is_taken_over": True}, "keep"),
    ],
)
def test_the_previous_owner_decides_about_a_gap(bounds: dict[str, Any], result: str) -> None:
    files = closed_log()
    forget_seals(files)
    files.remove(path_of(3))
    assert result_of_start(files, bounds) == result


def any_bounds(rng: random.Random) -> dict[str, Any]:
    bounds: dict[str, Any] = {}
    for name in ("clean_shutdown", "is_taken_over", "is_start_unknown"):
        bounds[name] = rng.random() < 0.4
    for name in ("recovery_point", "durable_offset", "log_start_offset", "cleaned_offset"):
        bounds[name] = rng.choice(STORED_OFFSETS)
    for name in ("high_watermark", "first_offset"):
        bounds[name] = rng.choice((None, *STORED_OFFSETS))
    return bounds


def harm_any_file(files: MemoryFiles, rng: random.Random) -> None:
    path = f"{DIRECTORY}/{rng.choice(sorted(files.list(DIRECTORY)))}"
    size_bytes = files.size(path)
    harm = rng.choice(("remove", "shorten", "flip"))
    if harm == "remove" or not size_bytes:
        files.remove(path)
    elif harm == "shorten":
        files.replace(path, files.read(path)[: rng.randrange(size_bytes)])
    else:
        flip(files, path, rng.randrange(size_bytes))


def assert_in_order(log: Log) -> None:
    assert log.log_start_offset <= log.local_start_offset <= log.log_end_offset
    assert log.flusher.recovery_point <= log.log_end_offset


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in range(1, 20))]
)
def test_any_stored_offsets_give_a_log_or_a_clear_error(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        files = closed_log()
        for _ in range(rng.randrange(4)):
            harm_any_file(files, rng)
        bounds = any_bounds(rng)
        try:
            log = open_log(files, **bounds)
        except StorageError as error:
            assert DIRECTORY in str(error), bounds
        else:
            assert_in_order(log)
