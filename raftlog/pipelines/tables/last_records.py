"""Detects that the records before a job's offsets were replaced under the same leader epoch.

If an earlier copy of a cluster's files is put back, its leaders repeat epochs, and the epochs show
nothing. So sinks and queries store a checksum of the last record of each partition, and read that
record again before they read later ones.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from raftlog.pipelines.job_state.positions import Position, Tail

from .scan import Scanner, Topic


class LastRecord(NamedTuple):
    """The last record that a job has read in a partition."""

    offset: int
    checksum: int


def last_records_of(raw: pa.RecordBatch) -> dict[int, LastRecord]:
    """Return the last one of these records in each partition."""
    partitions, distances = np.unique(raw["partition"].to_numpy()[::-1], return_index=True)
    found = {}
    for partition, distance in zip(partitions.tolist(), distances.tolist(), strict=True):
        offset, timestamp_ms, key, value = (
            raw[name][len(raw) - 1 - distance].as_py()
            for name in ("offset", "timestamp_ms", "key", "value")
        )
        checksum = zlib.crc32(b"%d %b %b" % (timestamp_ms, key or b"", value or b""))
        found[partition] = LastRecord(offset, checksum >> 1)  # Delta has room for 31 bits.
    return found


def tails_of(scanner: Scanner, topic: Topic, positions: Mapping[int, Position]) -> dict[int, Tail]:
    """Read from each last record to its position, where the topic has both. Raises ClientError."""
    tails = {
        n: range(each.last.offset, each.offset)
        for n, each in positions.items()
        if isinstance(each.last, LastRecord) and each.last.offset in topic.offsets.get(n, ())
        if each.offset <= topic.offsets[n].stop
    }
    found: dict[int, LastRecord] = {}
    for raw, _ in scanner.chunks(tails) if tails else ():
        found |= last_records_of(raw)
    return {n: Tail(found.get(n), scanner.is_compacted({n: tail})) for n, tail in tails.items()}
