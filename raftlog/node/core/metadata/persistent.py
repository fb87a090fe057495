"""An immutable mapping. A changed copy shares most of its content with the original.

The keys are in a fixed number of dictionaries, and a change copies only the dictionaries that it
concerns. With 100,000 keys, one change copies about 400 of them. A lookup needs one more hash than
in a dict.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final
from uuid import UUID

SHARDS: Final = 256


def _shard_of(key: Any) -> int:
    # Not hash(): for a string it differs from process to process, but the order of iteration must
    # be the same.
    if type(key) is str:
        return zlib.crc32(key.encode()) % SHARDS
    return hash(key) % SHARDS


class PersistentMap[Key: (str, UUID, tuple[Any, ...]), Value](Mapping[Key, Value]):
    """An immutable mapping. Its order depends only on the keys and the order of their changes."""

    __slots__ = ("_count", "_shards")

    _shards: tuple[dict[Key, Value], ...]
    _count: int

    def __init__(self, items: Mapping[Key, Value] | None = None) -> None:
        # All shards can be the same dictionary, because a shard is copied before it is changed.
        self._shards = ({},) * SHARDS
        self._count = 0
        if items:
            changed = self.changed(items)
            self._shards = changed._shards
            self._count = changed._count

    def changed(
        self, updates: Mapping[Key, Value], removals: Iterable[Key] = ()
    ) -> PersistentMap[Key, Value]:
        """Return a copy without the keys in `removals`, if they exist, and then with `updates`."""
        shards = list(self._shards)
        copied: set[int] = set()
        count = self._count
        for key in removals:
            index = _shard_of(key)
            if key in shards[index]:
                if index not in copied:
                    shards[index] = shards[index].copy()
                    copied.add(index)
                del shards[index][key]
                count -= 1
        for key, value in updates.items():
            index = _shard_of(key)
            if index not in copied:
                shards[index] = shards[index].copy()
                copied.add(index)
            count += key not in shards[index]
            shards[index][key] = value
        result: PersistentMap[Key, Value] = PersistentMap.__new__(PersistentMap)
        result._shards = tuple(shards)
        result._count = count
        return result

    def __getitem__(self, key: Key) -> Value:
        return self._shards[_shard_of(key)][key]

    def get(self, key: Key, default: Any = None) -> Any:
        return self._shards[_shard_of(key)].get(key, default)

    def __contains__(self, key: object) -> bool:
        return key in self._shards[_shard_of(key)]

    def __iter__(self) -> Iterator[Key]:
        return chain.from_iterable(filter(None, self._shards))

    def ordered(self) -> Iterator[Key]:
        """Yield the keys in an order that does not depend on their history.

        They are sorted in small parts, one after the other.
        """
        for shard in self._shards:
            yield from sorted(shard)

    def __len__(self) -> int:
        return self._count

    def __repr__(self) -> str:
        return f"PersistentMap({dict(self)!r})"
