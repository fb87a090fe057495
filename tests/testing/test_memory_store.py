"""The simulated object store and its faults."""

import asyncio

import pytest

from raftlog.base.errors import ObjectMissing, StoreError
from raftlog.testing.simulation.memory_store import MemoryStore, StoreFault
from raftlog.testing.simulation.virtual_time import run

pytestmark = pytest.mark.failover


def test_a_healthy_store_keeps_the_contract():
    async def main():
        client = MemoryStore().client()
        assert sorted(
            await asyncio.gather(client.create("a/1", b"hello"), client.create("a/1", b"hello"))
        ) == [False, True]
        await client.put("b/1", b"x")
        assert await client.get("a/1", start=3, end=9) == b"lo"
        assert [stored async for stored in client.list("a/")] == [("a/1", 5)]
        await client.delete(["a/1", "a/2"])
        with pytest.raises(ObjectMissing):
            await client.size("a/1")

    run(main())


@pytest.mark.parametrize(
    ("fault", "fails", "at_once", "later"),
    [
        pytest.param(StoreFault.DOWN, True, None, None, id="down"),
        pytest.param(StoreFault.SLOW, False, b"1234", b"1234", id="slow"),
        pytest.param(StoreFault.LOSES_REPLIES, True, b"1234", b"1234", id="loses-replies"),
        pytest.param(StoreFault.LATE, True, None, b"1234", id="late"),
        pytest.param(StoreFault.MISSING, True, None, None, id="missing"),
        pytest.param(StoreFault.EMPTY, False, None, None, id="empty"),
        pytest.param(StoreFault.DROPS_WRITES, False, None, None, id="drops-writes"),
        pytest.param(StoreFault.CUTS_WRITES, False, b"12", b"12", id="cuts-writes"),
    ],
)
def test_a_write_meets_a_fault(fault, fails, at_once, later):
    async def main():
        store = MemoryStore()
        store.set_fault(fault)
        (outcome,) = await asyncio.gather(store.client().put("a", b"1234"), return_exceptions=True)
        assert (isinstance(outcome, StoreError), store.objects.get("a")) == (fails, at_once)
        await asyncio.sleep(store.slow_s)
        assert store.objects.get("a") == later

    run(main())


def test_a_damaged_read_leaves_the_object_intact():
    async def main():
        store = MemoryStore()
        store.objects["a"] = b"1234"
        store.set_fault(StoreFault.DAMAGES_READS)
        assert await store.client().get("a") != store.objects["a"] == b"1234"

    run(main())


def test_a_hanging_write_continues_unless_its_process_was_killed():
    async def main():
        store = MemoryStore()
        store.set_fault(StoreFault.HANGS)
        killed = store.client()
        writes = asyncio.gather(
            killed.put("killed", b""), store.client().put("alive", b""), return_exceptions=True
        )
        await asyncio.sleep(1000)
        assert not store.objects
        killed.die()
        store.set_fault(None)
        await writes
        assert list(store.objects) == ["alive"]

    run(main())
