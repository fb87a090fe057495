"""Decides whether this cluster may write to the archive."""

from __future__ import annotations

from typing import Final

from raftlog.environment import ObjectStore
from raftlog.errors import StoreError

OWNER_KEY: Final = "raftlog/owner"


class Claim:
    def __init__(self, store: ObjectStore, cluster_id: str) -> None:
        self._store = store
        self._cluster_id = cluster_id.encode()
        self._is_made = False

    async def require_archive(self) -> None:
        """Return if the store has an archive, whoever owns it. Raises StoreError."""
        await self._store.size(OWNER_KEY)

    async def confirm(self) -> None:
        """Return if the store, asked after this call began, shows that the archive is this cluster's. Raises StoreError."""
        if not self._is_made:
            await self._store.create(OWNER_KEY, self._cluster_id)
            self._is_made = True
        if bytes(await self._store.get(OWNER_KEY)) != self._cluster_id:
            raise StoreError("the archive belongs to another cluster")
