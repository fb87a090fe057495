"""Closes the iterators that a program leaves open, while their threads still run.

Later they could not acknowledge or leave their group.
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

# Each with its process id.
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
