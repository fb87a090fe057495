"""Reads records, offsets and groups without a client, from the logs and the state of the nodes.

Records are visible as to consumers with `isolation.level=read_committed`. Everything here runs in
the cluster's thread.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, deque
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
)
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.environment import in_memory
from raftlog.base.errors import (
    CoordinatorLoadInProgress,
    GroupIdNotFound,
    NotCoordinator,
    NotLeaderOrFollower,
    OffsetNotAvailable,
    RaftlogError,
    UnknownTopicOrPartition,
    error_for,
)
from raftlog.base.ids import (
    BROKERS_TOPICS,
    GROUP_METADATA_TOPIC,
    GroupId,
    NodeId,
    Offset,
    TopicName,
    TopicPartition,
    is_waiting_topic,
)
from raftlog.base.protocol.batches import BatchHeader, decode_batch, iterate_batches
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.partitions.read_types import (
    EARLIEST_LOCAL_TIMESTAMP_MS,
    EARLIEST_TIMESTAMP_MS,
    LATEST_TIMESTAMP_MS,
    Fetched,
    FetchLimits,
    Isolation,
)
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.node.core.sharing.records_in_flight import RecordState

if TYPE_CHECKING:
    from raftlog.node.broker.coordinators.transactions import TransactionCoordinators
    from raftlog.node.core.coordinators.groups.shard import GroupShard
    from raftlog.node.core.coordinators.transactions.transaction import Transaction
    from raftlog.node.core.metadata.image import MetadataImage, Topic
    from raftlog.node.server.broker_role import BrokerRole
    from raftlog.node.server.node import Node

READ_BYTES: Final = 256 * 1024  # One read. Between two reads, the nodes can do their work.
LEADER_WAIT_MS: Final = 30_000
POLL_MS: Final = 5
MARKERS_WAIT_MS: Final = 10_000
MARKERS_POLL_MS: Final = 1
NAMES_SHOWN_MAX: Final = 10
SHARE: Final = "share"  # The type of share groups.

# After these errors, a client would look for the leader or coordinator again.
_RETRIABLE: Final = (
    CoordinatorLoadInProgress,
    NotCoordinator,
    NotLeaderOrFollower,
    OffsetNotAvailable,
    UnknownTopicOrPartition,
)


class Record(NamedTuple):
    """A record of a topic. `timestamp` is in milliseconds since 1970, as in Kafka's clients."""

    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    timestamp: int
    partition: int
    offset: Offset


class OwnedTransaction(NamedTuple):
    """The last transaction of a transactional id, with its broker's transaction coordinators."""

    coordinators: TransactionCoordinators
    transactional_id: str
    transaction: Transaction


def transactions(nodes: Iterable[Node]) -> Iterator[OwnedTransaction]:
    """Yield the last transaction of each transactional id."""
    for node in nodes:
        if node.broker is not None:
            for shard in node.broker.transactions.runtime.loaded_shards():
                for transactional_id, transaction in shard.transactions.items():
                    yield OwnedTransaction(node.broker.transactions, transactional_id, transaction)


