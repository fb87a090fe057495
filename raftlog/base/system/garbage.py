"""Spares the garbage collector work that would free nothing."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def long_lived_objects() -> Iterator[None]:
    """Pause garbage collection in this process, and then exclude all existing objects from it.

    This is for a bounded step of a start, in which nearly all new objects stay alive.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
