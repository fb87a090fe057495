"""What differs between builds of Python: reads that never wait, and writes that pause.

The tests use asyncio's own event loop.
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftlog.base.config.loading import load
from raftlog.base.system import cached_reads
from raftlog.node.network.connection import RequestContext
from raftlog.node.network.listener import Listener, OsNetwork
from raftlog.node.storage.disk import files

CONTENT = random.Random(0).randbytes(900_000)
SETTINGS = """
node.id=1
controller.quorum.voters=1@127.0.0.1:1
listeners=PLAINTEXT://127.0.0.1:0,CONTROLLER://127.0.0.1:0
"""
REQUEST = struct.pack(">ihhih", 10, 3, 0, 1, -1)
REQUESTS = 50

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="Windows and macOS always wait")


@pytest.fixture(params=["chosen", "libc"])
def file(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Any]:
    assert files.pread_cached is not None
    if request.param == "libc":
        monkeypatch.setattr(files, "pread_cached", cached_reads.preadv_of_libc())
    with closing(files.OsFiles().open(str(tmp_path / "a"), create=True)) as opened:
        opened.write_at(0, (CONTENT,))
        yield opened


@on_linux
def test_a_file_is_read_from_the_cache_and_sent_without_a_copy(file: Any) -> None:
    try:
        files.pread_cached(file.fileno(), (bytearray(1),), 0, cached_reads.RWF_NOWAIT)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        pytest.skip("this file system can't read without waiting")
    assert file.supports_zero_copy()
    assert file.read_at_cached(5, 1000) == CONTENT[5:1005]
    assert file.read_at_cached(len(CONTENT) - 3, 10) == CONTENT[-3:]
    assert file.read_at_cached(2**32 + 5, 10) == b""
    assert file.read_at_cached(0, 0) == b""


@on_linux
def test_a_read_that_would_wait_fails_instead() -> None:
    """An empty pipe stands in for a cold page, which a fast disk may load during the call."""
    reading, writing = os.pipe()
    with open(reading, "rb"), open(writing, "wb"):
        for preadv in (cached_reads.find_preadv(), cached_reads.preadv_of_libc()):
            assert preadv is not None
            with pytest.raises(OSError, match=r"temporarily unavailable|not supported"):
                preadv(reading, (bytearray(1),), -1, cached_reads.RWF_NOWAIT)


@on_linux
def test_a_python_that_must_wait_says_so_once(
    file: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(files, "pread_cached", None)
    files._warn_of_blocking_reads.cache_clear()
    assert file.read_at_cached(0, 2) + file.read_at_cached(2, 2) == CONTENT[:4]
    assert caplog.text.count("has no os.RWF_NOWAIT") == 1


@pytest.mark.parametrize("last_part", [b"end", b""], ids=["whole", "empty-last-part"])
def test_a_client_that_does_not_read_is_paused_until_it_reads(last_part: bytes) -> None:
    contexts: list[RequestContext] = []
    frame = struct.pack(">i", len(CONTENT + last_part)) + CONTENT + last_part

    def dispatch(context: RequestContext, _body: memoryview) -> list[bytes]:
        contexts.append(context)
        return [CONTENT, last_part]

    async def main() -> None:
        loop = asyncio.get_running_loop()
        listener = Listener(
            OsNetwork(),
            "127.0.0.1",
            0,
            dispatch,
            listener_name="PLAINTEXT",
            settings=load(SETTINGS),
        )
        await listener.start()
        with socket.create_connection(("127.0.0.1", listener.port)) as client:
            client.sendall(REQUEST * REQUESTS)
            client.setblocking(False)
            while not contexts:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            # The requests have arrived together. Only the kernel's buffers take some responses.
            assert len(contexts) < REQUESTS // 2

            received = bytearray()
            while len(received) < REQUESTS * len(frame):
                received += await loop.sock_recv(client, 2**20)
            assert received.count(frame) == REQUESTS
        # A transport that still tries to send an empty part would never notice the close.
        while listener.connections:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await listener.close()

    asyncio.run(main())
