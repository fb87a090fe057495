"""Runs a node on a disk that a chaos run can make slow, hung or full, without root.

    python -P launcher.py CONTROL_FILE start -c node.properties

The launcher wraps the lowest calls that Python reaches, and then runs `raftlog` in the same
process. A wrapped call waits in the thread that makes it, so a flush on the event loop blocks the
loop. The node's own code knows nothing of this.

The Python of another release may run this file, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import importlib
import mmap
import os
import runpy
import sys
import threading
import time
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from typing import Any, Final

# A run that rehearses an upgrade also starts nodes of 0.8.0, which has no folder `base`.
SYSTEM: Final = "raftlog.base.system" if find_spec("raftlog.base") else "raftlog.system"
# The module and the name of each function that flushes. Its first argument is the descriptor.
# `os` comes first, because raftlog's modules keep its functions when they are imported.
FLUSHES: Final = (("os", "fsync"), ("os", "fdatasync"), (f"{SYSTEM}.file_systems", "sync"))
KERNEL_FLUSH: Final = f"{SYSTEM}.kernel_flush"  # Its flushes run without a thread.
POLL_S: Final = 0.02
BLOCK_BYTES: Final = 4096
STAT_BLOCK_BYTES: Final = 512
METADATA_LOG: Final = "__cluster_metadata"
JOURNAL_FOLDER: Final = "raftlog-journal"


class Control(ctypes.Structure):
    """The faults of one disk and their evidence, in memory that the run and the node share."""

    _fields_ = (
        # The run sets these.
        ("flush_delay_s", ctypes.c_double),  # Infinite while the disk hangs.
        ("is_full", ctypes.c_bool),
        ("free_bytes", ctypes.c_int64),  # The node's writes use it up.
        # With a size, the disk is small. The node's files may take `room_bytes` of it, and deleted
        # ones give their space back.
        ("size_bytes", ctypes.c_int64),
        ("room_bytes", ctypes.c_int64),
        # The node counts these.
        ("refusals", ctypes.c_int64),
        ("held_flushes", ctypes.c_int64),
        ("held_record_flushes", ctypes.c_int64),  # Those of partitions, or of their journal.
        ("shortages", ctypes.c_int64),  # Refused calls, and reports of the little space.
    )


def open_control(path: str | os.PathLike[str]) -> Control:
    """Map a control file. A new one describes a healthy disk."""
    with open(path, "a+b") as file:
        file.truncate(ctypes.sizeof(Control))
        return Control.from_buffer(mmap.mmap(file.fileno(), 0))


def used_bytes(directory: str | os.PathLike[str]) -> int:
    """Return the space that the files in the folders of a node's directory take."""
    total_bytes = 0
    for folder, _, names in os.walk(directory):
        if folder == os.fspath(directory):
            continue  # The node's log and the control file are not on the disk.
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                found = os.stat(os.path.join(folder, name))
                total_bytes += getattr(found, "st_blocks", 0) * STAT_BLOCK_BYTES
    return total_bytes


