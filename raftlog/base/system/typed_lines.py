"""The limit of a terminal for one line of input. It drops the rest of a longer line in silence."""

from __future__ import annotations

import os
import select
import sys
from typing import Final

LINUX_LINE_BYTES_MAX: Final = 4095  # `fpathconf` says 255 there.
QUIET_S: Final = 0.5


def line_bytes_max(fd: int) -> int | None:
    """Return the length at which a line of this input may be cut, or None if none is cut."""
    if sys.platform == "win32":
        return None
    else:
        import termios

        if not os.isatty(fd) or not termios.tcgetattr(fd)[3] & termios.ICANON:
            return None
        is_linux = sys.platform == "linux"
        return LINUX_LINE_BYTES_MAX if is_linux else os.fpathconf(fd, "PC_MAX_CANON") - 1


def drop_pasted_rest(fd: int) -> None:
    """Read a terminal until it is quiet, so that the shell does not run the rest of a paste."""
    if sys.platform != "win32":
        import termios

        while select.select([fd], [], [], QUIET_S)[0] and os.read(fd, 2**16):
            pass
        termios.tcflush(fd, termios.TCIFLUSH)
