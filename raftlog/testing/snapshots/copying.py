"""Copies topics and committed offsets from any Kafka cluster, over the Kafka protocol.

Batches are copied unchanged.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import REMOTE_METADATA_TOPIC, NodeId, Offset, TopicName, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.protocol.messages import Fields
from raftlog.clients.connection.async_brokers import TOPIC_RESOURCE, AsyncBrokers
from raftlog.clients.connection.lookups import EARLIEST, LATEST
from raftlog.node.core.coordinators.groups.offsets import TopicOffset
from raftlog.node.network.peer_login import Login

CLIENT_ID: Final = "raftlog-snapshot"
TIMEOUT_MS: Final = 30_000  # For each request.
FETCH_BYTES: Final = 16 * 1024 * 1024
REQUESTS_AT_ONCE_MAX: Final = 8
# Consecutive empty fetches. A leader that waits for its archive answers empty after half a second.
EMPTY_FETCHES_MAX: Final = 60
TIERED: Final = "remote.storage.enable"
SET_FOR_TOPIC: Final = 1  # The source of a config that is not a default.


class PartitionCopy(NamedTuple):
    """The records of one partition: whole batches, as in a segment file.

    The first batch may begin before `start_offset`.
    """

    start_offset: Offset
    batches: bytes


class TopicCopy(NamedTuple):
    """The configs that a topic overrides, and its partitions."""

    configs: Mapping[str, str]
    partitions: Sequence[PartitionCopy]


class ClusterCopy(NamedTuple):
    """Topics, and the offsets that groups have committed on them."""

    topics: Mapping[TopicName, TopicCopy]
    offsets: Mapping[str, Sequence[TopicOffset]]


async def copy_cluster(
    servers: str, patterns: Iterable[str], *, newest: int | None = None, login: Login | None = None
) -> ClusterCopy:
    """Copy the topics that match the glob `patterns`, up to their last stable offsets.

    `newest` limits each partition to that many of its last offsets. Raises RaftlogError.
    """
    with contextlib.closing(
        AsyncBrokers(servers, client_id=CLIENT_ID, timeout_ms=TIMEOUT_MS, login=login)
    ) as brokers:
        source = _Source(brokers)
        known = {topic.name: topic for topic in (await brokers.metadata()).topics}
        names = _matching(known, patterns)
        configs = await source.configs(names)
        topics = {}
        for name in names:
            keys = [TopicPartition(name, index) for index in range(len(known[name].partitions))]
            is_tiered = configs[name].get(TIERED) == "true"
            copies = await asyncio.gather(
                *(source.partition(key, newest, is_tiered=is_tiered) for key in keys)
            )
            topics[name] = TopicCopy(configs[name], copies)
        return ClusterCopy(topics, await source.offsets(frozenset(names)))


def _matching(topics: Mapping[TopicName, Fields], patterns: Iterable[str]) -> list[TopicName]:
    names = sorted(
        name
        for name, topic in topics.items()
        if not topic.is_internal and name != REMOTE_METADATA_TOPIC
    )
    found: set[TopicName] = set()
    for pattern in patterns:
        matching = [name for name in names if fnmatchcase(name, pattern)]
        if not matching and pattern != "*":
            raise RaftlogError(
                f"no topic matches {pattern!r}; the cluster has {', '.join(names[:20]) or 'none'}"
            )
        found.update(matching)
    return sorted(found)


class _Source:
    """The cluster that is copied."""

    def __init__(self, brokers: AsyncBrokers) -> None:
        self._brokers = brokers
        self._request_slots = asyncio.Semaphore(REQUESTS_AT_ONCE_MAX)

    async def configs(self, topics: Sequence[TopicName]) -> Mapping[TopicName, Mapping[str, str]]:
        """Return the configs that each topic overrides."""
        found = {}
        for result in await self._brokers.configs(TOPIC_RESOURCE, topics) if topics else ():
            self._brokers.check(
                result.error_code, about=f"the configs of {result.resource_name} can't be read"
            )
            overrides = (
                config
                for config in result.configs
                if config.config_source == SET_FOR_TOPIC and config.value is not None
            )
            found[result.resource_name] = {config.name: config.value for config in overrides}
            if any(config.name == TIERED and config.value == "true" for config in result.configs):
                # Also if it is the cluster's default: the caller must know that it is tiered.
                found[result.resource_name][TIERED] = "true"
        return found

    async def partition(
        self, key: TopicPartition, newest: int | None, *, is_tiered: bool
    ) -> PartitionCopy:
        async with self._request_slots:
            start_offset = await self._brokers.offset(key, EARLIEST, is_committed=True)
            end_offset = await self._brokers.offset(key, LATEST, is_committed=True)
            if newest is not None:
                start_offset = max(start_offset, end_offset - newest)
            return await self._batches(key, start_offset, end_offset, is_tiered=is_tiered)

    async def _batches(
        self, key: TopicPartition, start_offset: Offset, end_offset: Offset, *, is_tiered: bool
    ) -> PartitionCopy:
        batches = bytearray()
        next_offset = start_offset
        empty_count = 0
        while next_offset < end_offset:
            fetched = await self._brokers.fetch(
                key, next_offset, size_bytes=FETCH_BYTES, is_committed=True
            )
            before = next_offset
            for position, header in iterate_headers(fetched):
                if header.base_offset >= end_offset:
                    break
                batches += fetched[position : position + header.size_bytes]
                next_offset = header.end_offset
            empty_count = empty_count + 1 if next_offset == before else 0
            may_wait_for_archive = is_tiered and not len(fetched)
            if empty_count and not may_wait_for_archive:
                break  # Compaction has removed the last records before `end_offset`.
            if empty_count > EMPTY_FETCHES_MAX:
                raise RaftlogError(
                    f"{key}: the leader has not sent offset {next_offset}; its archive may be down"
                )
        return PartitionCopy(start_offset, bytes(batches))

    async def offsets(self, topics: frozenset[TopicName]) -> Mapping[str, Sequence[TopicOffset]]:
        """Return what each group has committed on `topics`.

        Each broker lists the groups that it coordinates. Share groups commit no offsets.
        """
        groups: dict[str, Sequence[TopicOffset]] = {}
        for broker in list(self._brokers.addresses):
            listed = await self._brokers.ask(
                ApiKey.LIST_GROUPS, {"states_filter": []}, node_id=broker
            )
            self._brokers.check(listed.error_code, about="the groups can't be read")
            names = [each.group_id for each in listed.groups if each.protocol_type != "share"]
            found = await asyncio.gather(*(self._committed(broker, name, topics) for name in names))
            groups |= {name: each for name, each in zip(names, found, strict=True) if each}
        return groups

    async def _committed(
        self, coordinator: NodeId, group_id: str, topics: frozenset[TopicName]
    ) -> Sequence[TopicOffset]:
        async with self._request_slots:
            answer = await self._brokers.ask(
                ApiKey.OFFSET_FETCH,
                {"group_id": group_id, "topics": None, "require_stable": True},
                node_id=coordinator,
            )
        self._brokers.check(
            answer.error_code, about=f"the offsets of group {group_id} can't be read"
        )
        return [
            TopicOffset(
                topic.name,
                item.partition_index,
                item.committed_offset,
                item.committed_leader_epoch,
                item.metadata or "",
            )
            for topic in answer.topics
            if topic.name in topics
            for item in topic.partitions
            if item.committed_offset >= 0
        ]