class FaultyDisk:
    """Applies the faults of a `Control` to the calls of this process."""

    def __init__(self, control: Control, directory: str = "") -> None:
        self._control = control
        self._directory = directory
        self._run_pid = os.getppid()

    def install(self) -> None:
        for name, before in (
            ("pwrite", lambda fd, data, offset: self._before_write(fd, [data], offset)),
            ("pwritev", self._before_write),
            ("open", self._before_open),
            ("mkdir", self._before_create),
        ):
            _wrap("os", name, before)
        _replace("os", "statvfs", self._with_little_space)
        for module, name in FLUSHES:
            with contextlib.suppress(AttributeError):  # Not every system has each function.
                _wrap(module, name, self.hold_flush)
        with contextlib.suppress(ImportError):  # Only Linux has it.
            self._hold_in_background(importlib.import_module(KERNEL_FLUSH).KernelFlush)

    def _hold_in_background(self, kernel_flush: Any) -> None:
        """Delay the flushes that the kernel runs. As with a real disk, the caller does not wait."""
        begin = kernel_flush.begin
        take_result = kernel_flush.take_result
        refusals: dict[object, int | None] = {}

        def hold_and_begin(flush: object, fd: int, ended_fd: int) -> None:
            self.hold_flush(fd)
            try:
                begin(flush, fd)
            except OSError as error:
                # The node waits for a result, unless it has given the flush up meanwhile.
                refusals[flush] = error.errno
                os.write(ended_fd, (1).to_bytes(8, sys.byteorder))
            os.close(fd)
            os.close(ended_fd)

        def begin_later(flush: Any, fd: int) -> None:
            if self._control.flush_delay_s:
                copies = (os.dup(fd), os.dup(flush.ended_fd))
                threading.Thread(target=hold_and_begin, args=(flush, *copies), daemon=True).start()
            else:
                begin(flush, fd)

        def take_result_or_refusal(flush: object) -> int | None:
            result: int | None = take_result(flush)
            return refusals.pop(flush, result)

        kernel_flush.begin = begin_later
        kernel_flush.take_result = take_result_or_refusal

    def hold_flush(self, fd: int) -> None:
        """Wait as long as the disk needs for a flush. Each way to flush must call this."""
        control = self._control
        if not control.flush_delay_s:
            return
        control.held_flushes += 1
        control.held_record_flushes += _has_records(fd)
        began_s = time.monotonic()
        # If the run is killed, the node must be able to stop.
        while os.getppid() == self._run_pid:
            left_s = began_s + control.flush_delay_s - time.monotonic()
            if left_s <= 0:
                return
            time.sleep(min(left_s, POLL_S))

    def _before_write(self, fd: int, buffers: Sequence[bytes], offset: int, *_: int) -> None:
        """Take the blocks that a file does not have yet. Preallocated ones cost nothing."""
        if not self._control.is_full:
            return
        end = offset + sum(map(len, buffers))
        found = os.fstat(fd)
        owned_bytes = max(found.st_size, getattr(found, "st_blocks", 0) * STAT_BLOCK_BYTES)
        if end > owned_bytes:
            self._take_space(end - owned_bytes)

    def _before_open(self, path: str, flags: int, *_: int, **__: object) -> None:
        if not self._control.is_full:
            return
        unnamed = getattr(os, "O_TMPFILE", -1)
        if flags & unnamed == unnamed or (flags & os.O_CREAT and not os.path.exists(path)):
            self._take_space(BLOCK_BYTES)

    def _before_create(self, path: str, *_: int, **__: object) -> None:
        if self._control.is_full and not os.path.exists(path):
            self._take_space(BLOCK_BYTES)

    def _take_space(self, size_bytes: int) -> None:
        """Raise OSError without room."""
        control = self._control
        size_bytes += -size_bytes % BLOCK_BYTES
        if size_bytes > control.free_bytes:
            self._count_files()
        if size_bytes > control.free_bytes:
            control.shortages += 1
            control.refusals += 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        control.free_bytes -= size_bytes

    def _count_files(self) -> None:
        """Give back the space of deleted files, unless another program has filled the disk."""
        control = self._control
        if control.size_bytes:
            control.free_bytes = max(control.room_bytes - used_bytes(self._directory), 0)

    def _with_little_space(self, statvfs: Callable[..., Any]) -> Callable[..., Any]:
        def measure(path: str) -> Any:
            found = statvfs(path)
            if not self._control.is_full:
                return found
            self._control.shortages += 1
            self._count_files()
            blocks = self._control.size_bytes // found.f_frsize or found.f_blocks
            free_blocks = min(found.f_bavail, self._control.free_bytes // found.f_frsize)
            # These three fields are f_blocks, f_bfree and f_bavail.
            return type(found)((*found[:2], blocks, free_blocks, free_blocks, *found[5:]))

        return measure


def _has_records(fd: int) -> bool:
    try:
        directory, name = os.path.split(os.readlink(f"/proc/self/fd/{fd}"))
    except OSError:
        return False
    folder = os.path.basename(directory)
    return folder == JOURNAL_FOLDER or (name.endswith(".log") and METADATA_LOG not in folder)


def _replace(
    module_name: str, name: str, make: Callable[[Callable[..., Any]], Callable[..., Any]]
) -> None:
    module = importlib.import_module(module_name)
    original = getattr(module, name)
    replacement = make(original)
    setattr(module, name, replacement)
    if original in os.supports_dir_fd:  # shutil looks there to choose how it removes a tree.
        os.supports_dir_fd.add(replacement)


def _wrap(module_name: str, name: str, before: Callable[..., None]) -> None:
    """Call `before` with the arguments of each call of a function."""

    def make(original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **keywords: Any) -> Any:
            before(*arguments, **keywords)
            return original(*arguments, **keywords)

        return call

    _replace(module_name, name, make)


if __name__ == "__main__":
    control_path = sys.argv.pop(1)
    FaultyDisk(open_control(control_path), os.path.dirname(control_path)).install()
    runpy.run_module("raftlog_cli", run_name="__main__", alter_sys=True)
