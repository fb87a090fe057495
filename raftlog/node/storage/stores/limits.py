"""Size limits for the objects of the archive, so that a damaged one can't exhaust memory."""

from __future__ import annotations

from typing import Final

from raftlog.base.environment import Buffer, ObjectStore
from raftlog.base.errors import ObjectDamaged

LINK_BYTES_MAX: Final = 2**20  # A link has about 200 bytes.
MANIFEST_BYTES_MAX: Final = 2**20  # The manifest of the largest segment has 30 kB.
# Enough for a head with a million pieces, or a report on a million partitions.
LIST_BYTES_MAX: Final = 64 * 2**20
# Enough for a state, a note, a take or the catalog, with several million partitions or segments.
CLUSTER_BYTES_MAX: Final = 512 * 2**20
FIRST_BYTES: Final = 2**20  # The first request reads this much, so a smaller object needs no other.


async def get_limited(store: ObjectStore, key: str, size_bytes_max: int) -> Buffer:
    """Return a whole object.

    Raises ObjectDamaged if it is larger than the limit, and any error of `store.get`.
    """
    content = await store.get(key, end=FIRST_BYTES)
    if len(content) < FIRST_BYTES:
        return content
    if (size_bytes := await store.size(key)) > size_bytes_max:
        raise ObjectDamaged(
            f"{key} in the archive is damaged: it has {size_bytes} bytes, "
            f"and such an object has at most {size_bytes_max}"
        )
    return await store.get(key, end=size_bytes_max)
