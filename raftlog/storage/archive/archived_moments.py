"""Lists and reads the moments of an archive: the points to which a cluster can be restored.

Brokers and the tools share this module. Each function raises StoreError.
"""

from __future__ import annotations

from typing import Final

from raftlog.core.archive.moments import MOMENTS, Moment, MomentId, parse_key
from raftlog.environment import ObjectStore
from raftlog.storage.stores.limits import CLUSTER_BYTES_MAX, get_limited

KEYS_PER_REQUEST: Final = 1000


async def list_moments(store: ObjectStore) -> list[MomentId]:
    """Return all moments, the oldest first."""
    found = [parse_key(stored.key) async for stored in store.list(MOMENTS)]
    return sorted(moment_id for moment_id in found if moment_id is not None)


async def read_moment(store: ObjectStore, moment_id: MomentId) -> Moment:
    return Moment.decode(moment_id, await get_limited(store, moment_id.key, CLUSTER_BYTES_MAX))
