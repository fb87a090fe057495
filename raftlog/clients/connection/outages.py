"""Lets a watch outlast an outage of the cluster."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from raftlog.base.codes import Code

from .brokers import RETRIABLE_CODES, is_retriable
from .errors import ClientError
from .progress import OnProgress, Progress

OUTAGE_CODES: Final = RETRIABLE_CODES | {Code.REQUEST_TIMED_OUT}
PAUSE_S: Final = 0.5


def is_outage(error: ClientError) -> bool:
    """True if the cluster, or a part of it, does not work at the moment."""
    return is_retriable(error, OUTAGE_CODES)


def outlast[T](ask: Callable[[], T], progress: OnProgress | None) -> T:
    """Repeat `ask` for as long as an outage lasts, which `progress` gets once.

    Raises any other ClientError.
    """
    is_reported = False
    while True:
        try:
            return ask()
        except ClientError as error:
            if not is_outage(error):
                raise
            if progress is not None and not is_reported:
                progress(Progress(f"{error}; still trying"))
            is_reported = True
        time.sleep(PAUSE_S)
