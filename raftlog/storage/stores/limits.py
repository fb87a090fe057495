"""Reads a whole object of the archive, unless it is too large to be what its key says."""

from __future__ import annotations

from typing import Final

from raftlog.environment import Buffer, ObjectStore
from raftlog.errors import ObjectDamaged

LINK_BYTES_MAX: Final = 2**20  # A link has about 200 bytes.
MANIFEST_BYTES_MAX: Final = 2**20  # That of the largest segment has 30 kB.
# A head with a million pieces, or a report on a million partitions.
LIST_BYTES_MAX: Final = 64 * 2**20
# A state, a note, a take or the catalog, with several million partitions or segments.
CLUSTER_BYTES_MAX: Final = 512 * 2**20
FIRST_BYTES: Final = 2**20  # A smaller object costs one request.


async def get_limited(store: ObjectStore, key: str, size_bytes_max: int) -> Buffer:
    """Raises ObjectDamaged, and what `store.get` raises."""
    content = await store.get(key, end=FIRST_BYTES)
    if len(content) < FIRST_BYTES:
        return content
    if (size_bytes := await store.size(key)) > size_bytes_max:
        raise ObjectDamaged(
            f"{key} in the archive is damaged: it has {size_bytes} bytes, "
            f"and such an object has at most {size_bytes_max}"
        )
    return await store.get(key, end=size_bytes_max)
