"""Reports the errors that nodes log.

Only errors of a disk that failed or was cut off, and records that are set aside, are expected.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Final

CHECKER: Final = "error logged"
# Tasks of a killed node run into these errors.
DEAD_DISK: Final = ("this node was killed", "opened before the crash")
FULL: Final = "no space left on device"
BROKEN: Final = "input/output error"
# After elections without proof, as when all replicas have crashed.
SET_ASIDE: Final = "may have been committed and were set aside"
EXPECTED: Final = (*DEAD_DISK, FULL, BROKEN, SET_ASIDE)


class _Errors(logging.Handler):
    def __init__(self, report: Callable[[str], None]) -> None:
        super().__init__(logging.ERROR)
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        said = record.getMessage() + (
            f": {type(error).__name__}: {error}" if error is not None else ""
        )
        if not any(expected in said for expected in EXPECTED):
            self._report(f"{CHECKER}: at {asyncio.get_running_loop().time():.3f} s: {said}")


@contextlib.contextmanager
def watching(report: Callable[[str], None], *, only_tracebacks: bool = False) -> Iterator[None]:
    """Report each logged error while the context lasts, or only those with a traceback.

    Nothing is printed.
    """
    logger = logging.getLogger("raftlog")
    disabled = logging.root.manager.disable
    handler = _Errors(report)
    propagates = logger.propagate
    handler.addFilter(lambda record: bool(record.exc_info) or not only_tracebacks)
    logger.addHandler(handler)
    logger.propagate = False
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        logging.disable(disabled)
        logger.propagate = propagates
        logger.removeHandler(handler)
