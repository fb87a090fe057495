"""The metadata log, which the active controller serves to brokers without a vote (observers).

Only the leader of the quorum serves the log, and it returns only committed records. An observer
whose offset is below the log's start gets the id of the newest snapshot, and reads it with
FetchSnapshot. The voters replicate with private Raft messages instead: see `raft`.

Source: KIP-595, KIP-630, KIP-836, KIP-853.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import Awaitable, Mapping
from typing import Any, Final

from msgspec import Struct

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import ApiError, ErrorCode
from raftlog.base.ids import METADATA_TOPIC, METADATA_TOPIC_ID, NO_UUID, LeaderEpoch, NodeId, Offset
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.fetch import (
    FetchedPartition,
    FetchRequest,
    FetchTarget,
    encode_fetch_response,
    parse_fetch_request,
)
from raftlog.base.protocol.messages import Fields
from raftlog.base.protocol.produce import NodeEndpoint
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.quorum.quorum import Quorum, SnapshotId, VoterProgress
from raftlog.node.server.dispatch.api import ANY_VERSION, Api, Listeners, answers

WAIT_MS_MAX: Final = 30_000  # A fetch that asks for a longer wait is answered after this time.
FETCH_BYTES_MAX: Final = 8 * 1024 * 1024  # The limit of Kafka's controllers.
SNAPSHOT_BYTES_MAX: Final = 1024 * 1024  # Per response. An observer then asks for the next piece.
OBSERVERS_MAX: Final = 10_000
# With at least this many observers, each fetch first waits, so that it gathers several commits.
GATHER_OBSERVERS_MIN: Final = 32
# The length of that wait. A response takes 0.15 ms, so the responses to all observers use less than
# a third of the controller's time.
GATHER_MS_PER_OBSERVER: Final = 0.5
OBSERVER_FORGOTTEN_AFTER_MS: Final = 300_000


class Observer(Struct):
    """How much of the log a broker has fetched. Times are in ms since the Unix epoch."""

    log_end_offset: Offset
    fetch_ms: int
    caught_up_ms: int


class MetadataLogHandlers:
    """Serves the log of one controller.

    `leadership_changed` must be called when it becomes or stops being the leader.
    """

    def __init__(
        self, settings: Settings, *, quorum: Quorum, cluster_id: str, clock: Clock
    ) -> None:
        self._settings = settings
        self._quorum = quorum
        self._cluster_id = cluster_id
        self._clock = clock
        self._observers: dict[tuple[NodeId, uuid.UUID], Observer] = {}
        # The reads of this turn of the event loop, by offset, high watermark and size limit.
        self._read_in_turn: dict[tuple[Offset, Offset, int], bytes] = {}
        self._leadership_changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def leadership_changed(self) -> None:
        """Forget the observers, and wake the fetches that wait."""
        self._observers.clear()
        self._leadership_changed.set_result(None)
        self._leadership_changed = asyncio.get_running_loop().create_future()

    @answers(
        Api(
            ApiKey.FETCH,
            (4, 18),
            needs=Operation.CLUSTER_ACTION,
            on=Listeners.CONTROLLER,
            is_raw=True,
            differs="Only committed records of the metadata log are returned.",
        )
    )
    def fetch(self, context: RequestContext, body: memoryview) -> Awaitable[Response]:
        """Answer Fetch of `__cluster_metadata`.

        Below the log's start the response names the newest snapshot instead.
        """
        request = parse_fetch_request(body, context.api_version)
        context.cancel_on_close = True
        return self._fetch(context, request)

    async def _fetch(self, context: RequestContext, request: FetchRequest) -> Response:
        if request.cluster_id is not None and request.cluster_id != self._cluster_id:
            return encode_fetch_response(
                context.api_version,
                context.correlation_id,
                [],
                error_code=ErrorCode.inconsistent_cluster_id,
            )
        asked = _metadata_partition(request)
        if asked is not None and request.size_bytes_min > 0:
            await self._wait_for_records(request, asked)

        answers = []
        for topic, partitions in request.topics:
            is_known = topic in (METADATA_TOPIC_ID, METADATA_TOPIC)
            fetched = [
                self._read(request, partition) if is_known else _unknown(topic, partition)
                for partition in partitions
            ]
            answers.append((topic, fetched))
        return encode_fetch_response(
            context.api_version,
            context.correlation_id,
            answers,
            node_endpoints=self._leader_endpoints(),
        )

    async def _wait_for_records(self, request: FetchRequest, asked: FetchTarget) -> None:
        """Wait until there are records to return, the leadership changes, or the time is over."""
        wait_ms = min(request.wait_ms_max, WAIT_MS_MAX)
        if len(self._observers) >= GATHER_OBSERVERS_MIN and self._refusal(asked) is None:
            # Otherwise each small commit would cost a response to each broker, and the controller
            # would do little else.
            gather_ms = min(int(len(self._observers) * GATHER_MS_PER_OBSERVER), wait_ms)
            await asyncio.wait([self._leadership_changed], timeout=gather_ms / 1000)
            wait_ms -= gather_ms

        if wait_ms > 0 and self._would_wait(asked):
            self._observe(request, asked)
            committed = asyncio.ensure_future(
                self._quorum.committed_beyond(asked.fetch_offset, timeout_ms=wait_ms)
            )
            try:
                await asyncio.wait(
                    [committed, self._leadership_changed], return_when=asyncio.FIRST_COMPLETED
                )
            finally:
                committed.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await committed

    def _would_wait(self, asked: FetchTarget) -> bool:
        return self._refusal(asked) is None and asked.fetch_offset == self._quorum.high_watermark

    def _read(self, request: FetchRequest, asked: FetchTarget) -> FetchedPartition:
        leadership = self._quorum.leadership
        leader = (leadership.leader_id, leadership.epoch)
        refusal = self._refusal(asked)
        if refusal is not None:
            return FetchedPartition(asked.partition, refusal, leader=leader)
        quorum = self._quorum
        offset = asked.fetch_offset
        high_watermark = quorum.high_watermark
        log_start = quorum.log_start_offset
        answer = FetchedPartition(
            asked.partition,
            ErrorCode.none,
            high_watermark,
            high_watermark,
            log_start,
            leader=leader,
        )
        snapshot = quorum.latest_snapshot()
        if offset < log_start:
            if snapshot is None:
                return answer._replace(error_code=ErrorCode.offset_out_of_range)
            return answer._replace(snapshot=(snapshot.end_offset, snapshot.epoch))
        if offset > 0:
            diverging = self._diverging(offset, asked.last_fetched_epoch, snapshot)
            if diverging is not None:
                return answer._replace(diverging=diverging)

        self._observe(request, asked)
        if offset >= high_watermark:
            return answer
        size_bytes_max = min(request.size_bytes_max, asked.size_bytes_max, FETCH_BYTES_MAX)
        try:
            return answer._replace(
                records=self._records(offset, size_bytes_max=max(size_bytes_max, 1))
            )
        except ApiError as error:
            return answer._replace(error_code=error.code)

    def _records(self, offset: Offset, *, size_bytes_max: int) -> bytes:
        """Read committed batches.

        After a commit, hundreds of brokers ask for the same ones in one turn, and share one copy.
        """
        key = (offset, self._quorum.high_watermark, size_bytes_max)
        if key not in self._read_in_turn:
            self._read_in_turn[key] = self._quorum.read(offset, size_bytes_max=size_bytes_max)
            asyncio.get_running_loop().call_soon(self._read_in_turn.pop, key)
        return self._read_in_turn[key]

    def _refusal(self, asked: FetchTarget) -> ErrorCode | None:
        """Return the error for a fetch, or None.

        An observer's first fetch has epoch 0; it learns the epoch from the error's response.
        """
        leadership = self._quorum.leadership
        if asked.partition != 0:
            return ErrorCode.unknown_topic_or_partition
        if leadership.leader_id != self._settings.node_id:
            return ErrorCode.not_leader_or_follower
        if 0 <= asked.leader_epoch < leadership.epoch:
            return ErrorCode.fenced_leader_epoch
        if asked.leader_epoch > leadership.epoch:
            return ErrorCode.unknown_leader_epoch
        return None

    def _diverging(
        self, offset: Offset, last_epoch: LeaderEpoch, snapshot: SnapshotId | None
    ) -> tuple[int, int] | None:
        """Return where the observer's log diverges from this one, by the epoch of its last record.

        The result is an epoch and its end offset, or None if the logs do not diverge.
        """
        if last_epoch < 0 or (snapshot is not None and (offset, last_epoch) == snapshot):
            return None
        epoch, end_offset = self._quorum.end_offset_for_epoch(last_epoch)
        if epoch == last_epoch and offset <= end_offset:
            return None
        return epoch, min(end_offset, self._quorum.high_watermark)

    def _observe(self, request: FetchRequest, asked: FetchTarget) -> None:
        """Record the progress of an observer, for DescribeQuorum."""
        if request.replica_id < 0:
            return
        key = (request.replica_id, asked.directory_id)
        now_ms = self._clock.wall_ms()
        caught_up = asked.fetch_offset >= self._quorum.high_watermark
        known = self._observers.get(key)
        if known is None:
            if len(self._observers) >= OBSERVERS_MAX:
                self._forget_observers(now_ms)
                if len(self._observers) >= OBSERVERS_MAX:
                    return
            # The broker may have a new disk. Forget its entry with the old directory id.
            self._observers = {
                (node_id, directory_id): seen
                for (node_id, directory_id), seen in self._observers.items()
                if node_id != request.replica_id
            }
            known = self._observers[key] = Observer(asked.fetch_offset, now_ms, -1)
        known.log_end_offset = asked.fetch_offset
        known.fetch_ms = now_ms
        if caught_up:
            known.caught_up_ms = now_ms

    def _forget_observers(self, now_ms: int) -> None:
        self._observers = {
            key: seen
            for key, seen in self._observers.items()
            if now_ms - seen.fetch_ms < OBSERVER_FORGOTTEN_AFTER_MS
        }

    def _leader_endpoints(self) -> list[NodeEndpoint]:
        leader = self._quorum.voters.get(self._quorum.leadership.leader_id)
        if leader is None:
            return []
        address = leader.addresses[0]
        return [(leader.node_id, address.host, address.port, None)]

    @answers(
        Api(
            ApiKey.RAFTLOG_RAFT,
            ANY_VERSION,
            needs=Operation.CLUSTER_ACTION,
            on=Listeners.CONTROLLER,
            is_raw=True,
            is_advertised=False,
        )
    )
    def raft(self, context: RequestContext, body: memoryview) -> Response:
        """Turn this connection into one for Raft messages between controllers."""
        return self._quorum.raft_handler(context, body)

    @answers(
        Api(ApiKey.FETCH_SNAPSHOT, (0, 1), needs=Operation.CLUSTER_ACTION, on=Listeners.CONTROLLER)
    )
    def fetch_snapshot(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer FetchSnapshot with a piece of a snapshot. Source: KIP-630."""
        if request.cluster_id is not None and request.cluster_id != self._cluster_id:
            return {"error_code": ErrorCode.inconsistent_cluster_id, "topics": []}
        topics = []
        for topic in request.topics:
            partitions = [
                self._snapshot_piece(topic.name, partition, request.max_bytes)
                for partition in topic.partitions
            ]
            topics.append({"name": topic.name, "partitions": partitions})
        endpoints = [
            {"node_id": node_id, "host": host, "port": port}
            for node_id, host, port, _ in self._leader_endpoints()
        ]
        return {"error_code": ErrorCode.none, "topics": topics, "node_endpoints": endpoints}

    def _snapshot_piece(self, topic: str, asked: Fields, size_bytes_max: int) -> dict[str, Any]:
        leadership = self._quorum.leadership
        wanted = SnapshotId(asked.snapshot_id.end_offset, asked.snapshot_id.epoch)
        answer = {
            "index": asked.partition,
            "error_code": ErrorCode.none,
            "snapshot_id": {"end_offset": wanted.end_offset, "epoch": wanted.epoch},
            "current_leader": {"leader_id": leadership.leader_id, "leader_epoch": leadership.epoch},
            "size": 0,
            "position": asked.position,
            "unaligned_records": b"",
        }
        request = FetchTarget(topic, asked.partition, 0, size_bytes_max, asked.current_leader_epoch)
        refusal = (
            ErrorCode.unknown_topic_or_partition
            if topic != METADATA_TOPIC
            else self._refusal(request)
        )
        if refusal is not None:
            return answer | {"error_code": refusal}
        limit = max(1, min(size_bytes_max, SNAPSHOT_BYTES_MAX))
        try:
            piece, size = self._quorum.read_snapshot(
                wanted, position=asked.position, size_bytes_max=limit
            )
        except ApiError as error:
            return answer | {"error_code": error.code}
        return answer | {"size": size, "unaligned_records": piece}

    @answers(Api(ApiKey.DESCRIBE_QUORUM, (0, 2), needs=Operation.DESCRIBE, is_described=True))
    def describe_quorum(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeQuorum. Voters that do not lead return NOT_LEADER_OR_FOLLOWER."""
        topics = []
        for topic in request.topics:
            partitions = [
                self._describe()
                if topic.topic_name == METADATA_TOPIC and asked.partition_index == 0
                else _undescribed(asked.partition_index)
                for asked in topic.partitions
            ]
            topics.append({"topic_name": topic.topic_name, "partitions": partitions})

        # Kafka lists only the voters as nodes. Here the list also has the connected controllers
        # without a vote, and the voters from before a recovery that have no vote yet.
        others = [other.node_id for other in self._quorum.describe_others()]
        members = (*self._quorum.voters.members, *filter(None, map(self._quorum.member, others)))
        awaited = (
            voter
            for voter in self._quorum.awaited
            if all(voter.node_id != member.node_id for member in members)
        )
        nodes = [
            {
                "node_id": voter.node_id,
                "listeners": [
                    {"name": address.listener, "host": address.host, "port": address.port}
                    for address in voter.addresses
                ],
            }
            for voter in (*members, *awaited)
        ]
        return {"error_code": ErrorCode.none, "topics": topics, "nodes": nodes}

    def _describe(self) -> dict[str, Any]:
        leadership = self._quorum.leadership
        answer: dict[str, Any] = {
            "partition_index": 0,
            "leader_id": leadership.leader_id,
            "leader_epoch": leadership.epoch,
            "high_watermark": self._quorum.high_watermark,
            "current_voters": [],
            "observers": [],
        }
        if leadership.leader_id != self._settings.node_id:
            return answer | {"error_code": ErrorCode.not_leader_or_follower}
        self._forget_observers(self._clock.trusted_wall_ms())
        voters = [self._replica(voter) for voter in self._quorum.describe()]
        observers = [self._replica(observer) for observer in self._quorum.describe_others()]
        # A broker may have had a controller's id before. Each id is listed as a controller only.
        controllers = {replica["replica_id"] for replica in (*voters, *observers)}
        observers += [
            _replica(node_id, directory_id, seen.log_end_offset, seen.fetch_ms, seen.caught_up_ms)
            for (node_id, directory_id), seen in sorted(self._observers.items())
            if node_id not in controllers
        ]
        return answer | {
            "error_code": ErrorCode.none,
            "current_voters": voters,
            "observers": observers,
        }

    def _replica(self, progress: VoterProgress) -> dict[str, Any]:
        """Describe a controller.

        With `kraft.version` 0, voters have no directory id, as in Kafka.
        """
        voter = self._quorum.voters.get(progress.node_id) or self._quorum.member(progress.node_id)
        directory_id = NO_UUID if voter is None else voter.directory_id
        return _replica(
            progress.node_id,
            directory_id,
            progress.log_end_offset,
            progress.last_fetch_ms,
            progress.last_caught_up_ms,
        )


def _metadata_partition(request: FetchRequest) -> FetchTarget | None:
    """Return the partition of the metadata log if the request asks for nothing else, or None."""
    if len(request.topics) != 1:
        return None
    topic, partitions = request.topics[0]
    return (
        partitions[0]
        if topic in (METADATA_TOPIC_ID, METADATA_TOPIC) and len(partitions) == 1
        else None
    )


def _unknown(topic: object, asked: FetchTarget) -> FetchedPartition:
    by_id = isinstance(topic, uuid.UUID)
    return FetchedPartition(
        asked.partition,
        ErrorCode.unknown_topic_id if by_id else ErrorCode.unknown_topic_or_partition,
    )


def _undescribed(partition: int) -> dict[str, Any]:
    return {
        "partition_index": partition,
        "error_code": ErrorCode.unknown_topic_or_partition,
        "current_voters": [],
        "observers": [],
    }


def _replica(
    node_id: NodeId,
    directory_id: uuid.UUID,
    log_end_offset: Offset,
    fetch_ms: int,
    caught_up_ms: int,
) -> dict[str, Any]:
    return {
        "replica_id": node_id,
        "replica_directory_id": directory_id,
        "log_end_offset": log_end_offset,
        "last_fetch_timestamp": fetch_ms,
        "last_caught_up_timestamp": caught_up_ms,
    }
