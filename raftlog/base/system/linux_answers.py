"""Peeks at standard input for the answer to a question, without consuming any of it.

Scripts run commands with all kinds of input. In a `while read` loop, standard input is the list of
the loop. Its next item may be called `y`, and must stay there for the loop. So an answer counts
only if no other process can read the same input.
"""

from __future__ import annotations

import os
import select
import socket
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

assert sys.platform == "linux"

INPUT: Final = 0
ANSWERS: Final = {b"y": True, b"yes": True, b"n": False, b"no": False}
LOOK_BYTES: Final = 16
ANSWER_S_MAX: Final = 0.5  # `echo n |` may start later than this process.
SPLICE_F_NONBLOCK: Final = 2
PROCESSES: Final = Path("/proc")
# Programs that leave their input to the command that they run.
NEVER_READING: Final = ("timeout", "time", "uv")


def piped_answer() -> bool | None:
    """Return the answer in the first line of standard input, if no other process can read it."""
    try:
        start = _first_bytes(wait_s=0)
        # Wait for an answer only if it could count.
        if start is None and _is_own_input():
            start = _first_bytes(wait_s=ANSWER_S_MAX)
        first_line, _, _ = (start or b"").partition(b"\n")
        answer = ANSWERS.get(first_line.strip().lower())
        return answer if answer is not None and _is_own_input() else None
    except OSError:
        return None


def _first_bytes(*, wait_s: float) -> bytes | None:
    """Return the first bytes of standard input without consuming them.

    Returns None if there are none yet. Raises OSError.
    """
    kind = os.fstat(INPUT).st_mode
    if stat.S_ISREG(kind):
        return os.pread(INPUT, LOOK_BYTES, os.lseek(INPUT, 0, os.SEEK_CUR))
    if not (stat.S_ISFIFO(kind) or stat.S_ISSOCK(kind)):
        return b""
    poll = select.poll()
    poll.register(INPUT, select.POLLIN)
    if not poll.poll(wait_s * 1000):
        return None
    if stat.S_ISFIFO(kind):
        return _peek_pipe()
    with socket.socket(fileno=os.dup(INPUT)) as connection:
        return connection.recv(LOOK_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)


def _peek_pipe() -> bytes:
    """Copy the first bytes of the pipe into another one, with tee(2)."""
    import ctypes

    reader, writer = os.pipe()
    try:
        copied = ctypes.CDLL(None, use_errno=True).tee(
            INPUT, writer, ctypes.c_size_t(LOOK_BYTES), SPLICE_F_NONBLOCK
        )
        return os.read(reader, LOOK_BYTES) if copied > 0 else b""
    finally:
        os.close(reader)
        os.close(writer)


def _is_own_input() -> bool:
    """True if no other process has standard input open for reading, as far as that can be seen.

    Raises OSError.
    """
    own = os.readlink(PROCESSES / "self/fd/0")
    parent = os.getppid()
    if parent:  # It is 0 if the parent is outside of this container.
        # The parent most likely runs the loop. If its descriptors are hidden from this user, this
        # call raises an error, and the answer does not count.
        os.listdir(PROCESSES / str(parent) / "fd")
    others = (
        entry
        for entry in PROCESSES.iterdir()
        if entry.name.isdigit() and int(entry.name) != os.getpid()
    )
    return not any(_can_read(process, own) for process in others)


def _can_read(process: Path, name: str) -> bool:
    """True if a process has this pipe, socket or file open for reading.

    Processes of other users can't be looked at.
    """
    with suppress(OSError):
        for file in (process / "fd").iterdir():
            with suppress(OSError):  # It may have been closed in the meantime.
                if os.readlink(file) == name and os.lstat(file).st_mode & stat.S_IRUSR:
                    program = (process / "comm").read_text("utf-8", "replace").strip()
                    return program not in NEVER_READING
    return False
