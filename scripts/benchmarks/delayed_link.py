"""A TCP proxy on loopback that delays all bytes, as a long link does.

It loses nothing and limits no rate. Unlike on a real link, TCP's window does not span the delay.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final

from clusters.local_cluster import HOST

READ_BYTES: Final = 1024 * 1024


@contextmanager
def delayed_link(*, port: int, server_port: int, round_trip_s: float) -> Iterator[None]:
    """Pass each connection to `port` on to `server_port`. Raises OSError."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            answers, requests = await asyncio.open_connection(HOST, server_port, limit=READ_BYTES)
            await asyncio.gather(
                _relay(reader, requests, round_trip_s / 2),
                _relay(answers, writer, round_trip_s / 2),
            )

    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        with closing(runner.run(asyncio.start_server(serve, HOST, port, limit=READ_BYTES))):
            thread = threading.Thread(target=loop.run_forever, name="delayed-link")
            thread.start()
            try:
                yield
            finally:
                loop.call_soon_threadsafe(loop.stop)
                thread.join()


async def _relay(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float
) -> None:
    """Copy one direction. The requests that a client keeps in flight bound the queue."""
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def receive() -> None:
        with suppress(OSError):
            while data := await reader.read(READ_BYTES):
                queue.put_nowait((loop.time() + delay_s, data))
        queue.put_nowait((loop.time() + delay_s, b""))

    async def deliver() -> None:
        with closing(writer):
            while True:
                due_s, data = await queue.get()
                await asyncio.sleep(due_s - loop.time())
                if not data or writer.is_closing():
                    return
                writer.write(data)

    await asyncio.gather(receive(), deliver())
