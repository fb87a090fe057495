"""Ctrl-C and SIGTERM for commands that must finish a step before they end.

Python raises KeyboardInterrupt anywhere, also in a function that librdkafka calls for an
acknowledgement. Its result would be lost, and the command would end with a SystemError.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterable, Iterator
from typing import Any, Self

from raftlog.base.system.descriptors import after_fork
from raftlog.base.system.signals import STOP_SIGNALS


class Interrupts:
    """A context that delays KeyboardInterrupt until a safe point.

    Inside it, a signal raises KeyboardInterrupt only in `check`, in `awaited`, and at the end.
    """

    def __init__(self, *, is_impatient: bool = False, is_library: bool = False) -> None:
        """Choose which signals are delayed.

        Args:
            is_impatient: Ctrl-C after another signal raises KeyboardInterrupt at once. Use this for
                steps that may never end. A second SIGTERM does not: a launcher such as `uv run`
                forwards the one that the service manager also sends to its child.
            is_library: Delay only the KeyboardInterrupt that Python would raise anyway. SIGTERM
                and the program's own handlers stay as they are.
        """
        self._is_library = is_library
        self.count = 0  # Signals since the last KeyboardInterrupt.
        self.last_signal: int | None = None
        self._is_impatient = is_impatient
        self._is_awaiting = False
        self._previous_handlers: dict[int, Any] = {}

    def __enter__(self) -> Self:
        # Other threads can't set handlers, and get no signals.
        if threading.current_thread() is threading.main_thread():
            numbers = [
                number
                for number in STOP_SIGNALS
                if not self._is_library or signal.getsignal(number) is signal.default_int_handler
            ]
            self._previous_handlers = {
                number: signal.signal(number, self._received) for number in numbers
            }
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
        if kind is None:
            self.check()

    @staticmethod
    def leave_to_parent() -> None:
        """Restore the handlers in a forked child. Nothing there would act on a counted signal."""
        for number in STOP_SIGNALS:
            while isinstance(
                owner := getattr(signal.getsignal(number), "__self__", None), Interrupts
            ):
                signal.signal(number, owner._previous_handlers[number])

    def _received(self, number: int, *_: object) -> None:
        self.count += 1
        self.last_signal = number
        if self._is_impatient and self.count > 1 and number != signal.SIGTERM:
            self.check()
        if self._is_awaiting:
            # Python drops the exception if a finalizer is running. So `count` is not reset until
            # `awaited` has caught it.
            raise KeyboardInterrupt

    def check(self) -> None:
        """Raise KeyboardInterrupt if there was a signal."""
        if self.count:
            self.count = 0
            raise KeyboardInterrupt

    def awaited[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yield the items, and let a signal interrupt the wait for the next one.

        That wait may never end, as with input from a terminal.
        """
        try:
            self._is_awaiting = True
            self.check()
            for item in items:
                self._is_awaiting = False
                yield item
                self._is_awaiting = True
                if self.count:
                    raise KeyboardInterrupt
        except KeyboardInterrupt:
            self.count = 0
            raise
        finally:
            self._is_awaiting = False


after_fork(Interrupts.leave_to_parent)
