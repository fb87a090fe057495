"""Files keep working in a process that has no descriptor left."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no such limit")

# It runs in a process of its own, because pytest needs descriptors, too.
PROGRAM = """
import asyncio, contextlib, os, resource, sys
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.disk.handles import OpenFiles, PartitionDirectory
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.disk.spare_descriptors import SPARE

def take_all():
    with contextlib.suppress(OSError):
        while True:
            os.open(os.devnull, os.O_RDONLY)

async def main(path):
    files = OsFiles()
    await files.sync_directory_later(path)
    await asyncio.to_thread(int)  # Imports the default executor, as the start of a node does.
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
    SPARE.hold()
    directory = PartitionDirectory(OpenFiles(files), path)
    segments = [
        Segment(directory, offset, index_interval_bytes=4096, now_ms=0) for offset in range(50)
    ]
    take_all()
    for segment in segments:
        segment.create()
        segment.file.write_at(0, [b"record"])

    async def use(segment):
        await segment.file.sync_later()
        assert await segment.file.read_at_cold(0, 6) == b"record"

    await asyncio.gather(*map(use, segments))
    await files.replace_later(path + "/checkpoint", b"1")
    assert files.read(path + "/checkpoint") == b"1"
    assert len(files.list(path)) == 51
    files.remove_tree(path)

asyncio.run(main(sys.argv[1]))
"""


def test_more_segments_than_spare_descriptors_are_written_synced_and_read(tmp_path: Path) -> None:
    directory = tmp_path / "orders-0"
    directory.mkdir()
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(directory)], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert not directory.exists()
