"""What a command does when the reader of its output ends first, as `head` does.

By default, it discards its further output, finishes, and has its usual exit status. Only a part
that changes nothing, and that may print for long, ends with its reader.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

import typer

from raftlog.base.system.pipes import discard, is_reader_gone, needing_reader


@contextmanager
def only_printing() -> Iterator[None]:
    """End the command with status 0 if the reader ends. Nothing may be left to do afterwards."""
    try:
        with needing_reader():
            yield
    except OSError as error:
        if not is_reader_gone(error):
            raise
        discard(sys.stdout.fileno())
        raise typer.Exit from None
