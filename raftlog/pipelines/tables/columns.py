"""The columns that every topic has besides the fields of its values."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import pyarrow as pa

from raftlog.base.extras import require_version

# Each reader and writer of tables imports this module.
require_version("reading or writing a table", pa, extra="tables")

PARTITION: Final = "_partition"
OFFSET: Final = "_offset"
TIMESTAMP: Final = "_timestamp"
KEY: Final = "_key"
HEADERS: Final = "_headers"
TOMBSTONE: Final = "_tombstone"
ERROR: Final = "_error"
RAW_KEY: Final = "_raw_key"
RAW_VALUE: Final = "_raw_value"
# The name of PARTITION in Iceberg, which has a column `_partition` of its own.
TOPIC_PARTITION: Final = "_topic_partition"

# Records have milliseconds, but SQL, Delta and Iceberg have this type.
TIMESTAMP_TYPE: Final = pa.timestamp("us", "UTC")
# Headers are a list and not a map, because a key may occur twice.
HEADERS_TYPE: Final = pa.list_(pa.struct({"key": pa.string(), "value": pa.binary()}))
UNDECODED: Final = pa.schema(
    {
        PARTITION: pa.int32(),
        OFFSET: pa.int64(),
        TIMESTAMP: TIMESTAMP_TYPE,
        HEADERS: HEADERS_TYPE,
        TOMBSTONE: pa.bool_(),
    }
)
OF_RECORD: Final = (
    PARTITION,
    OFFSET,
    TIMESTAMP,
    KEY,
    HEADERS,
    TOMBSTONE,
    ERROR,
    RAW_KEY,
    RAW_VALUE,
)

# The reader puts these into a column's metadata, so that the writer can rebuild the same value.
ORIGINAL_NAME: Final = b"raftlog.name"  # The column is the field with this name.
WHOLE_VALUE: Final = b"raftlog.whole"  # The column is the whole value.


def distinct(names: Iterable[str], *, reserved: Iterable[str] = ()) -> list[str]:
    """Add underscores to names that are empty, reserved or used before. SQL ignores their case."""
    used = {"", *reserved}
    found = []
    for name in names:
        while name.lower() in used:
            name += "_"
        used.add(name.lower())
        found.append(name)
    return found
