"""Detects that the records before a table's offsets were replaced under the same leader epoch.

If an earlier copy of a cluster's files is put back, its leaders repeat epochs, and truncations.py
sees nothing. So a table of changes stores a checksum of the last record of each partition. The sink
reads that record again before it reads later ones.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from raftlog.tables.scan import Offsets, Scanner

from ..stores.store import LastRecord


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


def replaced_partitions(
    scanner: Scanner, last_records: Mapping[int, LastRecord], tails: Offsets
) -> list[int]:
    """Return the partitions whose tails do not end with their last records. Raises ClientError.

    A tail has the offsets from the last record to the table's offset. A missing record is no loss
    if compaction has removed it. A different record always is.
    """
    found: dict[int, LastRecord] = {}
    for raw, _ in scanner.chunks(tails):
        found |= last_records_of(raw)
    return [
        partition
        for partition, tail in tails.items()
        if found.get(partition) != last_records[partition]
        and (partition in found or not scanner.is_compacted({partition: tail}))
    ]
