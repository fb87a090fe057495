"""Lets a restore treat an object that can't be read as a damaged one.

A read error may be temporary. So only a dry run or a restore with --accept-loss does this.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raftlog.base.environment import Buffer, ObjectStore
from raftlog.base.errors import ObjectDamaged, ObjectUnreadable


class UnreadableAsDamaged:
    """A store that raises ObjectDamaged in place of ObjectUnreadable."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self.put = store.put
        self.put_parts = store.put_parts
        self.create = store.create
        self.list = store.list
        self.delete = store.delete
        self.close = store.close

    async def get(self, key: str, *, start: int = 0, end: int | None = None) -> Buffer:
        with _as_damaged():
            return await self._store.get(key, start=start, end=end)

    async def size(self, key: str) -> int:
        with _as_damaged():
            return await self._store.size(key)


@contextmanager
def _as_damaged() -> Iterator[None]:
    try:
        yield
    except ObjectUnreadable as error:
        raise ObjectDamaged(str(error)) from None
