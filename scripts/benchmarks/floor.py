"""The least that a server in Python can do for a request. It parses nothing and keeps no state.

- Produce: receive the request, append it to a file, and send a constant response. No broker on the
  same event loop can be faster, unless it appends for several connections at once.
- Fetch: ask whether a range of a file is cached, read its first header, send a constant head, and
  then the range with one `sendfile`. A broker with one thread must ask, or a cold page would stop
  it.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, cast

from raftlog.base.protocol.produce import ProducedPartition, encode_produce_response
from raftlog.base.system import page_cache
from raftlog.base.system.loops import new_fast_loop
from raftlog.ops.local.ports import HOST, free_ports

HEAD_BYTES: Final = 64  # The response to a fetch has these before its records.


class Appender(asyncio.BufferedProtocol):
    """One connection. All its requests must have the same size."""

    def __init__(self, descriptor: int, response: bytes) -> None:
        self._descriptor = descriptor
        self._length = len(response).to_bytes(4, "big")
        self._rest = response[4:]
        self._buffer = bytearray(64 * 1024)
        self._view = memoryview(self._buffer)
        self._pending_bytes = self._request_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = cast(asyncio.Transport, transport).write

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._view[self._pending_bytes :] if self._pending_bytes else self._view

    def buffer_updated(self, nbytes: int) -> None:
        buffer = self._buffer
        end = self._pending_bytes + nbytes
        size = self._request_bytes = self._request_bytes or 4 + int.from_bytes(buffer[:4], "big")
        pending = self._pending_bytes = end % size
        os.write(self._descriptor, self._view[: end - pending])
        if end == size:
            self._write(self._length + buffer[8:12] + self._rest)
        else:
            self._write(
                b"".join(
                    [
                        self._length + buffer[at : at + 4] + self._rest
                        for at in range(8, end - pending, size)
                    ]
                )
            )
            buffer[:pending] = buffer[end - pending : end]


class Sender(asyncio.Protocol):
    """One connection with one fetch at a time.

    Its socket blocks, so that no response needs a second turn of the loop.
    """

    def __init__(self, descriptor: int, *, file_bytes: int, fetch_bytes: int) -> None:
        self._descriptor = descriptor
        self._pages = page_cache.Pages(descriptor)
        self._fetch_bytes = fetch_bytes
        self._head = (HEAD_BYTES + fetch_bytes).to_bytes(4, "big") + bytes(HEAD_BYTES)
        # The client reads as much from a broker.
        self._positions = itertools.cycle(range(0, file_bytes // 2, fetch_bytes))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        own = transport.get_extra_info("socket")
        own.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket: int = own.fileno()
        if sys.platform != "win32":
            os.set_blocking(self._socket, True)

    def data_received(self, data: bytes) -> None:
        position = next(self._positions)
        self._pages.are_cached(position, self._fetch_bytes)
        if sys.platform != "win32":
            os.pread(self._descriptor, HEAD_BYTES, position)
        os.write(self._socket, self._head)
        page_cache.send(self._descriptor, self._socket, position, self._fetch_bytes)


def _appenders(descriptor: int, topic: str) -> Callable[[], asyncio.BaseProtocol]:
    response = encode_produce_response(12, 0, [(topic, [ProducedPartition(0, 0)])])
    return lambda: Appender(descriptor, response)


def _senders(
    descriptor: int, file_bytes: int, batch_bytes: int, fetch_bytes: int
) -> Callable[[], asyncio.BaseProtocol]:
    # The size of the writes decides how the page cache groups its pages.
    for _ in range(file_bytes // batch_bytes):
        os.write(descriptor, b"v" * batch_bytes)
    return lambda: Sender(descriptor, file_bytes=file_bytes, fetch_bytes=fetch_bytes)


@contextmanager
def running_floor(*arguments: object) -> Iterator[tuple[int, int]]:
    """Run the server in a process of its own. Yield its port and its process id.

    The arguments are "produce" and a topic, or "fetch" and the bytes of the file, of a batch and of
    a fetch.
    """
    (port,) = free_ports(1)
    with (
        tempfile.TemporaryDirectory(prefix="raftlog-floor-") as directory,
        subprocess.Popen(
            [
                sys.executable,
                "-P",
                __file__,
                str(port),
                Path(directory, "log"),
                *map(str, arguments),
            ],
            stdout=subprocess.PIPE,
        ) as process,
    ):
        try:
            assert process.stdout is not None
            process.stdout.readline()
            yield port, process.pid
        finally:
            process.kill()


def main(port: str, path: str, api: str, *arguments: str) -> None:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND)
    protocols = (
        _appenders(descriptor, *arguments)
        if api == "produce"
        else _senders(descriptor, *map(int, arguments))
    )
    loop = new_fast_loop()
    loop.run_until_complete(loop.create_server(protocols, HOST, int(port), backlog=1000))
    print("ready", flush=True)
    loop.run_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
