"""The syncs that Linux runs in the background, and the threads that replace them."""

from __future__ import annotations

import asyncio
import errno
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from raftlog.base.errors import StorageError
from raftlog.base.system import kernel_flush
from raftlog.base.system.kernel_flush import KernelFlush
from raftlog.node.storage.disk import files as os_files
from raftlog.node.storage.disk.files import OsFile, OsFiles
from tests.kernel_flushes import needs_kernel_flush
from tests.waiting import until

pytestmark = needs_kernel_flush

NO_SUCH_CALL = 100_000


@pytest.fixture
def thread_syncs() -> Iterator[mock.Mock]:
    with mock.patch.object(os_files, "sync_data", wraps=os_files.sync_data) as sync_data:
        yield sync_data


@pytest.fixture
def released() -> Iterator[list[KernelFlush]]:
    """The flushes whose resources were released."""
    flushes: list[KernelFlush] = []
    close = KernelFlush.close

    def close_and_note(flush: KernelFlush) -> None:
        close(flush)
        flushes.append(flush)

    with mock.patch.object(KernelFlush, "close", close_and_note):
        yield flushes


def journal_in(directory: Path) -> OsFile:
    file = OsFiles().open(f"{directory}/journal", create=True)
    file.expect_serial_syncs()
    file.write_at(0, [b"commit"])
    return file


async def hung_sync(file: OsFile) -> tuple[asyncio.Task[None], Callable[[], None]]:
    """Begin a sync that reaches the kernel only when the returned function is called."""
    with mock.patch.object(KernelFlush, "begin", autospec=True) as begin:
        sync = asyncio.create_task(file.sync_later())
        await until(lambda: begin.called)
    flush, fd = begin.call_args.args
    copy = os.dup(fd)

    def repair() -> None:
        flush.begin(copy)
        os.close(copy)

    return sync, repair


def test_a_sync_needs_no_thread_and_is_listed_and_timed(
    tmp_path: Path, thread_syncs: mock.Mock, released: list[KernelFlush]
) -> None:
    async def main() -> None:
        files = OsFiles()
        path = f"{tmp_path}/journal"
        observer = mock.Mock()
        stop_observing = files.observe(observer)
        file = journal_in(tmp_path)
        await file.sync_later()

        sync, repair = await hung_sync(file)
        assert path in [wait.path for wait in files.waits()]
        assert not sync.done()
        repair()
        await sync
        stop_observing()
        assert path not in [wait.path for wait in files.waits()]
        assert [call.args[0] for call in observer.flushed.mock_calls].count(path) == 2
        file.close()
        await until(lambda: released)

    asyncio.run(main())
    thread_syncs.assert_not_called()


def test_after_a_failed_sync_all_later_ones_fail(tmp_path: Path, thread_syncs: mock.Mock) -> None:
    async def main() -> None:
        file = journal_in(tmp_path)
        # A read of one byte into address 0 makes the kernel itself report an error.
        failing = mock.Mock(wraps=kernel_flush._REQUEST)
        failing.pack_into = pack_bad_read
        with (
            mock.patch.object(kernel_flush, "_REQUEST", failing),
            pytest.raises(StorageError, match=r"can't sync .*journal: Bad address"),
        ):
            await file.sync_later()
        with pytest.raises(StorageError, match="Bad address"):
            await file.sync_later()
        file.close()

    layout = kernel_flush._REQUEST

    def pack_bad_read(request: bytearray, offset: int, _opcode: int, *rest: int) -> None:
        layout.pack_into(request, offset, 0, *rest)  # IOCB_CMD_PREAD.
        request[32:33] = b"\x01"  # aio_nbytes.

    asyncio.run(main())
    thread_syncs.assert_not_called()


@pytest.mark.parametrize("call", ["setup", "submit", "get_events"])
def test_a_thread_syncs_if_the_kernel_refuses_a_call(
    call: str,
    tmp_path: Path,
    thread_syncs: mock.Mock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "raftlog.node.storage.disk.files")
    numbers = kernel_flush._call_numbers()._replace(**{call: NO_SUCH_CALL})
    monkeypatch.setattr(kernel_flush, "_call_numbers", lambda: numbers)

    async def main() -> None:
        file = journal_in(tmp_path)
        await file.sync_later()
        await file.sync_later()
        file.close()

    asyncio.run(main())
    assert thread_syncs.call_count == 2
    (message,) = caplog.messages
    assert message.startswith(f"threads flush {tmp_path}/journal")
    assert message.endswith((os.strerror(errno.ENOSYS), os.strerror(errno.EPERM)))


def test_a_thread_syncs_without_ctypes(tmp_path: Path, thread_syncs: mock.Mock) -> None:
    async def main() -> None:
        with mock.patch.dict(sys.modules, ctypes=None):
            file = journal_in(tmp_path)
        await file.sync_later()
        file.close()

    asyncio.run(main())
    thread_syncs.assert_called_once()


@contextmanager
def refusal_in_the_result() -> Iterator[None]:
    take_result = KernelFlush.take_result

    def refuse(flush: KernelFlush) -> int | None:
        return None if take_result(flush) is None else errno.EINVAL

    with mock.patch.object(KernelFlush, "take_result", refuse):
        yield


def test_a_thread_repeats_a_first_sync_whose_result_is_a_refusal(
    tmp_path: Path, thread_syncs: mock.Mock
) -> None:
    async def main() -> None:
        file = journal_in(tmp_path)
        with refusal_in_the_result():
            await file.sync_later()
        thread_syncs.assert_called_once()
        await file.sync_later()
        assert thread_syncs.call_count == 2
        file.close()

    asyncio.run(main())


def test_after_a_success_no_error_counts_as_a_refusal(
    tmp_path: Path, thread_syncs: mock.Mock
) -> None:
    async def main() -> None:
        file = journal_in(tmp_path)
        await file.sync_later()
        with refusal_in_the_result(), pytest.raises(StorageError, match="Invalid argument"):
            await file.sync_later()
        file.close()

    asyncio.run(main())
    thread_syncs.assert_not_called()


def test_a_file_may_be_closed_during_its_sync(tmp_path: Path, released: list[KernelFlush]) -> None:
    async def main() -> None:
        file = journal_in(tmp_path)
        sync, repair = await hung_sync(file)
        file.close()
        repair()
        await sync
        await until(lambda: released)

    asyncio.run(main())


def test_a_cancelled_sync_holds_no_resources(tmp_path: Path, released: list[KernelFlush]) -> None:
    async def main() -> None:
        file = journal_in(tmp_path)
        sync = asyncio.create_task(file.sync_later())
        await asyncio.sleep(0)
        sync.cancel()
        file.close()
        await until(lambda: released)
        assert sync.cancelled()

    asyncio.run(main())
