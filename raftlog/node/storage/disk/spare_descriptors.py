"""A reserve of file descriptors, so that a node can open a file when the process has run out.

The limit on connections normally prevents a shortage. But a burst of connections is accepted
before the first one is refused, and threads need descriptors too.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Callable
from typing import Final

SPARE_COUNT: Final = 16
RETRY_PAUSE_S: Final = 0.01
# The retries when the reserve is empty. Other threads may be about to close their descriptors.
RETRIES_MAX: Final = 100


def is_shortage(error: OSError) -> bool:
    """True if the process or the system has no descriptor left."""
    return error.errno in (errno.EMFILE, errno.ENFILE)


class SpareDescriptors:
    """Open descriptors of the null device, which are closed to make room for a real file.

    The reserve is empty until `hold` is called. Several threads may use this object.
    """

    def __init__(self) -> None:
        self._wanted_count = 0
        self._held: list[int] = []

    def hold(self, count: int = SPARE_COUNT) -> None:
        """Set the size of the reserve, and fill it."""
        self._wanted_count = count
        while len(self._held) > count:
            self._give_up_one()
        self.refill()

    def refill(self) -> bool:
        """Replace those that were used. Return False if descriptors are still short."""
        while len(self._held) < self._wanted_count:
            try:
                self._held.append(os.open(os.devnull, os.O_RDONLY))
            except OSError as error:
                return not is_shortage(error)
        return True

    def call[Result](self, action: Callable[..., Result], *arguments: object) -> Result:
        """Call something that needs a descriptor, with a spare one if necessary. Raises OSError."""
        self.refill()
        retries = 0
        while True:
            try:
                return action(*arguments)
            except OSError as error:
                if not is_shortage(error) or retries >= RETRIES_MAX:
                    raise
            if not self._give_up_one():
                retries += 1
                time.sleep(RETRY_PAUSE_S)

    def _give_up_one(self) -> bool:
        with contextlib.suppress(IndexError):
            os.close(self._held.pop())
            return True
        return False


SPARE: Final = SpareDescriptors()  # For all files of this process.
