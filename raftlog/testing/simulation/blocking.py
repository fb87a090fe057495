"""Interrupts a program that blocks the event loop, because the simulation would hang otherwise."""

from __future__ import annotations

import _thread
import contextlib
import sys
import threading
import traceback
from collections.abc import Iterator
from typing import Final

from raftlog.testing.simulation.program_loop import ProgramLoop, Unsupported

BLOCKED_S_MAX: Final = 30  # Real seconds: a busy machine must not count as blocked.
FRAMES_SHOWN: Final = 4


@contextlib.contextmanager
def interrupted(loop: ProgramLoop, *, after_s: int = BLOCKED_S_MAX) -> Iterator[None]:
    """Raise Unsupported when one callback or one step of a task takes longer than `after_s`.

    This works only in the main thread, because no other thread can be interrupted.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    main_id = threading.get_ident()
    ended = threading.Event()
    stacks: list[str] = []

    def watch() -> None:
        turn = -1
        unchanged_s = 0
        while not ended.wait(1):
            unchanged_s = unchanged_s + 1 if loop.turn_count == turn else 0
            turn = loop.turn_count
            if unchanged_s >= after_s:
                frames = traceback.format_stack(sys._current_frames()[main_id])
                stacks.append("".join(frames[-FRAMES_SHOWN:]))
                _thread.interrupt_main()
                return

    watcher = threading.Thread(target=watch, name="raftlog-simulation", daemon=True)
    watcher.start()
    try:
        yield
    except KeyboardInterrupt:
        if not stacks:  # The user has pressed Ctrl-C.
            raise
        raise Unsupported(
            f"the program blocks the event loop for more than {after_s} s; use `await` instead:\n"
            f"{stacks[0]}"
        ) from None
    finally:
        ended.set()
        watcher.join()
