"""The cache of what was read from the archive."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from raftlog.base.errors import StoreError
from raftlog.node.broker.archive.cache import ENTRY_BYTES, LOADS_MAX, Cache
from raftlog.testing.simulation.virtual_time import run


async def load(loaded: list[int], key: int) -> tuple[int, int]:
    loaded.append(key)
    await asyncio.sleep(1)
    if key < 0:
        raise StoreError("down")
    return key, 100


def test_a_load_is_shared_and_outlives_its_reader_but_an_error_is_not_kept() -> None:
    async def main() -> None:
        cache = Cache(10**6)
        loaded = []
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(cache.get(1, partial(load, loaded, 1)), 0.5)
        assert await cache.get(1, partial(load, loaded, 1)) == 1
        for _ in range(2):
            with pytest.raises(StoreError):
                await cache.get(-1, partial(load, loaded, -1))
        assert loaded == [1, -1, -1]

    run(main())


def test_loads_and_entries_are_bounded_and_a_demoted_entry_goes_first() -> None:
    async def main() -> None:
        cache = Cache(3 * (100 + ENTRY_BYTES))
        loaded = []
        keys = list(range(3 * LOADS_MAX))
        reads = asyncio.gather(*(cache.get(key, partial(load, loaded, key)) for key in keys))
        await asyncio.sleep(0.5)
        assert len(loaded) == LOADS_MAX
        assert await reads == keys == loaded
        assert cache.size_bytes == cache.size_bytes_max
        kept = loaded[-3:]
        cache.demote(kept[-1])
        await cache.get(1000, partial(load, loaded, 1000))
        assert [cache.peek(key) for key in kept] == [*kept[:2], None]

    run(main())


def test_closing_ends_the_readers() -> None:
    async def main() -> None:
        cache = Cache(10**6)
        read = asyncio.ensure_future(cache.get(1, partial(load, [], 1)))
        await asyncio.sleep(0.5)
        await cache.close()
        with pytest.raises(StoreError, match="stopping"):
            await read

    run(main())
