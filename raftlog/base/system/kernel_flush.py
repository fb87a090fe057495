"""Lets Linux flush a file in the background, with its native asynchronous I/O.

The library caio can do the same. But its import costs a node 4 MiB, and its wheel needs glibc 2.34.
Sources: io_setup(2), io_submit(2), io_getevents(2), io_destroy(2) and linux/aio_abi.h.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
from typing import Final, NamedTuple


class _CallNumbers(NamedTuple):
    """The numbers of the system calls, for which libc has no functions."""

    setup: int
    destroy: int
    submit: int
    get_events: int


# Both are little-endian. A 32-bit process on such a machine has other numbers.
_CALL_NUMBERS: Final = {
    "x86_64": _CallNumbers(setup=206, destroy=207, submit=209, get_events=208),
    "aarch64": _CallNumbers(setup=0, destroy=1, submit=2, get_events=4),
}
_IOCB_CMD_FDSYNC: Final = 3  # Since Linux 4.18.
_IOCB_FLAG_RESFD: Final = 1
# Of `struct iocb`: aio_lio_opcode, aio_fildes, aio_flags and aio_resfd. The rest must be zero.
_REQUEST: Final = struct.Struct("<16xH2xI32xII")
_EVENT: Final = struct.Struct("<16xq8x")  # Of `struct io_event`: res.


class KernelFlush:
    """Runs one fdatasync at a time. The descriptor `ended_fd` is readable when that has ended."""

    def __init__(self) -> None:
        """Raises OSError if the system lacks the calls, or a sandbox or a limit refuses them."""
        self._numbers = _call_numbers()
        try:
            import ctypes
        except ImportError as error:
            raise OSError(errno.ENOSYS, "this Python has no ctypes") from error

        # PyDLL keeps the interpreter's lock, which another thread could hold for milliseconds.
        self._syscall = ctypes.PyDLL(None, use_errno=True).syscall
        self._blocking_syscall = ctypes.CDLL(None).syscall
        for function in (self._syscall, self._blocking_syscall):
            function.argtypes = [ctypes.c_long] * 6
        self._get_errno = ctypes.get_errno
        self._request = ctypes.create_string_buffer(_REQUEST.size)
        self._requests = ctypes.c_void_p(ctypes.addressof(self._request))
        self._requests_address = ctypes.addressof(self._requests)
        self._event = ctypes.create_string_buffer(_EVENT.size)
        self._event_address = ctypes.addressof(self._event)

        context = ctypes.c_long()
        self.ended_fd = _new_event_fd()
        try:
            self._call(self._numbers.setup, 1, ctypes.addressof(context), 0, 0)
        except OSError:
            os.close(self.ended_fd)
            raise
        self._context = context.value
        try:
            self.take_result()  # Never begin a flush whose result a sandbox would withhold.
        except OSError:
            self.close()
            raise

    def begin(self, fd: int) -> None:
        """Begin a flush, without waiting for the disk. `fd` may be closed before the flush ends.

        Raises OSError if the kernel refuses. Then no flush has begun.
        """
        _REQUEST.pack_into(self._request, 0, _IOCB_CMD_FDSYNC, fd, _IOCB_FLAG_RESFD, self.ended_fd)
        self._call(self._numbers.submit, self._context, 1, self._requests_address, 0)

    def take_result(self) -> int | None:
        """Return the errno of the flush that has ended, 0 for a success, or None if none has."""
        try:  # noqa: SIM105 (Each durable write comes here.)
            os.read(self.ended_fd, 8)
        except BlockingIOError:
            pass
        # The kernel stores the event before it signals the descriptor. With a minimum of no
        # events, this call never waits.
        if not self._call(self._numbers.get_events, self._context, 0, 1, self._event_address):
            return None
        result: int = _EVENT.unpack_from(self._event)[0]
        return -result

    def close(self) -> None:
        """Release the kernel's resources. This blocks for milliseconds, and while a flush runs."""
        self._blocking_syscall(self._numbers.destroy, self._context, 0, 0, 0, 0)
        os.close(self.ended_fd)

    def _call(self, number: int, first: int, second: int, third: int, fourth: int) -> int:
        result: int = self._syscall(number, first, second, third, fourth, 0)
        if result < 0:
            error_number = self._get_errno()
            raise OSError(error_number, os.strerror(error_number))
        return result


def _call_numbers() -> _CallNumbers:
    if sys.platform == "linux" and sys.maxsize > 2**32 and hasattr(os, "eventfd"):
        numbers = _CALL_NUMBERS.get(os.uname().machine)
        if numbers is not None:
            return numbers
    raise OSError(errno.ENOSYS, "that needs Linux on x86-64 or ARM64")


def _new_event_fd() -> int:
    if sys.platform != "linux":
        raise OSError(errno.ENOSYS, "this system has no eventfd")
    return os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
