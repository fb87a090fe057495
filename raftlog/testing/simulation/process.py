"""A process that runs the user's program.

It can crash at any `await`, and is then started again.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

from raftlog.testing.simulation.program_loop import ProgramLoop, Unsupported
from raftlog.testing.simulation.virtual_time import OWNER

RESTART_S: Final = 1.0  # After the program has ended by itself.
ATTEMPTS: Final = 3  # A pending crash happens at the latest after this many changes.
STOP_S_MAX: Final = 30.0  # A program that takes longer to stop is killed.


@dataclass(slots=True)
class _Crash:
    """A pending crash. See `Process.crash_after`."""

    commit: bool
    crashed: asyncio.Future[None]
    attempts_left: int = ATTEMPTS


class Process:
    """One instance of the program.

    Everything that it starts, and all its connections, end with it.
    """

    def __init__(
        self,
        loop: ProgramLoop,
        name: str,
        program: Callable[[], Awaitable[Any]],
        note: Callable[[str], None],
    ) -> None:
        self.name = name
        self.errors: list[BaseException] = []  # Those that ended the program.
        self._loop = loop
        self._program = program
        self._note = note
        self._start_count = 0
        self._task: asyncio.Task[Any] | None = None
        self._crash: _Crash | None = None

    @property
    def owner(self) -> str:
        return f"{self.name}, start {self._start_count}"

    def runs_as(self, owner: str) -> bool:
        """True if the process runs and was not started again since it had this name."""
        return self._task is not None and owner == self.owner

    def start(self) -> None:
        if self._task is not None:
            return
        self._start_count += 1
        self._note(f"{self.name} starts")
        context = contextvars.copy_context()
        context.run(OWNER.set, self.owner)
        self._task = self._loop.create_task(self._main(), context=context)
        self._task.add_done_callback(self._ended, context=contextvars.Context())

    async def _main(self) -> None:
        running = self._program()
        if not inspect.isawaitable(running):
            raise Unsupported("simulate needs an `async def` function")
        await running

    def _ended(self, task: asyncio.Task[Any]) -> None:
        if task is not self._task:
            return
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.errors.append(error)
        self.kill(
            "ends" if error is None else f"ends with {type(error).__name__}: {error}",
            down_s=RESTART_S,
        )

    def kill(self, how: str = "crashes", *, down_s: float) -> None:
        """End the process at once, and start it again after `down_s`.

        No `except` or `finally` of the program runs.
        """
        if self._task is None:
            return
        self._note(f"{self.name} {how}")
        self._task = self._crash = None
        # Its tasks are never resumed. Cancelling them would run their `finally` blocks.
        self._loop.pause(self.owner)
        self._loop.network.drop_node(self.owner)
        self._loop.call_later(down_s, self.start, context=contextvars.Context())

    def stop(self) -> None:
        """Ask the program to end, as a deployment does. It is started again afterwards."""
        if self._task is None:
            return
        self._note(f"{self.name} is asked to stop")
        task = self._task
        owner = self.owner
        if not self._loop.send_signal(owner, signal.SIGTERM):
            task.cancel()

        def end() -> None:
            if self._task is task:
                self.kill("is killed, because it did not stop", down_s=RESTART_S)

        self._loop.call_later(STOP_S_MAX, end, context=contextvars.Context())

    def pause(self) -> Callable[[], None]:
        """Freeze the process. Call the result to continue."""
        owner = self.owner
        self._note(f"{self.name} freezes")
        self._loop.pause(owner)

        def resume() -> None:
            if self._task is not None and self.owner == owner:
                self._note(f"{self.name} continues")
                self._loop.resume(owner)

        return resume

    def crash_after(self, *, commit: bool, down_s: float) -> asyncio.Future[None]:
        """Crash right after the program's next external change, before it learns the result.

        With `commit`, the change is an offset commit; without, it is any other change. A crash
        finds more bugs while a database call is open too, so it waits for such a moment, but for
        at most ATTEMPTS changes.
        """
        crashed = self._loop.create_future()
        crashed.add_done_callback(lambda _: self.kill(down_s=down_s), context=contextvars.Context())
        self._crash = _Crash(commit, crashed)
        return crashed

    def changed(self, *, commit: bool, is_busy: bool) -> None:
        """Note that the program has changed its database or the cluster. This may crash it."""
        crash = self._crash
        if crash is None or crash.commit != commit:
            return
        crash.attempts_left -= 1
        if is_busy or crash.attempts_left == 0:
            self._crash = None
            crash.crashed.set_result(None)
