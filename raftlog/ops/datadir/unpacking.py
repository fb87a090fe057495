"""Decompresses batches for `raftlog log dump` and `raftlog log restore`.

The size is limited, because a few kilobytes may expand to gigabytes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.errors import MessageTooLarge
from raftlog.base.protocol.batches import (
    BatchHeader,
    Compression,
    Record,
    build_batch,
    iterate_records,
)
from raftlog.base.protocol.partial_batches import content_of

# The default. Printing a record takes about five times its size in memory.
UNPACKED_MIB_MAX: Final = 32


def unpack(header: BatchHeader, batch: Buffer, *, mib_max: int) -> Iterator[Record]:
    """Yield the records of a batch.

    Raises CorruptMessage, or MessageTooLarge before the first record.
    """
    if header.compression != Compression.NONE:
        try:
            batch = build_batch(
                header,
                content_of(header, batch, size_bytes_max=mib_max << 20),
                compression=Compression.NONE,
            )
        except MessageTooLarge:
            raise MessageTooLarge(
                f"the batch at offset {header.base_offset} unpacks to more than {mib_max} MiB; "
                "if there is enough memory, raise --max-batch-mib"
            ) from None
    yield from iterate_records(batch)
