"""What follows an error in a background task."""

from __future__ import annotations

import asyncio

import pytest

from raftlog.base.background import RESTART_PAUSE_MS, OccasionalWork, lasting
from raftlog.testing.simulation.virtual_time import run


def test_lasting_work_begins_again_after_an_unexpected_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    results: list[Exception | None] = [
        RuntimeError("full"),
        TypeError("no"),
        None,
        RuntimeError("not reached"),
    ]

    async def work() -> None:
        result = results.pop(0)
        if result is not None:
            raise result

    async def main() -> None:
        await lasting(work, "counting")
        assert asyncio.get_running_loop().time() == pytest.approx(2 * RESTART_PAUSE_MS / 1000)

    run(main())
    assert len(results) == 1
    assert caplog.messages == [
        "counting failed and begins again: RuntimeError: full",
        "counting failed and begins again: TypeError: no",
    ]


def test_lasting_work_ends_with_a_fatal_error_and_when_it_is_cancelled() -> None:
    async def work() -> None:
        raise KeyError("wrong cluster")

    async def main() -> None:
        with pytest.raises(KeyError):
            await lasting(work, "counting", fatal=(KeyError,))
        counting = asyncio.ensure_future(lasting(lambda: asyncio.sleep(1000), "counting"))
        await asyncio.sleep(1)
        counting.cancel()
        await asyncio.wait([counting])
        assert counting.cancelled()

    run(main())


def test_work_that_is_abandoned_before_it_begins_is_settled() -> None:
    async def main() -> None:
        work = OccasionalWork(lambda: pytest.fail("the work has begun"), "counting")
        work.wake()
        work.abandon()
        await work.settled()

    run(main())
