"""The loads of `scripts/bench traffic`."""

from __future__ import annotations

import random
from typing import Final, NamedTuple


class Shape(NamedTuple):
    """One load. Each record has a random key, and goes to a random topic."""

    records_per_s: int
    partitions: int  # Each topic has this many.
    topics: int = 1
    record_bytes: int = 1024
    producers: int = 1
    groups: int = 1
    consumers: int = 1  # In each group.
    has_backlog: bool = False  # Another consumer reads the topic from its start, again and again.
    is_copied: bool = False  # The groups read a copy of the topic, which transactions write.
    is_encrypted: bool = False

    @property
    def label(self) -> str:
        topics = f"{self.topics} topics of " if self.topics > 1 else ""
        details = {
            f"{self.producers} producers": self.producers > 1,
            f"{self.consumers} consumers": self.consumers > 1,
            f"{self.groups} groups": self.groups > 1,
            "a backlog": self.has_backlog,
            "an exactly-once copy": self.is_copied,
            "TLS": self.is_encrypted,
        }
        named = [text for text, applies in details.items() if applies]
        rate = f"{self.records_per_s:,} /s of {self.record_bytes:,} B"
        return ", ".join([rate, f"{topics}{self.partitions} partitions", *named])

    def varied(self, seed: int) -> Shape:
        """Return a load of the same kind, with other partitions, sizes and rates. 0 keeps them."""
        if not seed:
            return self
        chance = random.Random(f"{seed} {self}")

        def scaled(value: int, factor_max: float) -> int:
            return max(1, round(value * factor_max ** chance.uniform(-1, 1)))

        return self._replace(
            records_per_s=scaled(self.records_per_s, 3),
            partitions=max(self.consumers, scaled(self.partitions, 2)),
            record_bytes=scaled(self.record_bytes, 8),
        )


SHAPES: Final = {
    "12-partitions": Shape(1000, 12),
    "100-partitions": Shape(1000, 100),
    "10-groups": Shape(200, 12, groups=10),
    "100-topics": Shape(200, 3, topics=100),
    # The workloads of the OpenMessaging Benchmark, at a rate that two cores can serve.
    "open-messaging-16": Shape(5000, 16, producers=4, consumers=4),
    "open-messaging-100": Shape(5000, 100, producers=4, consumers=4),
    "backlog": Shape(1000, 12, has_backlog=True),
    "exactly-once": Shape(1000, 12, is_copied=True),
    "tls": Shape(1000, 12, is_encrypted=True),
}
