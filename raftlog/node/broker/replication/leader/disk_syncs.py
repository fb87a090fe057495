"""Brings records to disk before they are acknowledged, for topics with `flush.messages`.

On a leader, one commit of the journal or one fsync at a time serves all requests that wait for a
partition. A follower calls `Log.settle` before it tells the leader what it has.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftlog.base.background import BackgroundTasks
from raftlog.base.errors import KafkaStorageError
from raftlog.node.broker.replication.partitions.partition import Partition


class DiskSyncs:
    """The fsyncs of the partitions that this broker leads."""

    def __init__(
        self,
        on_synced: Callable[[Partition], None],
        on_storage_error: Callable[[Partition, Exception], object],
    ) -> None:
        """`on_synced` is called after each fsync: requests may have waited for it."""
        self._on_synced = on_synced
        self._on_storage_error = on_storage_error
        self._partitions: set[Partition] = set()
        self._background = BackgroundTasks()

    def begin(self, partition: Partition) -> None:
        """Sync a partition until all its records may be acknowledged.

        Do nothing if that is under way.
        """
        if partition not in self._partitions:
            self._partitions.add(partition)
            if not partition.log.settle_soon(partial(self._synced, partition)):
                self._background.spawn(self._sync(partition))

    async def _sync(self, partition: Partition) -> None:
        log = partition.log
        is_synced = False
        try:
            # `sync_later` returns False for a closed log. Give up, unless a move replaced it.
            is_synced = log.is_settled or await log.sync_later() or log is not partition.log
        except KafkaStorageError as error:
            self._on_storage_error(partition, error)
        finally:
            if not is_synced:
                self._partitions.discard(partition)
        self._synced(partition)

    def _synced(self, partition: Partition) -> None:
        if partition in self._partitions:
            self._partitions.remove(partition)
            self._on_synced(partition)
            if not partition.log.is_settled:
                self.begin(partition)

    def cancel(self) -> None:
        self._partitions.clear()
        self._background.cancel()

    async def wait(self) -> None:
        """Return when no fsync is running."""
        await self._background.wait()
