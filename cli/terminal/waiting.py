"""Says what a command is waiting for, also if its output goes to a log or a pipe."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from raftlog.base.text.display import duration_text

from .output import print_warning

QUIET_S: Final = 8.0  # A usual wait prints nothing.
REPEAT_S: Final = 30.0


@contextmanager
def waiting(activity: str) -> Iterator[Callable[[str], None]]:
    """Print `still ACTIVITY` from time to time. Yields a function that sets another activity.

    A thread prints, so this also covers a call that blocks. Ask no question within the block.
    """
    started_s = time.monotonic()
    has_ended = threading.Event()

    def change(text: str) -> None:
        nonlocal activity
        activity = text

    def remind() -> None:
        pause_s = QUIET_S
        while not has_ended.wait(pause_s):
            with suppress(OSError):
                print_warning(f"still {activity} ({duration_text(time.monotonic() - started_s)})")
            pause_s = REPEAT_S

    thread = threading.Thread(target=remind, name="waiting", daemon=True)
    thread.start()
    try:
        yield change
    finally:
        has_ended.set()
        thread.join()
