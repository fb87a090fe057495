"""Checks that the store has a remote segment, before anything relies on it."""

from __future__ import annotations

from collections.abc import Mapping

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ObjectDamaged
from raftlog.node.core.archive.objects import INDEXES, LOG, MANIFEST, Manifest
from raftlog.node.storage.stores.limits import MANIFEST_BYTES_MAX, get_limited


async def require_objects(
    store: ObjectStore,
    key: str,
    *,
    log_bytes: int,
    listed_sizes: Mapping[str, int],
) -> None:
    """Read the manifest, and check the sizes of the other objects. Records are not read.

    `listed_sizes` come from a listing. An object that has the expected size there needs no request.
    Raises ObjectMissing, ObjectDamaged, and StoreError if the store can't answer.
    """
    content = await get_limited(store, key + MANIFEST, MANIFEST_BYTES_MAX)
    try:
        manifest = Manifest.parse(content)
    except ValueError as error:
        raise ObjectDamaged(f"{key}{MANIFEST} can't be used: {error}") from None
    expected = {key + LOG: log_bytes, key + INDEXES: manifest.indexes_bytes}
    for name, expected_bytes in expected.items():
        if listed_sizes.get(name) == expected_bytes:
            continue
        size_bytes = await store.size(name)
        if size_bytes != expected_bytes:
            raise ObjectDamaged(f"{name} has {size_bytes} bytes, not {expected_bytes}")
