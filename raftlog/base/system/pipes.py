"""Standard output and error as pipes, whose readers may end first, as `head` does."""

from __future__ import annotations

import errno
import io
import os
import select
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

OUTPUT: Final = 1
POLL_S_MIN: Final = 0.00005
POLL_S_MAX: Final = 0.005
# A reader that wants no more ends within this time after its last read.
ENDING_S: Final = 0.05


class _Pipe(io.FileIO):
    """Discards what its reader no longer takes, unless `needs_reader`."""

    needs_reader = False  # Only for standard output.

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError as error:
            is_needed = self.needs_reader and self.fileno() == OUTPUT
            if is_needed or not is_reader_gone(error, self.fileno()):
                raise
            discard(self.fileno())
            return super().write(data)


def outlive_readers() -> None:
    """Let this process continue without its output if the reader of a pipe ends.

    An output that the shell has closed, as with `>&-`, becomes a pipe whose reader has ended.
    """
    for fd, name in enumerate(("stdout", "stderr"), OUTPUT):
        stream = getattr(sys, name) or _open_without_reader(fd)
        if not (isinstance(stream, io.TextIOWrapper) and _is_pipe(stream)):
            continue
        stream.flush()
        pipe = _Pipe(stream.fileno(), "w", closefd=False)
        is_buffered = isinstance(stream.buffer, io.BufferedWriter)
        replacement = io.TextIOWrapper(
            io.BufferedWriter(pipe) if is_buffered else pipe,
            encoding=stream.encoding,
            errors=stream.errors,
            line_buffering=stream.line_buffering,
            write_through=stream.write_through,
        )
        setattr(sys, name, replacement)


def _open_without_reader(fd: int) -> io.TextIOWrapper:
    reader, writer = os.pipe()
    os.close(reader)
    if writer != fd:
        os.dup2(writer, fd)
        os.close(writer)
    os.set_inheritable(fd, True)
    return open(fd, "w", encoding="utf-8", errors="backslashreplace", closefd=False)


@contextmanager
def needing_reader() -> Iterator[None]:
    """Let a write to standard output raise if its reader has ended. See `is_reader_gone`."""
    before = _Pipe.needs_reader
    _Pipe.needs_reader = True
    try:
        yield
    finally:
        _Pipe.needs_reader = before


def discard(fd: int) -> None:
    """Send all further output of a descriptor nowhere."""
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), fd)


def is_reader_gone(error: BaseException | None, fd: int = OUTPUT) -> bool:
    """True if a write has failed because the reader of the pipe has ended.

    Windows reports that as an invalid argument.
    """
    if (
        sys.platform == "win32"
        and isinstance(error, OSError)
        and error.errno == errno.EINVAL
        and not (error.filename or error.winerror)
    ):
        return stat.S_ISFIFO(os.fstat(fd).st_mode)
    return isinstance(error, BrokenPipeError)


def check_reader() -> None:
    """Raise BrokenPipeError if the output is a pipe whose reader has ended, without writing.

    Windows reports the end only at the next write.
    """
    if sys.platform != "win32" and _is_pipe(sys.stdout) and _has_ended(sys.stdout.fileno()):
        raise BrokenPipeError


class Delivery:
    """Finds out how much of standard output has arrived. Only a pipe delays that.

    A reader such as `head` takes more from the pipe than it uses, and then ends. So bytes count as
    delivered only if the reader is still there ENDING_S after it has taken them.
    """

    def __init__(self) -> None:
        is_pipe = sys.platform != "win32" and _is_pipe(sys.stdout)
        self._fd = sys.stdout.fileno() if is_pipe else None
        self._delivered_bytes = 0
        # What the reader had taken at an earlier look, and the time of that look.
        self._taken_bytes = 0
        self._taken_s = 0.0

    def wait(self, written_bytes: int, *, wait_s: float = 0, reader_may_end: bool = False) -> int:
        """Return the delivered part of the flushed output, after waiting up to `wait_s` for all.

        With `reader_may_end`, all that has left the pipe is delivered.
        """
        if self._fd is None:
            return written_bytes
        deadline_s = time.monotonic() + wait_s
        pause_s = POLL_S_MIN
        while True:
            now_s = time.monotonic()
            has_ended = _has_ended(self._fd)
            taken_bytes = written_bytes - _unread_bytes(self._fd)
            if reader_may_end:
                self._delivered_bytes = max(self._delivered_bytes, taken_bytes)
            elif not has_ended:
                self._note(taken_bytes, alive_s=now_s)
            if self._delivered_bytes >= written_bytes or has_ended or now_s >= deadline_s:
                return self._delivered_bytes
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_S_MAX)

    def _note(self, taken_bytes: int, *, alive_s: float) -> None:
        if alive_s - self._taken_s >= ENDING_S:
            self._delivered_bytes = max(self._delivered_bytes, self._taken_bytes)
        if self._taken_bytes <= self._delivered_bytes:
            self._taken_bytes = taken_bytes
            self._taken_s = time.monotonic()


def _has_ended(fd: int) -> bool:
    if sys.platform == "win32":
        return False
    poll = select.poll()
    poll.register(fd, select.POLLOUT)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))


def _is_pipe(stream: Any) -> bool:
    """Some shells and runtimes use sockets as pipes."""
    try:
        mode = os.fstat(stream.fileno()).st_mode
    except OSError, ValueError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _unread_bytes(fd: int) -> int:
    """Return the bytes in a pipe, or more for a socket. Only Linux reports them to the writer."""
    if sys.platform == "linux":
        import fcntl
        import termios

        with suppress(OSError):
            is_socket = stat.S_ISSOCK(os.fstat(fd).st_mode)
            request = termios.TIOCOUTQ if is_socket else termios.FIONREAD
            return int.from_bytes(fcntl.ioctl(fd, request, bytes(4)), sys.byteorder)
    return 0