class Inspector:
    """Reads from the running nodes of a cluster."""

    def __init__(
        self, nodes: Mapping[NodeId, Node], *, leader_wait_ms: int = LEADER_WAIT_MS
    ) -> None:
        self._nodes = nodes
        self._leader_wait_ms = leader_wait_ms

    @property
    def image(self) -> MetadataImage:
        """The newest metadata of any node. Raises RaftlogError if no node is running."""
        if not self._nodes:
            raise RaftlogError("no node of the cluster is running")
        return max((node.image for node in self._nodes.values()), key=lambda image: image.offset)

    async def records(self, topic: TopicName, *, uncommitted: bool = False) -> list[Record]:
        """Return the records of a topic, by partition and offset.

        Raises UnknownTopicOrPartition.
        """
        found = self._topic(topic)
        await self._wait_for_markers()
        partitions = [TopicPartition(topic, number) for number in sorted(found.partitions)]
        return [
            record
            for partition in partitions
            async for record in self.partition_records(partition, uncommitted=uncommitted)
        ]

    def _topic(self, name: TopicName) -> Topic:
        """Return a topic's metadata. Raises UnknownTopicOrPartition."""
        found: Topic | None = self.image.topics.get(name)
        if found is None:
            raise UnknownTopicOrPartition(
                _not_found_message("topic", name, self.image.topics.keys() - BROKERS_TOPICS)
            )
        return found

    def _brokers(self) -> list[BrokerRole]:
        return [node.broker for node in self._nodes.values() if node.broker is not None]

    async def partition_records(
        self, partition: TopicPartition, start: Offset = 0, *, uncommitted: bool = False
    ) -> AsyncIterator[Record]:
        """Yield the records of a partition from an offset on."""
        broker, _ = await self._leader(partition)
        # The first batch may begin before the log start offset, with records that are deleted.
        earliest = await broker.replicas.list_offset(partition, EARLIEST_TIMESTAMP_MS)
        start = max(start, earliest.offset)
        async for _, batch in self._batches(partition, start, uncommitted=uncommitted):
            for offset, timestamp_ms, key, value, headers in decode_batch(batch):
                if offset >= start:
                    yield Record(key, value, headers, timestamp_ms, partition.partition, offset)

    async def records_in_flight(self, topic: TopicName, group: GroupId | None) -> list[Record]:
        """Return the records that share consumers have acquired and not yet acknowledged.

        Raises UnknownTopicOrPartition.
        """
        self._topic(topic)
        acquired = {
            (leader.partition.name, first, end)
            for broker in self._brokers()
            for leader in broker.share_groups.partitions()
            if leader.records is not None
            and leader.partition.name.topic == topic
            and group in (None, leader.key.group_id)
            for first, end, delivery in leader.records
            if delivery.state is RecordState.ACQUIRED
        }
        records: dict[tuple[int, Offset], Record] = {}
        for partition, first, end in sorted(acquired):
            async for record in self.partition_records(partition, first):
                if record.offset >= end:
                    break
                records[record.partition, record.offset] = record
        return [records[place] for place in sorted(records)]

    async def last_records(self, partition: TopicPartition, count: int) -> list[Record]:
        """Return the last `count` visible records of a partition, or fewer if it has fewer."""
        _, end = await self._leader(partition)
        span = count
        while True:
            records = [
                record async for record in self.partition_records(partition, max(end - span, 0))
            ]
            if len(records) >= count or span >= end:
                return records[-count:]
            span *= 10  # There are markers, aborted transactions or compacted records between them.

    async def committed(self, group: GroupId) -> dict[TopicPartition, Offset]:
        """Return the committed offsets of a group. Raises GroupIdNotFound."""
        await self._wait_for_markers()
        shard = await self._shard(group)
        return {
            TopicPartition(*place): value.offset
            for place, value in sorted(shard.offsets.of_group(group).items())
        }

    async def lag(self, group: GroupId) -> int:
        """Add up `lags`, except where an ordered worker waits. Raises GroupIdNotFound."""
        # Simulations import this module, and must not depend on the tools.
        from raftlog.clients.admin.group_lag import waiting_records
        from raftlog.clients.admin.queries.groups import Commit

        lags = await self.lags(group)
        shard = await self._shard(group)
        commits = {
            TopicPartition(*place): Commit(value.offset, value.metadata)
            for place, value in shard.offsets.of_group(group).items()
        }
        waiting = waiting_records(commits)
        return sum(lag for place, lag in lags.items() if place not in waiting)

    async def lags(self, group: GroupId) -> dict[TopicPartition, int]:
        """Return a group's lag for each partition that it subscribes to or has an offset for.

        Raises GroupIdNotFound.
        """
        members = (await self._shard(group)).require(group)
        # A share group may have finished records above its start offset. They are not lag.
        finished: Counter[TopicPartition] = Counter()
        if members.TYPE == SHARE:
            states = {
                TopicPartition(self.image.topic_names[key.topic_id], key.partition): state
                for broker in self._brokers()
                for shard in broker.share_coordinators.runtime.loaded_shards()
                for key, state in shard.states.items()
                if key.group_id == group and key.topic_id in self.image.topic_names
            }
            offsets = {place: max(state.start_offset, 0) for place, state in states.items()}
            finished.update(
                {place: max(state.delivery_complete_count, 0) for place, state in states.items()}
            )
        else:
            offsets = await self.committed(group)
        subscribed = [
            topic
            for topic in self.image.topics.values()
            if topic.name not in BROKERS_TOPICS and members.is_subscribed(topic.name)
        ]
        places = offsets.keys() | {
            TopicPartition(topic.name, number)
            for topic in subscribed
            for number in topic.partitions
        }
        known = [place for place in sorted(places) if self.image.partition(place) is not None]
        return {
            place: max(await self._count(place, offsets.get(place, 0)) - finished[place], 0)
            for place in known
            if not is_waiting_topic(place.topic)
        }

    async def wait_for_records(
        self, topic: TopicName, count: int, *, timeout: float, uncommitted: bool
    ) -> list[Record]:
        """Return the records of a topic when there are at least `count`.

        The topic need not exist yet. Raises TimeoutError.
        """
        records: list[Record] = []

        async def find_problem() -> str:
            records[:] = await self.records(topic, uncommitted=uncommitted)
            if len(records) >= count:
                return ""
            return f"topic {topic!r} has {len(records)} of {count} records"

        await _wait_until_solved(find_problem, timeout=timeout)
        return records

    async def wait_until_consumed(self, group: GroupId, *, timeout: float) -> None:
        """Wait until a group has no lag, and no ordered worker waits for a record's time.

        The group need not exist yet. Raises TimeoutError.
        """

        async def find_problem() -> str:
            lags = await self.lags(group)
            behind = ", ".join(f"{lag} of {place}" for place, lag in lags.items() if lag)
            if behind:
                return f"records that group {group!r} has not consumed: {behind}"
            return "" if lags else f"group {group!r} has no topic"

        await _wait_until_solved(find_problem, timeout=timeout)

    async def _wait_for_markers(self) -> None:
        """Wait until the markers of ended transactions are written.

        A producer's commit returns a little before its records become visible.
        """
        deadline_s = asyncio.get_running_loop().time() + MARKERS_WAIT_MS / 1000
        while any(one.transaction.state.is_prepared for one in transactions(self._nodes.values())):
            if asyncio.get_running_loop().time() >= deadline_s:
                return  # A marker can't be written, for example to a partition without a leader.
            await asyncio.sleep(MARKERS_POLL_MS / 1000)

    def group_ids(self) -> list[GroupId]:
        """Return all groups, sorted."""
        return sorted(
            group_id
            for broker in self._brokers()
            for shard in broker.coordinators.loaded_shards()
            for group_id in shard.group_ids
        )

    async def _shard(self, group: GroupId) -> GroupShard:
        """Return the coordinator shard that holds a group. Raises GroupIdNotFound."""
        topic = self.image.topics.get(GROUP_METADATA_TOPIC)
        while topic is not None:
            broker, _ = await self._leader(
                TopicPartition(GROUP_METADATA_TOPIC, partition_of(group, len(topic.partitions)))
            )
            try:
                shard = broker.coordinators.shard(group)
            except _RETRIABLE:
                await asyncio.sleep(POLL_MS / 1000)  # It is being loaded.
                continue
            if shard.find(group) is None:
                break
            return shard
        raise GroupIdNotFound(_not_found_message("group", group, self.group_ids()))

    async def _count(self, partition: TopicPartition, start: Offset) -> int:
        """Return the number of records from an offset on.

        Only a batch that begins before it must be decoded.
        """
        count = 0
        async for header, batch in self._batches(partition, start):
            if header.base_offset >= start:
                count += header.record_count
            else:
                count += sum(record.offset >= start for record in decode_batch(batch))
        return count

    async def _batches(
        self, partition: TopicPartition, start: Offset, *, uncommitted: bool = False
    ) -> AsyncIterator[tuple[BatchHeader, memoryview]]:
        """Yield the batches that consumers see, beginning with the one that contains `start`."""
        isolation = Isolation.READ_UNCOMMITTED if uncommitted else Isolation.READ_COMMITTED
        limits = FetchLimits(
            wait_ms_max=0, size_bytes_min=0, size_bytes_max=READ_BYTES, isolation=isolation
        )
        broker, end = await self._leader(partition)
        earliest = await broker.replicas.list_offset(partition, EARLIEST_TIMESTAMP_MS)
        offset = max(start, earliest.offset)
        while offset < end:
            results = broker.replicas.read(
                limits, (FetchTarget(partition.topic, partition.partition, offset, READ_BYTES),)
            )
            fetched = (results if isinstance(results, list) else await results)[0]
            if fetched.error_code:
                error = error_for(fetched.error_code)
                if not isinstance(error, _RETRIABLE):
                    raise error
                broker, end = await self._leader(partition)
                continue
            if not len(fetched.records):
                stable = await broker.replicas.list_offset(
                    partition, LATEST_TIMESTAMP_MS, isolation=isolation
                )
                local_start = await broker.replicas.list_offset(
                    partition, EARLIEST_LOCAL_TIMESTAMP_MS
                )
                if offset < min(stable.offset, local_start.offset):
                    continue  # The archive has not answered yet.
                return  # The next records belong to an open transaction.
            for header, batch in _visible(fetched):
                yield header, batch
            offset = max(
                header.end_offset for header, _ in iterate_batches(in_memory(fetched.records))
            )
            await asyncio.sleep(0)

    async def _leader(self, partition: TopicPartition) -> tuple[BrokerRole, Offset]:
        """Return the leader of a partition and its high watermark, waiting during an election.

        Raises UnknownTopicOrPartition, TimeoutError.
        """
        try:
            async with asyncio.timeout(self._leader_wait_ms / 1000):
                while (found := self.image.partition(partition)) is not None:
                    leader = self._nodes.get(found.leader)
                    if leader is not None and leader.broker is not None:
                        # A new leader may not know yet that it leads, or how much is committed.
                        with contextlib.suppress(*_RETRIABLE):
                            broker = leader.broker
                            end = await broker.replicas.list_offset(partition, LATEST_TIMESTAMP_MS)
                            return broker, end.offset
                    await asyncio.sleep(POLL_MS / 1000)
        except TimeoutError:
            raise TimeoutError(f"{partition} has no leader") from None
        raise UnknownTopicOrPartition(f"{partition} does not exist")


