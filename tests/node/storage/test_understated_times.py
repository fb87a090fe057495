"""Earlier releases stored batches whose header has a largest timestamp of -1.

Their records are found by time.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from storage_helpers import T0, new_log, open_log, run

from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    Compression,
    Record,
    build_batch,
    encode_batch,
    parse_header,
)
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads import timestamps
from raftlog.node.storage.reads.timestamps import offset_for_timestamp, offset_of_max_timestamp
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.seeds import seeds

DAY_MS = 86_400_000


def store(log: Log, times_ms: Sequence[int], *, claimed_ms: int | None = None) -> None:
    """Append a batch as a leader of an earlier release sends it."""
    records = [Record(0, time_ms, None, bytes(50)) for time_ms in times_ms]
    batch = encode_batch(records, base_offset=log.log_end_offset, leader_epoch=0)
    if claimed_ms is not None:
        header = parse_header(batch)._replace(max_timestamp_ms=claimed_ms)
        batch = build_batch(header, batch[HEADER_BYTES:], compression=Compression.NONE)
    log.append_as_follower(batch)


async def assert_found(log: Log, times_ms: Sequence[int]) -> None:
    for wanted_ms in sorted({*times_ms[::5], max(times_ms) + 1}):
        later = [offset for offset, time_ms in enumerate(times_ms) if time_ms >= wanted_ms]
        found = await offset_for_timestamp(log, wanted_ms)
        assert (found and found.offset) == min(later, default=None)
    newest = await offset_of_max_timestamp(log)
    assert newest is not None
    assert (newest.timestamp_ms, newest.offset) == (max(times_ms), times_ms.index(max(times_ms)))


@pytest.mark.parametrize("seed", seeds(20, short=3))
@pytest.mark.parametrize(
    ("start", "share"),
    [
        pytest.param("none", 0.1, id="none-share=0.1", marks=pytest.mark.soak),
        pytest.param("none", 1, id="none-share=1", marks=pytest.mark.soak),
        pytest.param("clean", 0.1, id="clean-share=0.1", marks=pytest.mark.soak),
        pytest.param("clean", 1, id="clean-share=1"),
        pytest.param("crash", 0.1, id="crash-share=0.1"),
        pytest.param("crash", 1, id="crash-share=1"),
    ],
)
def test_searches_agree_with_the_records(
    monkeypatch: pytest.MonkeyPatch, seed: int, share: float, start: str
) -> None:
    monkeypatch.setattr(timestamps, "READ_BYTES", 300)
    monkeypatch.setattr(timestamps, "READS_PER_ENTRY", 2)
    rng = random.Random(seed)
    files = MemoryFiles()
    log = new_log(files, segment_bytes=3000, index_interval_bytes=200)
    times_ms: list[int] = []
    for number in range(40):
        some = [T0 + 100 * number + rng.randrange(2000) for _ in range(rng.randint(1, 3))]
        claimed_ms = rng.choice([-1, some[0] - 1]) if rng.random() < share else None
        store(log, some, claimed_ms=claimed_ms)
        times_ms += some
    if start != "none":
        log = reopened(files, log, is_clean=start == "clean")
    run(assert_found(log, times_ms))


def reopened(files: MemoryFiles, log: Log, *, is_clean: bool) -> Log:
    if is_clean:
        run(log.close())
    return open_log(files, config=log.config, clean_shutdown=is_clean)


def test_a_search_follows_appends_and_truncations() -> None:
    log = new_log(MemoryFiles())
    store(log, [T0, T0 + 5], claimed_ms=-1)
    run(assert_found(log, [T0, T0 + 5]))
    store(log, [T0 + 1, T0 + 9], claimed_ms=-1)
    run(assert_found(log, [T0, T0 + 5, T0 + 1, T0 + 9]))
    log.truncate_to(2)
    store(log, [T0 + 2, T0 + 20], claimed_ms=-1)
    run(assert_found(log, [T0, T0 + 5, T0 + 2, T0 + 20]))


@pytest.mark.parametrize("is_restarted", [False, True], ids="is_restarted={}".format)
def test_retention_keeps_new_records_beside_old_ones(is_restarted: bool) -> None:
    files = MemoryFiles()
    log = new_log(files, retention_ms=DAY_MS)
    store(log, [T0], claimed_ms=-1)
    store(log, [T0 - 2 * DAY_MS])
    log.roll()
    if is_restarted:
        log = reopened(files, log, is_clean=True)
    files.set_modified_ms(log.segments.holding(0).path(), T0)
    assert log.delete_old_segments(T0 + 1000, log.log_end_offset) == 0
    assert log.delete_old_segments(T0 + DAY_MS + 1000, log.log_end_offset) == 1
