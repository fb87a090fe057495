"""Tasks that must not end."""

from __future__ import annotations

import asyncio
import logging

import pytest

from raftlog.base.background import repeat
from raftlog.base.errors import StorageError


def test_work_goes_on_after_any_error_and_each_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    turns = [ValueError("odd"), ValueError("odd"), None, StorageError("full"), None]
    done = asyncio.Event()

    async def work() -> None:
        error = turns.pop(0)
        if not turns:
            done.set()
        if error is not None:
            raise error

    async def main() -> None:
        task = asyncio.create_task(repeat(work, interval_ms=0, what="looking"))
        await done.wait()
        task.cancel()

    with caplog.at_level(logging.ERROR):
        asyncio.run(main())
    assert [(record.message, bool(record.exc_info)) for record in caplog.records] == [
        ("looking failed, and is tried again: ValueError: odd", True),
        ("looking failed, and is tried again: full", False),
    ]