async def _wait_until_solved(find_problem: Callable[[], Awaitable[str]], *, timeout: float) -> None:
    """Call `find_problem` until it returns an empty string.

    A missing topic or group also counts as a problem. Raises TimeoutError with the last problem.
    """
    problem = "the cluster did not answer"
    try:
        async with asyncio.timeout(timeout):
            while True:
                try:
                    problem = await find_problem()
                except (GroupIdNotFound, UnknownTopicOrPartition) as error:
                    problem = str(error)
                if not problem:
                    return
                await asyncio.sleep(POLL_MS / 1000)
    except TimeoutError:
        raise TimeoutError(f"after {timeout:g} s, {problem}") from None


def _visible(fetched: Fetched) -> Iterator[tuple[BatchHeader, memoryview]]:
    """Yield the batches without markers and aborted transactions, as a consumer filters them."""
    # The aborted transactions that have not begun yet, in the order of their first offsets.
    upcoming = deque(sorted((first, producer_id) for producer_id, first in fetched.aborted))
    # The producers whose current transaction is aborted.
    aborted = set()
    for header, batch in iterate_batches(in_memory(fetched.records)):
        while upcoming:
            first, producer_id = upcoming[0]
            if first > header.last_offset:
                break
            aborted.add(producer_id)
            upcoming.popleft()
        if header.is_control:
            aborted.discard(header.producer_id)
        elif not (header.is_transactional and header.producer_id in aborted):
            yield header, batch


def _not_found_message(kind: str, name: str, known: Collection[str]) -> str:
    shown = ", ".join(sorted(known)[:NAMES_SHOWN_MAX])
    if len(known) > NAMES_SHOWN_MAX:
        shown += ", …"
    return f"there is no {kind} {name!r}; " + (f"there are: {shown}" if known else "there are none")
