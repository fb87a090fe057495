"""A client for topics with one partition, which repeats each request until it succeeds."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.archive.scenes import T0, Scene
from tests.simulation.cluster.clients import EARLIEST, LATEST, Client, Gone
from tests.simulation.cluster.groups import commit_offsets, coordinator_of
from tests.simulation.cluster.records import Seen, committed_in

RETRY_S: Final = 0.1
ATTEMPTS_MAX: Final = 600
TIERED: Final = {
    "remote.storage.enable": "true",
    "segment.bytes": "1024",
    "local.retention.bytes": "0",
}
COPIED: Final = {"segment.bytes": "1024"}
COMPACTED: Final = {
    "cleanup.policy": "compact",
    "segment.bytes": "1024",
    "min.cleanable.dirty.ratio": "0.01",
    "delete.retention.ms": "500",
}


class Program(Client):
    def __init__(self, scene: Scene) -> None:
        super().__init__("program", *scene._args)
        self.scene = scene

    async def create(self, topic: str, configs: Mapping[str, str]) -> None:
        cluster = self.scene.cluster
        named = [{"name": name, "value": value} for name, value in configs.items()]
        wanted = {
            "name": topic,
            "num_partitions": 1,
            "replication_factor": len(cluster.node_ids),
            "configs": named,
        }
        answer = await self.ask_anyone(ApiKey.CREATE_TOPICS, {"topics": [wanted], "timeout": 5000})
        assert not answer.topics[0].error_code, answer
        await self.scene.until(
            lambda: all(topic in node.image.topics for node in cluster.nodes.values())
        )

    async def delete(self, topic: str) -> None:
        await self.ask_anyone(ApiKey.DELETE_TOPICS, {"topics": [{"name": topic}], "timeout": 9000})

    async def _insist(
        self,
        topic: str,
        api_key: ApiKey,
        fields: dict[str, Any],
        result_of: Callable[[Fields], Fields],
    ) -> Fields:
        for _ in range(ATTEMPTS_MAX):
            with contextlib.suppress(Gone, PeerUnreachable):
                result = result_of(
                    await self.ask(await self.leader_port(topic, 0), api_key, fields)
                )
                if result.error_code in (ErrorCode.none, ErrorCode.offset_out_of_range):
                    return result
            self.forget_leader(topic, 0)
            await asyncio.sleep(RETRY_S)
        raise AssertionError(f"{api_key.name} fails for {topic}")

    async def write(self, topic: str, pairs: Sequence[tuple[bytes | None, bytes | None]]) -> None:
        batch = encode_batch(
            [Record(index, T0, key, value) for index, (key, value) in enumerate(pairs)]
        )
        fields = {
            "acks": -1,
            "timeout": 4000,
            "topic_data": [{"name": topic, "partition_data": [{"index": 0, "records": batch}]}],
        }
        await self._insist(
            topic, ApiKey.PRODUCE, fields, lambda answer: answer.responses[0].partition_responses[0]
        )

    async def purge(self, topic: str, offset: int) -> None:
        fields = {
            "topics": [{"name": topic, "partitions": [{"partition_index": 0, "offset": offset}]}],
            "timeout": 4000,
        }
        await self._insist(
            topic, ApiKey.DELETE_RECORDS, fields, lambda answer: answer.topics[0].partitions[0]
        )

    async def offset(self, topic: str, timestamp: int) -> int:
        fields = {
            "replica_id": -1,
            "topics": [
                {"name": topic, "partitions": [{"partition_index": 0, "timestamp": timestamp}]}
            ],
        }
        return (
            await self._insist(
                topic, ApiKey.LIST_OFFSETS, fields, lambda answer: answer.topics[0].partitions[0]
            )
        ).offset

    async def poll(self, topic: str, offset: int) -> tuple[list[Seen], int]:
        """Return some committed records, and the next offset.

        Below the start, it continues there, as consumers do.
        """
        partitions = [{"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1 << 20}]
        fields = {
            "replica_id": -1,
            "max_wait": 400,
            "min_bytes": 1,
            "max_bytes": 1 << 20,
            "isolation_level": 1,
        }
        fields["topics"] = [{"topic": topic, "partitions": partitions}]
        found = await self._insist(
            topic, ApiKey.FETCH, fields, lambda answer: answer.responses[0].partitions[0]
        )
        if found.error_code:
            return [], await self.offset(topic, EARLIEST)
        aborted = [
            (each.producer_id, each.first_offset) for each in found.aborted_transactions or ()
        ]
        return committed_in(bytes(found.records or b""), aborted, offset)

    async def read_all(self, topic: str) -> list[Seen]:
        offset = await self.offset(topic, EARLIEST)
        end_offset = await self.offset(topic, LATEST)
        records: list[Seen] = []
        async with asyncio.timeout(RETRY_S * ATTEMPTS_MAX):
            while offset < end_offset:
                seen, offset = await self.poll(topic, offset)
                records += seen
        return records

    async def commit(self, group: str, topic: str, offset: int) -> None:
        while await commit_offsets(self, group, {(topic, 0): offset}):  # noqa: ASYNC110 - a client can only ask again
            await asyncio.sleep(RETRY_S)

    async def committed(self, group: str, topic: str) -> int:
        """Return the group's offset, or -1."""
        wanted = {
            "groups": [{"group_id": group, "topics": [{"name": topic, "partition_indexes": [0]}]}],
            "require_stable": True,
        }
        while True:
            with contextlib.suppress(Gone, PeerUnreachable):
                (found,) = (
                    await self.ask(await coordinator_of(self, group), ApiKey.OFFSET_FETCH, wanted)
                ).groups
                if not found.error_code and not found.topics[0].partitions[0].error_code:
                    return found.topics[0].partitions[0].committed_offset
            self.coordinators.pop(group, None)
            await asyncio.sleep(RETRY_S)
