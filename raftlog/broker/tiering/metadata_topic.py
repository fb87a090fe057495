"""Reads and writes `__remote_log_metadata`, the authority on remote segments, as a client of its leaders.

Each broker reads all of it into its catalog. So a follower knows what it may delete, and can lead at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from typing import Any, Final

from raftlog.background import OccasionalWork
from raftlog.broker.cluster.auto_topics import AutoTopics
from raftlog.broker.cluster.broker_channels import BrokerChannels
from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.broker.replication.reads import EARLIEST_TIMESTAMP_MS, LATEST_TIMESTAMP_MS
from raftlog.core.metadata.entities import Topic
from raftlog.core.tiering import records
from raftlog.core.tiering.catalog import Catalog, Position
from raftlog.core.tiering.segments import RemoteName
from raftlog.environment import Buffer, Environment
from raftlog.errors import ErrorCode, RaftlogError, StorageError, StoreError, error_for
from raftlog.ids import NO_NODE, REMOTE_METADATA_TOPIC, LeaderEpoch, NodeId, Offset
from raftlog.protocol.apis import ApiKey
from raftlog.protocol.batches import Record, decode_batch, encode_batch, iterate_batches
from raftlog.slices import in_slices

SNAPSHOT_FILE: Final = "raftlog-remote-segments"  # In the first log directory that is online.
SNAPSHOT_AFTER_RECORDS: Final = 2000  # A start replays at most so many, or a tenth of the number of segments.
REQUEST_TIMEOUT_MS: Final = 10_000
FETCH_BYTES: Final = 2**20
RECORDS_PER_SLICE: Final = 30  # About a millisecond.

logger = logging.getLogger(__name__)


class MetadataTopic:
    """`catalog` may be out of date until `sync` has returned, and is replaced if the topic has lost records."""

    def __init__(
        self, environment: Environment, channels: BrokerChannels, metadata: MetadataFollower, auto_topics: AutoTopics, directory: Callable[[], str]
    ) -> None:
        self.catalog = Catalog()
        self._environment = environment
        self._channels = channels
        self._metadata = metadata
        self._auto_topics = auto_topics
        self._directory = directory
        self._is_snapshot_read = False
        self._unsaved_count = 0
        self._compared: dict[int, LeaderEpoch] = {}  # The leaders that are known to have the records of the catalog.
        self._next: asyncio.Future[str | None] | None = None  # The sync that has not begun yet. Its result is its error.
        self._reading = OccasionalWork(self._serve_syncs, f"reading {REMOTE_METADATA_TOPIC}")

    async def sync(self) -> Catalog:
        """Return the catalog once it has all records that were committed before this call. Raises StoreError."""
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
            self._reading.wake()
        problem = await asyncio.shield(self._next)
        if problem is not None:
            raise StoreError(f"{REMOTE_METADATA_TOPIC} can't be read: {problem}")
        return self.catalog

    async def _serve_syncs(self) -> None:
        """Read the topic once for all who have asked before. It goes on if they give up, so that a later request finds it done."""
        while (asked := self._next) is not None:
            self._next, problem = None, "this broker is stopping"
            try:
                await self._read_all()
                problem = ""
            except RaftlogError as error:
                problem = str(error)
            finally:
                asked.set_result(problem or None)

    async def append(self, name: RemoteName, news: Sequence[records.RemoteRecord]) -> Catalog:
        """Commit records about one partition, and return the catalog with them. Raises StoreError; then they may still be committed."""
        now_ms = self._environment.clock.wall_ms()
        batch = encode_batch([Record(number, now_ms, None, records.encode(record)) for number, record in enumerate(news)])
        try:
            topic = await self._topic()
            index = records.metadata_partition(name, len(topic.partitions))
            data = {"name": topic.name, "topic_id": topic.topic_id, "partition_data": [{"index": index, "records": batch}]}
            fields = {"transactional_id": None, "acks": -1, "timeout": REQUEST_TIMEOUT_MS, "topic_data": [data]}
            _check((await self._request(_leader(topic, index), ApiKey.PRODUCE, fields)).responses[0].partition_responses[0])
        except RaftlogError as error:
            raise StoreError(f"{REMOTE_METADATA_TOPIC} can't be written: {error}") from None
        return await self.sync()

    async def _topic(self) -> Topic:
        if REMOTE_METADATA_TOPIC not in self._metadata.image.topics:
            await self._auto_topics.ensure(REMOTE_METADATA_TOPIC)
        return self._metadata.image.topics[REMOTE_METADATA_TOPIC]

    async def _request(self, node_id: NodeId, api_key: ApiKey, fields: dict[str, Any]) -> Any:
        return await self._channels.request(node_id, api_key, fields, timeout_ms=2 * REQUEST_TIMEOUT_MS)

    # --- Reading ---

    async def _read_all(self) -> None:
        if not self._is_snapshot_read:
            await self._read_snapshot()
            self._is_snapshot_read = True
        topic = await self._topic()
        if topic.topic_id != self.catalog.topic_id:
            self._begin_again(topic)
        ends = await self.offsets(topic, list(topic.partitions), LATEST_TIMESTAMP_MS)
        while not all([await self._read(topic, index, end_offset) for index, end_offset in ends.items()]):
            self._begin_again(topic)
        if self._unsaved_count >= max(SNAPSHOT_AFTER_RECORDS, sum(len(each.finished) for each in self.catalog.partitions.values()) // 10):
            await self._write_snapshot()

    def _begin_again(self, topic: Topic) -> None:
        if self.catalog.positions:
            logger.warning("%s no longer has the records that this broker has read: reading it again", REMOTE_METADATA_TOPIC)
        self.catalog, self._compared = Catalog(topic.topic_id), {}

    async def offsets(self, topic: Topic, indexes: Sequence[int], timestamp_ms: int) -> dict[int, Offset]:
        """Ask the leaders of any topic. A new one refuses to name the end until its high watermark has all that its predecessor committed."""
        asked: dict[NodeId, list[dict[str, int]]] = defaultdict(list)
        for index in indexes:
            item = {"partition_index": index, "current_leader_epoch": topic.partitions[index].leader_epoch, "timestamp": timestamp_ms}
            asked[_leader(topic, index)].append(item)
        offsets = {}
        for node_id, items in asked.items():
            fields = {"replica_id": NO_NODE, "isolation_level": 0, "topics": [{"name": topic.name, "partitions": items}]}
            for found in (await self._request(node_id, ApiKey.LIST_OFFSETS, fields)).topics[0].partitions:
                offsets[found.partition_index] = _check(found).offset
        return offsets

    async def _read(self, topic: Topic, index: int, end_offset: Offset) -> bool:
        """Read a partition up to `end_offset`. Return False if it lacks records that the catalog was made from."""
        leader_epoch = topic.partitions[index].leader_epoch
        while (position := self.catalog.positions.get(index, Position())).offset < end_offset or self._compared.get(index) != leader_epoch:
            item = {"partition": index, "current_leader_epoch": leader_epoch, "partition_max_bytes": FETCH_BYTES}
            item |= {"fetch_offset": position.offset, "last_fetched_epoch": position.epoch}
            fields = {"replica_id": NO_NODE, "max_wait": 0, "min_bytes": 0, "max_bytes": FETCH_BYTES, "isolation_level": 0}
            topics = [{"topic": topic.name, "topic_id": topic.topic_id, "partitions": [item]}]
            found = _check(await self._request(_leader(topic, index), ApiKey.FETCH, {**fields, "topics": topics})).responses[0].partitions[0]
            if found.error_code == ErrorCode.offset_out_of_range:
                start_offset = (await self.offsets(topic, [index], EARLIEST_TIMESTAMP_MS))[index]
                if start_offset <= position.offset:
                    return False
                raise StoreError(f"its records below offset {start_offset} of partition {index} were deleted; restore the cluster from its archive")
            if _check(found).diverging_epoch.end_offset >= 0:
                return False
            if not found.records and position.offset < end_offset:
                raise StoreError(f"partition {index} ends before offset {end_offset}")
            self._compared[index] = leader_epoch
            await in_slices(self._replay(index, found.records or b""))
        return True

    def _replay(self, index: int, batches: Buffer) -> Generator[None]:
        """The position moves with each record, so that a stop may come at any time."""
        catalog = self.catalog
        for header, batch in iterate_batches(batches):
            for record in () if header.is_control else decode_batch(batch):
                if record.offset >= catalog.positions.get(index, Position()).offset and record.value is not None:
                    try:
                        catalog.replay(records.decode(record.value))
                    except ValueError as error:
                        logger.warning("ignoring the record at offset %d of %s-%d: %s", record.offset, REMOTE_METADATA_TOPIC, index, error)
                    catalog.positions[index] = Position(record.offset + 1, header.leader_epoch)
                    self._unsaved_count += 1
                    if self._unsaved_count % RECORDS_PER_SLICE == 0:
                        yield
            catalog.positions[index] = Position(header.end_offset, header.leader_epoch)

    # --- The snapshot ---

    async def _read_snapshot(self) -> None:
        files, path = self._environment.files, f"{self._directory()}/{SNAPSHOT_FILE}"
        try:
            if not files.exists(path):
                return
            file = files.open(path)
            try:
                content = await file.read_at_cold(0, file.size())
            finally:
                file.close()
            self.catalog = await in_slices(Catalog.from_snapshot(content))
        except (StorageError, ValueError) as error:
            logger.warning("reading all of %s, because %s can't be used: %s", REMOTE_METADATA_TOPIC, path, error)

    async def _write_snapshot(self) -> None:
        content = await in_slices(self.catalog.to_snapshot())
        self._unsaved_count = 0
        try:
            await self._environment.files.replace_later(f"{self._directory()}/{SNAPSHOT_FILE}", content)
        except StorageError as error:
            logger.warning("the next start reads more of %s: %s", REMOTE_METADATA_TOPIC, error)

    async def close(self) -> None:
        """Close the connections, and save the catalog. Nothing else may use it any more."""
        await self._reading.close()
        self._channels.close()
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
        self._next.set_result("this broker is stopping")
        if self._unsaved_count:
            await self._write_snapshot()


def _leader(topic: Topic, index: int) -> NodeId:
    if topic.partitions[index].leader == NO_NODE:
        raise StoreError(f"partition {index} has no leader")
    return topic.partitions[index].leader


def _check(result: Any) -> Any:
    if result.error_code:
        raise error_for(result.error_code)
    return result
