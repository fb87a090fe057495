"""Where a zero-copy range begins, and how much address space zero-copy needs."""

from __future__ import annotations

import contextlib
import struct
from pathlib import Path

import pytest
from storage_helpers import append, batch, new_log, open_log, run

from raftlog.base.system import page_cache
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.reads import zero_copy
from raftlog.testing.simulation.memory_files import MemoryFiles


def test_a_range_begins_with_the_wanted_batch_if_an_index_entry_covers_several() -> None:
    files = MemoryFiles()
    one = batch(b"x" * 200_000)
    log = new_log(files)
    for _ in range(9):
        append(log, one)
    run(log.close())
    entries = b"".join(struct.pack(">II", first + 1, first * len(one)) for first in (1, 3, 5, 7))
    files.replace("/data/flights-3/00000000000000000000.index", entries)
    file_range = zero_copy.read_range(
        open_log(files, clean_shutdown=True),
        2,
        size_bytes_max=500_000,
        end_offset=9,
        high_watermark=9,
    )
    assert (
        file_range
        == files.read("/data/flights-3/00000000000000000000.log")[2 * len(one) : 4 * len(one)]
    )


@pytest.mark.skipif(not page_cache.is_visible(), reason="only Linux shows its page cache")
@pytest.mark.parametrize(
    ("limit_bytes", "is_kept"), [(-1, True), (2**31, False)], ids=["unlimited", "limited"]
)
def test_no_mapping_is_kept_if_addresses_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit_bytes: int, is_kept: bool
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (limit_bytes, -1))
    (path := tmp_path / "segment").write_bytes(bytes(100))
    with contextlib.closing(OsFiles().open(str(path))) as file:
        assert file.is_cached(0, 100)
        assert file.is_cached(0, 100)
        assert (str(path) in Path("/proc/self/maps").read_text()) == is_kept
