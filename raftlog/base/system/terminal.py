"""Standard input, output and error, whether they are a terminal, a pipe or a log file."""

from __future__ import annotations

import codecs
import io
import os
import sys
from typing import Final, TextIO

if sys.platform == "win32":
    from raftlog.base.system import windows_processes
    from raftlog.base.system.files import native_path

# Python would call `more` there, which shows neither colours nor all characters.
HAS_PAGER: Final = sys.platform != "win32"
END_OF_INPUT_KEYS: Final = "Ctrl-Z and Enter" if sys.platform == "win32" else "Ctrl-D"

_OUTPUTS: Final = {"stdout": 1, "stderr": 2}


def prepare_output() -> None:
    """Configure the output so that it accepts all characters.

    On Windows, pipes and files get UTF-8 instead of the code page, and consoles accept escape
    codes.
    """
    if sys.platform == "win32":
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors=stream.errors)
                windows_processes.allow_escape_codes(stream.fileno())
    elif isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        codecs.register_error("raftlog.escape", _escape)
        sys.stdout.reconfigure(errors="raftlog.escape")


def _escape(error: UnicodeError) -> tuple[bytes, int]:
    """Encode a character that the locale lacks as a JSON escape.

    An undecodable byte of an argument or a file name stays as it is.
    """
    assert isinstance(error, UnicodeEncodeError)
    character = error.object[error.start]
    if "\udc80" <= character <= "\udcff":
        return character.encode("ascii", "surrogateescape"), error.start + 1
    units = character.encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
    return "".join(f"\\u{unit}" for unit in units).encode(), error.start + 1


def open_appending(path: str | os.PathLike[str]) -> io.FileIO:
    """Open a log file to which several processes may append. It can be renamed while it is open."""
    if sys.platform == "win32":
        return io.FileIO(windows_processes.open_appending(native_path(path)), "w")
    return io.FileIO(path, "a")


def append_whole(file: io.FileIO, data: bytes) -> None:
    """Write to a file of `open_appending` so that no write of another process overlaps.

    Wine and network drives do not ensure that.
    """
    if sys.platform == "win32":
        with windows_processes.turn_to_append():
            file.write(data)
    else:
        file.write(data)


def redirect_output(path: str | os.PathLike[str]) -> None:
    """Append all further output of this process to a file, also that of libraries in C."""
    with open_appending(path) as file:
        sys.stdout.flush()
        for name, fd in _OUTPUTS.items():
            is_console = sys.platform == "win32" and os.isatty(fd)
            os.dup2(file.fileno(), fd)
            if is_console:  # Python's stream for a console of Windows can't write to a file.
                stream = open(  # noqa: SIM115
                    fd, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False
                )
                setattr(sys, name, stream)


def take_output() -> int:
    """Return a descriptor for the pipe that is standard output.

    All other output goes to standard error from now on.

    A write to a full pipe fails instead of waiting, except on Windows.
    """
    pipe = os.dup(_OUTPUTS["stdout"])
    os.dup2(_OUTPUTS["stderr"], _OUTPUTS["stdout"])
    if sys.platform != "win32":
        os.set_blocking(pipe, False)
    return pipe


def open_terminal() -> TextIO:
    """Open the terminal of standard input for writing. Raises OSError."""
    if sys.platform == "win32":
        return open("CONOUT$", "w", encoding="utf-8")
    fd = os.open(os.ttyname(sys.stdin.fileno()), os.O_WRONLY | os.O_NOCTTY)
    return open(fd, "w", encoding=sys.stdin.encoding, errors="backslashreplace")


def piped_answer() -> bool | None:
    """Return the answer that standard input has for this process, or None if it has none.

    Only Linux can find that out without taking input from others.
    """
    if sys.platform == "linux" and sys.stdin is not None:
        from raftlog.base.system import linux_answers

        return linux_answers.piped_answer()
    return None
