"""The warehouse, which keeps the stock of each article in a compacted topic."""

from __future__ import annotations

import itertools
from random import Random
from typing import Final

import raftlog

from .keyed_topics import KeyedTopics
from .machines import NODES

STOCK: Final = "stock"
SEGMENT_BYTES: Final = 64 * 1024
# A compacted partition has its active segment, its table, and at most as much again that is dirty.
COMPACTED_BYTES_MAX: Final = 5 * SEGMENT_BYTES // 2
CHANGES_PER_PARTITION: Final = 1200  # Enough to exceed that.
VALUE_BYTES: Final = 200
BESTSELLERS: Final = 60
CHANGES_PER_NEW_ARTICLE: Final = 150


class Warehouse:
    """Creates the topic. Each node leads one of its partitions."""

    def __init__(self, admin: raftlog.Admin, topics: KeyedTopics, random: Random) -> None:
        self._topics = topics
        self._random = random
        self._numbers = itertools.count(1)
        self._articles: list[bytes] = []
        configs = {
            "cleanup.policy": "compact",
            "segment.bytes": SEGMENT_BYTES,
            "delete.retention.ms": 10_000,
        }
        admin.create_topic(STOCK, partitions=NODES, configs=configs)

    def changes(self, count: int = CHANGES_PER_PARTITION) -> list[tuple[bytes, bytes | None]]:
        """Return keys and values. Some keys occur only once, so each segment has a last value."""
        pairs: list[tuple[bytes, bytes | None]] = []
        for number in itertools.islice(self._numbers, count):
            if number % CHANGES_PER_NEW_ARTICLE:
                key = b"bestseller-%d" % self._random.randrange(BESTSELLERS)
            else:
                key = b"article-%d" % number
            pairs.append((key, self._random.randbytes(VALUE_BYTES)))
        return pairs

    def update_stock(self) -> None:
        """Delete a third of the articles, and fill several segments of each partition."""
        self._random.shuffle(self._articles)
        sold_out = [(self._articles.pop(), None) for _ in range(len(self._articles) // 3)]
        changes = self.changes(NODES * CHANGES_PER_PARTITION)
        self._articles += [key for key, _ in changes if key.startswith(b"article")]
        self._topics.write(STOCK, [*sold_out, *changes]).allow_compaction()
