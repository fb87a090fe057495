"""Finds keys that are in more than one partition.

Compaction and `latest` look at each partition alone, so such a key keeps an old row.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import chain

import numpy as np
import pyarrow as pa


class SplitKeys:
    """Counts the keys that are in several partitions, and keeps one as an example.

    It compares hashes, because a set of all keys would add half to the memory of `latest`. Hashes
    may collide, so the count is an upper limit, and the example is confirmed with the key itself.
    """

    def __init__(self, live_keys: Mapping[int, Collection[bytes]]) -> None:
        """`live_keys` has, for each partition, the keys whose last record is not a tombstone."""
        self._live_keys = live_keys
        self._hashes: np.ndarray | None = None  # They are kept only for a topic with tombstones.
        self._count = 0
        self._example = ""
        if len(live_keys) > 1:
            hashes = self._sorted_hashes()
            repeated = np.unique(hashes[1:][hashes[1:] == hashes[:-1]])
            self._count = len(repeated)
            if self._count:
                first = int(repeated[0])
                self._note(next(key for key in self._all_keys() if hash(key) == first))

    def add_tombstones(self, raw: pa.RecordBatch) -> None:
        """Count the tombstones that delete nothing, because their key is in another partition."""
        if not raw["value"].null_count:
            return
        if self._hashes is None:
            self._hashes = self._sorted_hashes()
        tombstones = raw.select(["partition", "key"]).filter(raw["value"].is_null())
        for partition, key in zip(
            tombstones["partition"].to_pylist(), tombstones["key"].to_pylist(), strict=True
        ):
            if key is None or key in self._live_keys.get(partition, ()):
                continue
            place = self._hashes.searchsorted(hash(key))
            if place < len(self._hashes) and self._hashes[place] == hash(key):
                self._count += 1
                self._note(key, partition)

    def warning(self, topic: str) -> str | None:
        if not self._example:
            return None
        keys = "a key is" if self._count == 1 else f"up to {self._count:,} keys are"
        return (
            f"{topic}: {keys} in more than one partition, "
            f"so the latest rows may have old or deleted values, such as {self._example}; "
            "the producers use different partitioners, or partitions were added"
        )

    def _note(self, key: bytes, *more_partitions: int) -> None:
        """Keep the first key that really is in several partitions as the example."""
        if self._example:
            return
        with_key = (partition for partition, keys in self._live_keys.items() if key in keys)
        partitions = sorted({*more_partitions, *with_key})
        if len(partitions) > 1:
            self._example = (
                f"{key[:100].decode(errors='backslashreplace')!r} in the partitions "
                f"{', '.join(map(str, partitions))}"
            )

    def _all_keys(self) -> Iterable[bytes]:
        return chain.from_iterable(self._live_keys.values())

    def _sorted_hashes(self) -> np.ndarray:
        hashes = np.fromiter(
            map(hash, self._all_keys()), np.int64, sum(map(len, self._live_keys.values()))
        )
        hashes.sort()
        return hashes
