"""Lists and reads the restore points of an archive.

Brokers and the tools share this module. Each function raises StoreError.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.environment import ObjectStore
from raftlog.node.core.archive.restore_points import (
    RESTORE_POINTS,
    RestorePoint,
    RestorePointId,
    parse_key,
)
from raftlog.node.storage.stores.limits import CLUSTER_BYTES_MAX, get_limited

KEYS_PER_REQUEST: Final = 1000


async def list_restore_points(store: ObjectStore) -> list[RestorePointId]:
    """Return all restore points, the oldest first."""
    found = [parse_key(stored.key) async for stored in store.list(RESTORE_POINTS)]
    return sorted(restore_point_id for restore_point_id in found if restore_point_id is not None)


async def read_restore_point(store: ObjectStore, restore_point_id: RestorePointId) -> RestorePoint:
    return RestorePoint.decode(
        restore_point_id, await get_limited(store, restore_point_id.key, CLUSTER_BYTES_MAX)
    )
