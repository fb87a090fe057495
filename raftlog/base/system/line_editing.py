"""Editing, history and completion for `input`.

They come from GNU readline, from libedit on macOS, and from pyreadline3 on Windows.

Without one of these, lines are read as the terminal gives them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final

HISTORY_LINES_MAX: Final = 1000

# It takes a word, and the parts of the line before and after it.
type Complete = Callable[[str, str, str], Sequence[str]]


@contextmanager
def editing_lines(history: Path | None, complete: Complete, *, word_breaks: str) -> Iterator[None]:
    """Enable Tab completion, and keep the history in a file that only its owner may read.

    A history file that can't be read or written is ignored.
    """
    try:
        readline: Any = import_module("readline")
    except ImportError:
        yield
        return
    matches: list[str] = []

    def match(word: str, number: int) -> str | None:
        # readline asks for one match at a time, starting with number 0.
        if number == 0:
            line = readline.get_line_buffer()
            before = line[: readline.get_begidx()]
            after = line[readline.get_endidx() :]
            matches[:] = complete(word, before, after)
        return matches[number] if number < len(matches) else None

    readline.parse_and_bind(
        "bind ^I rl_complete" if "libedit" in (readline.__doc__ or "") else "tab: complete"
    )
    readline.set_completer_delims(word_breaks)
    readline.set_completer(match)
    readline.set_history_length(HISTORY_LINES_MAX)
    if history is not None:
        with suppress(OSError, ValueError):
            readline.read_history_file(str(history))
    try:
        yield
    finally:
        readline.set_completer(None)
        if history is not None:
            with suppress(OSError):
                history.parent.mkdir(parents=True, exist_ok=True)
                history.touch(mode=0o600)
                readline.write_history_file(str(history))
