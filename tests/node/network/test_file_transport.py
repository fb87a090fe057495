"""Responses with ranges of files, on real sockets and files."""

from __future__ import annotations

import asyncio
import errno
import gc
import os
import random
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from test_connection import Server, answer, read_response, request, serving
from test_tls import AUTHORITY, NODE, as_text, settings

from raftlog.base.environment import HEAD_BYTES, FileRange
from raftlog.base.system import page_cache
from raftlog.base.system.sockets import CAN_SEND_FILES
from raftlog.node.network import full_sockets
from raftlog.node.network.connection import RequestContext
from raftlog.node.network.listener import Listener, OsNetwork
from raftlog.node.storage.disk import file_ranges
from raftlog.node.storage.disk.files import OsFile, OsFiles
from tests.open_files import open_files
from tests.waiting import until

pytestmark = pytest.mark.skipif(not CAN_SEND_FILES, reason="this system always copies")

CONTENT = random.Random(1).randbytes(3 << 20)  # Far more than the buffers of the sockets take.
RANGE = b"range"
COPY = b"copy"
SMALL = b"small"
EXPECTED = {RANGE: CONTENT + b"end", COPY: CONTENT, SMALL: b"small"}


@pytest.fixture
def file(tmp_path: Path) -> Iterator[OsFile]:
    (tmp_path / "log").write_bytes(CONTENT)
    with closing(OsFiles().open(str(tmp_path / "log"))) as opened:
        if not opened.supports_zero_copy():
            pytest.skip("this file system does not support zero-copy")
        yield opened


@asynccontextmanager
async def connected(
    file: OsFile, **changed: int
) -> AsyncIterator[tuple[Server, asyncio.StreamReader, asyncio.StreamWriter]]:
    def dispatch(context: RequestContext, body: memoryview) -> Any:
        assert context.connection.sends_files
        if body != RANGE:
            return answer(context, EXPECTED[bytes(body)])
        file_range = file.zero_copy_range(0, len(CONTENT), CONTENT[:HEAD_BYTES])
        assert isinstance(file_range, FileRange)
        return [*answer(context), file_range, b"end"]

    async with serving(dispatch, socket_send_buffer_bytes=65536, **changed) as server:
        reader, writer = await server.connect()
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 131072)
        with closing(writer):
            yield server, reader, writer


async def stall(server: Server, writer: asyncio.StreamWriter, kind: bytes = RANGE) -> None:
    """Ask for a large response, and wait until the server can't send more of it."""
    writer.write(request(1, kind))
    await until(lambda: server.contexts and server.is_paused)


def test_pipelined_responses_keep_their_order_even_if_the_client_has_closed_its_side(
    run: Any, file: OsFile
) -> None:
    async def main() -> None:
        kinds = [SMALL, RANGE, SMALL, COPY, RANGE, RANGE, COPY, SMALL, SMALL, RANGE]
        async with connected(file) as (_, reader, writer):
            writer.write(b"".join(request(number, kind) for number, kind in enumerate(kinds)))
            for number, kind in enumerate(kinds):
                assert await read_response(reader) == (number, EXPECTED[kind])
            writer.write(request(10, RANGE))
            writer.write_eof()
            assert await read_response(reader) == (10, EXPECTED[RANGE])
            assert await reader.read() == b""

    run(main())


def test_a_response_that_was_ready_early_waits_for_a_range(run: Any, file: OsFile) -> None:
    async def main() -> None:
        late = asyncio.get_running_loop().create_future()

        def dispatch(context: RequestContext, body: memoryview) -> Any:
            if body == RANGE:
                head = CONTENT[:HEAD_BYTES]
                return [*answer(context), file.zero_copy_range(0, len(CONTENT), head)]
            return answer(context, SMALL) if body else late

        async with serving(dispatch, socket_send_buffer_bytes=65536) as server:
            reader, writer = await server.connect()
            writer.write(request(1) + request(2, RANGE) + request(3, SMALL))
            await until(lambda: len(server.contexts) == 3)
            # It fills the buffer of the loop's transport.
            late.set_result(answer(server.contexts[0], CONTENT))
            assert [await read_response(reader) for _ in range(3)] == [
                (1, CONTENT),
                (2, CONTENT),
                (3, SMALL),
            ]
            writer.close()

    run(main())


