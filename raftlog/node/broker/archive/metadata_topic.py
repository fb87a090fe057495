"""Reads and writes `__remote_log_metadata`, as a client of that topic's leaders.

The topic is the authority on which remote segments exist. Each broker reads all of it into its
catalog. So a follower knows which local segments it may delete, and can become the leader at once.

The catalog changes only by reading committed records, even after this broker's own writes. If the
topic turns out to lack records that the catalog was built from, the catalog is built again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from raftlog.base.background import OccasionalWork
from raftlog.base.environment import Clock
from raftlog.base.errors import ErrorCode, RaftlogError, StoreError, error_for
from raftlog.base.ids import NO_NODE, REMOTE_METADATA_TOPIC, LeaderEpoch, NodeId, Offset
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch, iterate_headers
from raftlog.base.slices import in_slices
from raftlog.node.broker.archive.snapshots import Snapshots
from raftlog.node.broker.archive.unexpected import UnexpectedErrors
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.broker_channels import BrokerChannels
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.partitions.read_types import (
    EARLIEST_TIMESTAMP_MS,
    LATEST_TIMESTAMP_MS,
)
from raftlog.node.core.archive import records
from raftlog.node.core.archive.catalog import Catalog, CatalogPosition
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.metadata.entities import Topic

REQUEST_TIMEOUT_MS: Final = 10_000
FETCH_BYTES: Final = 2**20

logger = logging.getLogger(__name__)


class MetadataTopic:
    """The topic `__remote_log_metadata`, and the catalog that is read from it.

    `catalog` may be out of date until `sync` has returned. It is replaced by a new object if the
    topic has lost records.
    """

    def __init__(
        self,
        clock: Clock,
        channels: BrokerChannels,
        metadata: MetadataFollower,
        auto_topics: AutoTopics,
        snapshots: Snapshots,
        unexpected: UnexpectedErrors,
    ) -> None:
        self.catalog = Catalog()
        self.snapshots = snapshots
        self._clock = clock
        self._channels = channels
        self._metadata = metadata
        self._auto_topics = auto_topics
        self._unexpected = unexpected
        self._is_snapshot_read = self._is_archive_asked = False
        # For each partition, the leader epoch that is known to have the records of the catalog.
        self._compared: dict[int, LeaderEpoch] = {}
        # The sync that has not begun yet. Its result is the text of its error, or None.
        self._next: asyncio.Future[str | None] | None = None
        self._reading = OccasionalWork(self._serve_syncs, f"reading {REMOTE_METADATA_TOPIC}")

    async def sync(self) -> Catalog:
        """Return the catalog once it has all records that were committed before this call.

        Raises StoreError.
        """
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
            self._reading.wake()
        problem = await asyncio.shield(self._next)
        if problem is not None:
            raise StoreError(f"{REMOTE_METADATA_TOPIC} can't be read: {problem}")
        return self.catalog

    async def _serve_syncs(self) -> None:
        """Read the topic once for all callers of `sync` that are waiting.

        The read continues if they are cancelled, so that a later call finds the work done.
        """
        while (asked := self._next) is not None:
            self._next = None
            problem = "this broker is stopping"
            try:
                await self._read_all()
                problem = ""
            except RaftlogError as error:
                problem = str(error)
            except Exception as error:
                problem = self._unexpected.note(f"reading {REMOTE_METADATA_TOPIC}", error)
            finally:
                asked.set_result(problem or None)

    async def append(self, name: ArchiveName, changes: Sequence[records.RemoteRecord]) -> Catalog:
        """Commit records about one partition, and return the catalog with them.

        Raises StoreError. Even then, the records may be committed, now or later.
        """
        now_ms = self._clock.wall_ms()
        batch = encode_batch(
            [
                Record(number, now_ms, None, records.encode(record))
                for number, record in enumerate(changes)
            ]
        )
        try:
            topic = await self._topic()
            index = records.metadata_partition(name, len(topic.partitions))
            data = {
                "name": topic.name,
                "topic_id": topic.topic_id,
                "partition_data": [{"index": index, "records": batch}],
            }
            fields = {
                "transactional_id": None,
                "acks": -1,
                "timeout": REQUEST_TIMEOUT_MS,
                "topic_data": [data],
            }
            response = await self._request(_leader(topic, index), ApiKey.PRODUCE, fields)
            _check(response.responses[0].partition_responses[0])
        except RaftlogError as error:
            raise StoreError(f"{REMOTE_METADATA_TOPIC} can't be written: {error}") from None
        return await self.sync()

    async def _topic(self) -> Topic:
        if REMOTE_METADATA_TOPIC not in self._metadata.image.topics:
            await self._auto_topics.ensure(REMOTE_METADATA_TOPIC)
        return self._metadata.image.topics[REMOTE_METADATA_TOPIC]

    async def _request(self, node_id: NodeId, api_key: ApiKey, fields: dict[str, Any]) -> Any:
        return await self._channels.request(
            node_id, api_key, fields, timeout_ms=2 * REQUEST_TIMEOUT_MS
        )

    # --- Reading ---

    async def _read_all(self) -> None:
        if not self._is_snapshot_read:
            self.catalog = await self.snapshots.load()
            self._is_snapshot_read = True
        topic = await self._topic()
        if topic.topic_id != self.catalog.topic_id:
            self._begin_again(topic)
        ends = await self.offsets(topic, list(topic.partitions), LATEST_TIMESTAMP_MS)
        if not self._is_archive_asked:
            await self._download_snapshot(topic, record_count=sum(ends.values()))
            self._is_archive_asked = True

        while True:
            results = [await self._read(topic, index, end) for index, end in ends.items()]
            if all(results):
                break
            self._begin_again(topic)
        if self.snapshots.is_due(self.catalog):
            await self.snapshots.save(self.catalog)

    async def _download_snapshot(self, topic: Topic, *, record_count: int) -> None:
        """Use the archive's snapshot of the catalog, if it is ahead and matches the topic."""
        found = await self.snapshots.download(self.catalog, record_count=record_count)
        if found is None:
            return
        matches = [
            await self._has_batch(topic, index, position)
            for index, position in found.positions.items()
        ]
        if all(matches):
            self.catalog = found

    def _begin_again(self, topic: Topic) -> None:
        if self.catalog.positions:
            logger.warning(
                "%s no longer has the records that this broker has read: reading it again",
                REMOTE_METADATA_TOPIC,
            )
        self.catalog = Catalog(topic.topic_id)
        self._compared = {}
        self.snapshots.saved_count = 0

    async def offsets(
        self, topic: Topic, indexes: Sequence[int], timestamp_ms: int
    ) -> dict[int, Offset]:
        """Send ListOffsets to the leaders of some partitions of any topic.

        A new leader refuses to name the end offset until its high watermark covers everything that
        its predecessor committed.
        """
        asked: dict[NodeId, list[dict[str, int]]] = defaultdict(list)
        for index in indexes:
            item = {
                "partition_index": index,
                "current_leader_epoch": topic.partitions[index].leader_epoch,
                "timestamp": timestamp_ms,
            }
            asked[_leader(topic, index)].append(item)
        offsets = {}
        for node_id, items in asked.items():
            fields = {
                "replica_id": NO_NODE,
                "isolation_level": 0,
                "topics": [{"name": topic.name, "partitions": items}],
            }
            response = await self._request(node_id, ApiKey.LIST_OFFSETS, fields)
            for found in response.topics[0].partitions:
                offsets[found.partition_index] = _check(found).offset
        return offsets

    async def _fetch(
        self,
        topic: Topic,
        index: int,
        position: CatalogPosition,
        *,
        size_bytes_max: int = FETCH_BYTES,
    ) -> Any:
        item = {
            "partition": index,
            "current_leader_epoch": topic.partitions[index].leader_epoch,
            "partition_max_bytes": size_bytes_max,
        }
        item |= {"fetch_offset": position.offset, "last_fetched_epoch": position.epoch}
        fields = {"max_wait": 0, "min_bytes": 0, "max_bytes": size_bytes_max, "isolation_level": 0}
        # Name the topic only by its id. A field of older versions would load all their schemas.
        topics = [{"topic_id": topic.topic_id, "partitions": [item]}]
        response = await self._request(
            _leader(topic, index), ApiKey.FETCH, {**fields, "topics": topics}
        )
        return _check(response).responses[0].partitions[0]

    async def _has_batch(self, topic: Topic, index: int, position: CatalogPosition) -> bool:
        """Return True if a partition has the batch that ends at a position.

        The CRC is compared, because a clone of this cluster has the same epochs but other batches.
        """
        if index not in topic.partitions:
            return False
        found = await self._fetch(
            topic, index, CatalogPosition(position.offset - 1), size_bytes_max=1
        )
        batches = (
            b""
            if found.error_code == ErrorCode.offset_out_of_range
            else _check(found).records or b""
        )
        return any(
            (header.leader_epoch, header.crc) == (position.epoch, position.crc)
            for _, header in iterate_headers(batches)
        )

    async def _read(self, topic: Topic, index: int, end_offset: Offset) -> bool:
        """Read a partition up to `end_offset`.

        Return False if it lacks records that the catalog was made from.
        """
        leader_epoch = topic.partitions[index].leader_epoch

        def ignored(offset: Offset, error: ValueError) -> None:
            logger.warning(
                "ignoring the record at offset %d of %s-%d: %s",
                offset,
                REMOTE_METADATA_TOPIC,
                index,
                error,
            )

        while True:
            position = self.catalog.positions.get(index, CatalogPosition())
            # Fetch at least once from each new leader. Its answer shows if its log has diverged.
            if position.offset >= end_offset and self._compared.get(index) == leader_epoch:
                return True
            found = await self._fetch(topic, index, position)
            if found.error_code == ErrorCode.offset_out_of_range:
                start_offset = (await self.offsets(topic, [index], EARLIEST_TIMESTAMP_MS))[index]
                if start_offset <= position.offset:
                    return False
                raise StoreError(
                    f"its records below offset {start_offset} of partition {index} were deleted; "
                    "restore the cluster from its archive"
                )
            if _check(found).diverging_epoch.end_offset >= 0:
                return False
            if not found.records and position.offset < end_offset:
                raise StoreError(f"partition {index} ends before offset {end_offset}")
            self._compared[index] = leader_epoch
            await in_slices(self.catalog.read(index, found.records or b"", ignored=ignored))

    async def close(self) -> None:
        """Close the connections, and save the catalog. Nothing else may use it any more."""
        await self._reading.close()
        self._channels.close()
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
        self._next.set_result("this broker is stopping")
        if self.catalog.record_count != self.snapshots.saved_count:
            await self.snapshots.save(self.catalog)


def _leader(topic: Topic, index: int) -> NodeId:
    if topic.partitions[index].leader == NO_NODE:
        raise StoreError(f"partition {index} has no leader")
    return topic.partitions[index].leader


def _check(result: Any) -> Any:
    if result.error_code:
        raise error_for(result.error_code)
    return result
