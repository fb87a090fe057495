"""Maps the key of a coordinator to a partition of its internal topic."""

from __future__ import annotations

import struct
from functools import lru_cache


@lru_cache(maxsize=256)  # Each request to a coordinator calls this several times.
def partition_of(key: str, partition_count: int) -> int:
    """Return the partition that Kafka chooses for `key`.

    It is the absolute value of Java's `String.hashCode`, which reads UTF-16 code units, modulo the
    number of partitions.
    """
    value = 0
    content = key.encode("utf-16-be")
    for unit in struct.unpack(f">{len(content) // 2}H", content):
        value = (31 * value + unit) & 0xFFFFFFFF
    if value >= 2**31:
        value -= 2**32
    # -2^31 has no absolute value in 32 bits.
    return 0 if value == -(2**31) else abs(value) % partition_count