def test_a_slow_client_pauses_its_connection_and_gets_all_bytes_before_a_close(
    run: Any, file: OsFile
) -> None:
    async def main() -> None:
        async with connected(file) as (server, reader, writer):
            await stall(server, writer)
            server.connection.close()
            assert server.connection.is_closed
            assert await read_response(reader) == (1, EXPECTED[RANGE])
            assert await reader.read() == b""

    run(main())


def test_a_range_outlives_its_file_and_its_descriptor(
    run: Any, file: OsFile, tmp_path: Path
) -> None:
    async def main() -> None:
        async with connected(file) as (server, reader, writer):
            await stall(server, writer)
            with mock.patch.object(OsFile, "read_at_cached", return_value=None) as read:
                file.close()
            assert not read.called  # A copy for each slow client would hold the loop.
            (tmp_path / "log").unlink()
            with closing(OsFiles().open(str(tmp_path / "log"), create=True)) as other:
                other.write_at(0, (bytes(len(CONTENT)),))
                assert await read_response(reader) == (1, EXPECTED[RANGE])
            await until(lambda: not open_files(str(tmp_path)))

    run(main())
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_unsent_ranges_keep_a_limited_number_of_files_open(
    run: Any, file: OsFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gc.collect()
    pins_max = len(file_ranges._pins) + 1
    monkeypatch.setattr(file_ranges, "pins_max", lambda: pins_max)
    monkeypatch.setattr(page_cache, "evict", lambda *_: True)
    ranges: list[Any] = [file.zero_copy_range(0, 1000, CONTENT[:HEAD_BYTES]) for _ in range(2)]
    file.close()

    async def main() -> None:
        ours, theirs = socket.socketpair()
        with ours, theirs, closing(OsFiles().open(str(tmp_path / "log"))) as again:
            for each in ranges:
                assert await again.is_in_flight(0)
                assert again.zero_copy_range(0, 1000, CONTENT[:HEAD_BYTES]) == b""
                assert [each.send(ours.fileno(), 600) for _ in range(2)] == [600, 400]
                assert theirs.recv(1000, socket.MSG_WAITALL) == CONTENT[:1000]
            assert not await again.is_in_flight(0)
            assert isinstance(again.zero_copy_range(0, 1000, CONTENT[:HEAD_BYTES]), FileRange)

    run(main())


def check_much_later(server: Server) -> None:
    """Run the listener's check as if more than the idle limit had passed since the last one."""
    now_s = server.listener._idle_timer.when() + 1000  # type: ignore[union-attr]
    loop = asyncio.get_running_loop()
    later = mock.Mock(
        time=lambda: now_s, call_later=lambda _, callback: loop.call_at(now_s, callback)
    )
    with mock.patch("asyncio.get_running_loop", return_value=later):
        server.listener._check_idle()


@pytest.mark.parametrize("kind", [RANGE, COPY], ids=["zero-copy", "copied"])
def test_an_idle_client_that_never_reads_loses_its_connection(
    run: Any, file: OsFile, kind: bytes
) -> None:
    async def main() -> None:
        async with connected(file, connections_max_idle_ms=300_000) as (server, _, writer):
            await stall(server, writer, kind)

            def is_gone() -> bool:
                check_much_later(server)
                return not server.listener.connections

            await until(is_gone)

    run(main())


@pytest.mark.parametrize("kind", [RANGE, COPY], ids=["zero-copy", "copied"])
def test_a_client_that_reads_slowly_is_not_idle(run: Any, file: OsFile, kind: bytes) -> None:
    async def main() -> None:
        async with connected(file, connections_max_idle_ms=300_000) as (server, reader, writer):
            await stall(server, writer, kind)
            received = await reader.readexactly(8)
            for _ in range(2):
                check_much_later(server)
                received += await reader.readexactly(1 << 20)  # The buffers on the way have less.
            check_much_later(server)
            assert (
                received[8:] + await reader.readexactly(len(EXPECTED[kind]) - (2 << 20))
                == EXPECTED[kind]
            )
            writer.write(request(2, SMALL))
            assert await read_response(reader) == (2, SMALL)

    run(main())


def test_slow_clients_take_no_further_descriptors(run: Any, file: OsFile) -> None:
    async def main() -> None:
        async with connected(file) as (server, reader, writer):
            await stall(server, writer)
            others = [await server.connect() for _ in range(3)]
            with mock.patch("os.dup") as duplicate:
                for _, other in others:
                    other.write(request(1, RANGE))
                await until(
                    lambda: (
                        len(server.contexts) == 4
                        and all(each.connection._is_write_paused for each in server.contexts)
                    )
                )
            assert not duplicate.called
            assert len(full_sockets._selectors[asyncio.get_running_loop()].get_map()) == 4
            for each, other in [*others, (reader, writer)]:
                assert await read_response(each) == (1, EXPECTED[RANGE])
                other.close()
            assert asyncio.get_running_loop() not in full_sockets._selectors

    run(main())


def test_a_slow_client_gets_its_response_although_no_descriptor_is_left(
    run: Any, file: OsFile
) -> None:
    async def main() -> None:
        async with connected(file) as (_, reader, writer):
            with mock.patch(
                "selectors.DefaultSelector",
                side_effect=OSError(errno.EMFILE, "Too many open files"),
            ) as selector:
                writer.write(request(1, RANGE))
                await until(lambda: selector.call_count > 1)
            assert await read_response(reader) == (1, EXPECTED[RANGE])

    run(main())


def test_the_cache_is_known_beyond_the_first_mapping(tmp_path: Path) -> None:
    with closing(OsFiles().open(str(tmp_path / "sparse"), create=True)) as file:
        if not file.supports_zero_copy():
            pytest.skip("this file system does not support zero-copy")
        positions = [(64 << 20) - 5000, 200 << 20, 0]
        for position in positions:
            file.write_at(position, (CONTENT[:10_000],))
        for position in positions:
            assert file.is_cached(position + 1, 9999)
            assert not file.is_cached(position + 1, 20 << 20)


def test_a_range_that_has_left_the_page_cache_is_read_in_a_thread(
    run: Any, file: OsFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with connected(file) as (server, reader, writer):
            await stall(server, writer)
            monkeypatch.setattr("raftlog.node.storage.disk.file_ranges.CACHED_FOR_S", -1.0)
            monkeypatch.setattr(OsFile, "is_cached", lambda *_: False)
            monkeypatch.delattr(page_cache, "send")
            assert await read_response(reader) == (1, EXPECTED[RANGE])

    run(main())


def test_a_frame_that_cannot_be_completed_closes_its_connection(
    run: Any, file: OsFile, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with connected(file) as (server, reader, writer):
            await stall(server, writer)
            os.truncate(tmp_path / "log", 2 << 20)
            with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
                await read_response(reader)
            await until(lambda: not server.listener.connections)

    run(main())
    assert "in the middle of a response" in caplog.text


@pytest.mark.parametrize("side", ["client", "server"])
def test_an_abort_leaves_no_descriptor(
    run: Any, file: OsFile, side: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with connected(file) as (server, _, writer):
            await stall(server, writer)
            inode = os.readlink(
                f"/proc/self/fd/{server.connection._transport.get_extra_info('socket').fileno()}"
            )
            if side == "client":
                writer.get_extra_info("socket").setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                )
                writer.transport.abort()
            else:
                server.connection.abort()
            await until(lambda: not server.listener.connections)
            await until(lambda: not open_files(inode))

    run(main())
    assert not [record for record in caplog.records if record.name.startswith("raftlog")]


@pytest.mark.parametrize("is_cold", [False, True], ids=["cached", "cold"])
def test_a_connection_with_tls_encrypts_a_range_in_parts(
    run: Any, file: OsFile, monkeypatch: pytest.MonkeyPatch, is_cold: bool
) -> None:
    if is_cold:
        monkeypatch.setattr(OsFile, "read_at_cached", lambda *_: None)

    async def main() -> None:
        def dispatch(context: RequestContext, body: memoryview) -> Any:
            assert context.connection.sends_files
            file_range = file.zero_copy_range(0, len(CONTENT), CONTENT[:HEAD_BYTES])
            return [*answer(context), file_range, b"end"]

        listener = Listener(
            OsNetwork(),
            "127.0.0.1",
            0,
            dispatch,
            listener_name="CONTROLLER",
            settings=settings(as_text(NODE)),
        )
        await listener.start()
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", listener.port, ssl=ssl.create_default_context(cadata=AUTHORITY.certificate)
        )
        writer.write(request(1) + request(2))
        assert await read_response(reader) == (1, EXPECTED[RANGE])
        assert await read_response(reader) == (2, EXPECTED[RANGE])
        writer.close()
        await listener.close()

    run(main())
