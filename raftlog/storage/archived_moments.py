"""Lists, reads and gives up the moments of an archive. Brokers and the tools share this.

Each function raises StoreError.
"""

from __future__ import annotations

from typing import Final

from raftlog.core.tiering.moments import MOMENTS, Moment, MomentId, moments_before, parse_key
from raftlog.environment import ObjectStore
from raftlog.storage.stores.limits import CLUSTER_BYTES_MAX, get_limited

KEYS_PER_REQUEST: Final = 1000


async def list_moments(store: ObjectStore) -> list[MomentId]:
    """Return all moments, the oldest first."""
    found = [parse_key(stored.key) async for stored in store.list(MOMENTS)]
    return sorted(moment_id for moment_id in found if moment_id is not None)


async def read_moment(store: ObjectStore, moment_id: MomentId) -> Moment:
    return Moment.decode(moment_id, await get_limited(store, moment_id.key, CLUSTER_BYTES_MAX))


async def give_up_moments(store: ObjectStore, *, before_ms: int) -> list[MomentId]:
    """Delete the moments that no restore to `before_ms` or a later time needs, and return them.

    This writes nothing, so it works on a full store. Within `archive.interval.ms`, the brokers begin to delete the objects that only
    those moments needed.
    """
    old = moments_before(await list_moments(store), before_ms)
    for start in range(0, len(old), KEYS_PER_REQUEST):
        await store.delete([moment_id.key for moment_id in old[start : start + KEYS_PER_REQUEST]])
    return old
