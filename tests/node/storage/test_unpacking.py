"""Decompression of stored batches in a thread."""

from __future__ import annotations

import asyncio
import multiprocessing
import sys

import pytest

from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    Compression,
    Record,
    encode_batch,
    parse_header,
)
from raftlog.node.storage.segments.unpacking import without_compression


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_forked_child_can_unpack() -> None:
    records = [Record(0, 1, None, b"tea")]
    batch = encode_batch(records, compression=Compression.GZIP)

    def unpack() -> None:
        unpacking = without_compression(parse_header(batch), batch, size_bytes_max=1000)
        unpacked = asyncio.run(asyncio.wait_for(unpacking, 20))
        assert unpacked[HEADER_BYTES:] == encode_batch(records)[HEADER_BYTES:]

    unpack()
    child = multiprocessing.get_context("fork").Process(target=unpack)
    child.start()
    child.join()
    assert child.exitcode == 0
