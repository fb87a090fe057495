"""Closes the iterators of `Admin.consume` that are still open when the program exits.

This happens in an `atexit` handler, while their threads still run. Later, they could neither
acknowledge records nor leave their group.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Generator
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

from raftlog.client.errors import ClientError
from raftlog.records.record import ConsumedRecord

# The open iterators, each with the id of the process that created it. A forked child must not
# close those of its parent.
_open: Final[WeakKeyDictionary[Generator[ConsumedRecord, None, None], int]] = WeakKeyDictionary()


def closed_at_exit(
    records: Generator[ConsumedRecord, None, None],
) -> Generator[ConsumedRecord, None, None]:
    _open[records] = os.getpid()
    return records


@atexit.register
def _close_all() -> None:
    for records, process_id in list(_open.items()):
        # ValueError: another thread is inside the iterator.
        with suppress(ClientError, ValueError):
            if process_id == os.getpid():
                records.close()
