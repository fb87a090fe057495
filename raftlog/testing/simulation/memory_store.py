"""An object store in memory, which can be slow, fail or corrupt data. Faults follow from a seed."""

from __future__ import annotations

import asyncio
import contextvars
import enum
import random
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from typing import Final

from raftlog.base.environment import Buffer, StoredObject
from raftlog.base.errors import ObjectMissing, StoreError


class StoreFault(enum.Enum):
    """What can happen to a request."""

    DOWN = "is down"  # The request fails, and changes nothing.
    HANGS = "hangs"  # The request waits until the fault ends or changes.
    SLOW = "is slow"
    LOSES_REPLIES = "loses replies"  # The request takes effect, and fails.
    LATE = "writes late"  # The request fails. A write or a deletion takes effect later.
    MISSING = "is missing"  # A missing bucket: every request raises ObjectMissing.
    # A drive that is not mounted: requests succeed, in `MemoryStore.mount_point`.
    EMPTY = "looks empty"
    DROPS_WRITES = "drops writes"  # `put` and `put_parts` succeed, but store nothing.
    CUTS_WRITES = "cuts writes"  # They succeed, but store only the first half.
    DAMAGES_READS = "damages reads"  # One bit of the reply to `get` is wrong.


_FAILING: Final = frozenset({StoreFault.DOWN, StoreFault.LOSES_REPLIES, StoreFault.LATE})


class MemoryStore:
    """A bucket. Each process uses it through a `client` of its own."""

    def __init__(self, seed: int = 0) -> None:
        self.objects: dict[str, bytes] = {}
        self.mount_point: dict[str, bytes] = {}
        self.delay_s = 0.01  # The longest time of a request.
        self.slow_s = 3.0  # The longest delay of SLOW and LATE.
        self.requests: Counter[str] = Counter()  # By the name of the method.
        self.faults: Counter[StoreFault] = Counter()  # The requests that met each fault.
        # The keys that LATE has written, perhaps after their deletion.
        self.late_writes: set[str] = set()
        self.random = random.Random(f"store {seed}")
        self._fault: tuple[StoreFault, float, Callable[[str, str], bool]] | None = None
        self._changed = asyncio.Event()

    def client(self) -> StoreClient:
        return StoreClient(self)

    def set_fault(
        self,
        fault: StoreFault | None,
        *,
        probability: float = 1.0,
        only: Callable[[str, str], bool] = lambda _method, _key: True,
    ) -> None:
        """Begin a fault, or end it with None.

        It hits each request with a `probability`, if `only` accepts its method and key.
        """
        self._fault = None if fault is None else (fault, probability, only)
        self._changed.set()
        self._changed = asyncio.Event()

    async def receive(self, method: str, key: str) -> StoreFault | None:
        """Wait until a request is handled, and return its fault."""
        self.requests[method] += 1
        await asyncio.sleep(self.random.uniform(0, self.delay_s / 2))
        while (fault := self._draw(method, key)) is StoreFault.HANGS:
            await self._changed.wait()
        if fault is StoreFault.SLOW:
            await asyncio.sleep(self.random.uniform(self.slow_s / 2, self.slow_s))
        return fault

    def _draw(self, method: str, key: str) -> StoreFault | None:
        if self._fault is None:
            return None
        fault, probability, only = self._fault
        if not only(method, key) or self.random.random() >= probability:
            return None
        self.faults[fault] += 1
        return fault


class StoreClient:
    """`environment.ObjectStore`.

    After `die` no request has an effect, except for the late ones that the store already has.
    """

    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self._is_dead = False

    def die(self) -> None:
        self._is_dead = True

    async def _request[Result](
        self,
        method: str,
        key: str,
        action: Callable[[dict[str, bytes], StoreFault | None], Result],
    ) -> Result:
        store = self._store
        fault = await store.receive(method, key)
        if self._is_dead:
            raise StoreError(f"can't {method} {key}: this node was killed")
        if fault is StoreFault.MISSING:
            raise ObjectMissing(f"{key} is missing")
        # The timer has no owner, so it outlives the process.
        if fault is StoreFault.LATE and method in ("put", "create", "delete"):
            if method != "delete":
                store.late_writes.add(key)
            asyncio.get_running_loop().call_later(
                store.random.uniform(0, store.slow_s),
                action,
                store.objects,
                None,
                context=contextvars.Context(),
            )
        if fault not in (StoreFault.DOWN, StoreFault.LATE):
            result = action(
                store.mount_point if fault is StoreFault.EMPTY else store.objects, fault
            )
        await asyncio.sleep(store.random.uniform(0, store.delay_s / 2))
        if fault is not None and fault in _FAILING:
            raise StoreError(f"can't {method} {key}: the store {fault.value}")
        return result

    async def put(self, key: str, content: Buffer) -> None:
        sent = bytes(content)

        def write(objects: dict[str, bytes], fault: StoreFault | None) -> None:
            if fault is not StoreFault.DROPS_WRITES:
                objects[key] = sent[: len(sent) // 2] if fault is StoreFault.CUTS_WRITES else sent

        await self._request("put", key, write)

    async def put_parts(self, key: str, parts: Callable[[], AsyncIterable[Buffer]]) -> None:
        await self.put(key, b"".join([bytes(part) async for part in parts()]))

    async def create(self, key: str, content: Buffer) -> bool:
        sent = bytes(content)

        def write(objects: dict[str, bytes], _fault: StoreFault | None) -> bool:
            is_new = key not in objects
            objects.setdefault(key, sent)
            return is_new

        return await self._request("create", key, write)

    async def get(self, key: str, *, start: int = 0, end: int | None = None) -> Buffer:
        def read(objects: dict[str, bytes], fault: StoreFault | None) -> bytes:
            content = bytearray(_content(objects, key)[start:end])
            if fault is StoreFault.DAMAGES_READS and content:
                position = self._store.random.randrange(len(content))
                content[position] ^= 1 << self._store.random.randrange(8)
            return bytes(content)

        return await self._request("get", key, read)

    async def size(self, key: str) -> int:
        return await self._request("size", key, lambda objects, _: len(_content(objects, key)))

    async def list(self, prefix: str) -> AsyncIterator[StoredObject]:
        found = await self._request(
            "list",
            prefix,
            lambda objects, _: [
                StoredObject(key, len(objects[key])) for key in objects if key.startswith(prefix)
            ],
        )
        self._store.random.shuffle(found)
        for stored in found:
            yield stored

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete the objects one by one, so that a fault can leave some of them."""
        for key in self._store.random.sample(keys, len(keys)):
            await self._delete(key)

    async def _delete(self, key: str) -> None:
        await self._request("delete", key, lambda objects, _: objects.pop(key, None))

    async def close(self) -> None:
        pass


def _content(objects: dict[str, bytes], key: str) -> bytes:
    if key not in objects:
        raise ObjectMissing(f"{key} is missing")
    return objects[key]
