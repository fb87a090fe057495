"""An idempotent producer that works like librdkafka, and pauses.

The cluster forgets it between its series of batches.

It has several requests in flight, to the old and the new leader of its partition at the same time
if the leader changes meanwhile. After an error it waits for all of them and then repeats what is
left, in order. A batch that succeeds stands for all earlier ones without a response. If the first
batch that is left is out of order, librdkafka gives up: a healthy producer must never see that.

Between two series it pauses for longer than the cluster keeps its state, and its records may be
deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.storage.log.log import Log
from raftlog.ops.chaos.checking.histories import Operation
from tests.simulation.cluster.clients import (
    EARLIEST,
    REQUEST_MS_MAX,
    VERSION,
    Consumer,
    Gone,
    Producer,
)
from tests.simulation.cluster.fragile import FragileCluster

TOPIC: Final = "rare"
# Each with a producer of its own, so that any leader that is cut off may have first batches in
# flight.
PARTITIONS: Final = 3
CONFIGS: Final = {"min.insync.replicas": "2", "segment.bytes": "1024"}
# Batches in flight. In short series, the first batch is lost more often.
SERIES: Final = (1, 2, 2, 2, 3, 5)
GAP_MS_MAX: Final = 2_000
ANSWER_MS_MAX: Final = 15_000  # Longer than the election of a new leader, as with real clients.
MUCH_LATER_MS: Final = 2**62


class Unsent(NamedTuple):
    """A record that was not acknowledged yet, with its operation in the history."""

    value: int
    operation: Operation


class PausingProducer(Producer):
    """Sends series of batches with one record each."""

    def __init__(self, *args: Any, partition: int, cluster: FragileCluster) -> None:
        super().__init__(*args, topic=TOPIC, partition=partition, acks=-1, idempotent=True)
        self._cluster = cluster
        self._next_offset = 0  # All records below were acknowledged with their offsets.
        self._may_delete = True
        # True if a replica lacked batches during this series, and so may not know the producer.
        self._met_damage = False
        self._newest_epoch = -1  # Of the partition's leader. Metadata with an older one is ignored.

    async def _send_one(self) -> None:
        """Send one series until all of it is acknowledged.

        Only what was sent once may be forgotten: a late copy would be taken for new.
        """
        left = [self._invoke() for _ in range(self.rng.choice(SERIES))]
        self._met_damage = False
        tries = 0
        while left:
            left = self._settle_all(left, await self._send_all(left))
            tries += 1
        if tries == 1:
            await self._be_forgotten()

    def _invoke(self) -> Unsent:
        value = self.recorder.next_value()
        return Unsent(
            value,
            self.recorder.invoke(
                "send",
                self.process,
                partition=self.name,
                value=value,
                acks="all",
                ordered=True,
                idempotent=True,
            ),
        )

    async def _send_all(self, left: Sequence[Unsent]) -> list[tuple[ErrorCode, int]]:
        """Send one request after the other without waiting for responses, until one fails.

        Return the error and offset of each.
        """
        requests: list[asyncio.Task[Fields]] = []
        while len(requests) < len(left):
            await self.pause(GAP_MS_MAX)
            connection = await self._leader()
            if any(
                request.done() and _outcome(request)[0] != ErrorCode.none for request in requests
            ):
                break
            if connection is not None:
                self._met_damage |= any(
                    log.damage.replay_offset is not None for log in self._replica_logs()
                )
                fields = self._fields(
                    self._one_record(left[len(requests)].value, self._sequence + len(requests))
                )
                sent = connection.request(
                    ApiKey.PRODUCE,
                    fields,
                    version=VERSION[ApiKey.PRODUCE],
                    timeout_ms=ANSWER_MS_MAX,
                )
                requests.append(asyncio.ensure_future(sent))
        await asyncio.wait(requests)
        return [_outcome(request) for request in requests]

    async def _leader(self) -> PeerConnection | None:
        """Return a connection to the partition's newest leader, None if there is none yet."""
        self.forget_leader(TOPIC, self.partition)
        try:
            port = await self.leader_port(TOPIC, self.partition)
            if self.leader_epoch(TOPIC, self.partition) < self._newest_epoch:
                return None
            self._newest_epoch = self.leader_epoch(TOPIC, self.partition)
            return await self.connection(port)
        except Gone, PeerUnreachable:
            return None

    def _one_record(self, value: int, sequence: int) -> bytes:
        assert self._producer is not None
        producer_id, epoch = self._producer
        record = Record(0, 1_700_000_000_000, None, str(value).encode())
        return encode_batch(
            [record], producer_id=producer_id, producer_epoch=epoch, base_sequence=sequence
        )

    def _settle_all(
        self, left: list[Unsent], outcomes: list[tuple[ErrorCode, int]]
    ) -> list[Unsent]:
        """Record what was acknowledged, as librdkafka reports it, and return the rest."""
        done = max(
            (index + 1 for index, (code, _) in enumerate(outcomes) if code == ErrorCode.none),
            default=0,
        )
        for unsent, (code, offset) in zip(left[:done], outcomes, strict=False):
            self._may_delete = self._may_delete and code == ErrorCode.none
            self.recorder.end(
                unsent.operation, "ok", **({"offset": offset} if code == ErrorCode.none else {})
            )
            self._next_offset = max(self._next_offset, offset + 1)
        self.acknowledged += done
        self._sequence += done
        refused = [
            index
            for index, (code, _) in enumerate(outcomes)
            if code == ErrorCode.out_of_order_sequence_number and index >= done
        ]
        if refused and self._producer is not None:
            if refused[0] == done and not self._met_damage:
                self.recorder.report(
                    f"the next batch of healthy {self.process} is out of order at sequence "
                    f"{self._sequence}"
                )
            for unsent in left[done:]:  # The old leader may still write them in the old epoch.
                unsent.operation.fields["idempotent"] = False
            self._producer = (self._producer[0], self._producer[1] + 1)
            self._sequence = 0
        return left[done:]

    async def _be_forgotten(self) -> None:
        """Pause until no running node remembers this producer. Its records may be deleted, too."""
        if self._may_delete and self.rng.random() < 0.5:
            topics = [
                {
                    "name": TOPIC,
                    "partitions": [
                        {"partition_index": self.partition, "offset": self._next_offset}
                    ],
                }
            ]
            name = TopicPartition(TOPIC, self.partition)
            requested = self._cluster.requested_starts
            requested[name] = max(requested.get(name, 0), self._next_offset)
            try:
                await self.ask(
                    await self.leader_port(TOPIC, self.partition),
                    ApiKey.DELETE_RECORDS,
                    {"topics": topics, "timeout": REQUEST_MS_MAX},
                )
            except Gone, PeerUnreachable:
                self.forget_leader(TOPIC, self.partition)
        for log in self._replica_logs():
            list(log.producers.expire(MUCH_LATER_MS, expiration_ms=0))

    def _replica_logs(self) -> Iterator[Log]:
        """Yield the partition's log on each running node that has one."""
        name = TopicPartition(TOPIC, self.partition)
        for node in self._cluster.nodes.values():
            if node.logs is not None and (log := node.logs.get(name)) is not None:
                yield log


def _outcome(request: asyncio.Future[Fields]) -> tuple[ErrorCode, int]:
    if isinstance(request.exception(), PeerUnreachable):
        return ErrorCode.unknown_server_error, -1
    result = request.result().responses[0].partition_responses[0]
    return ErrorCode(result.error_code), result.base_offset


class RareReader(Consumer):
    """Reads the topic at the end, from its first offset on."""

    def __init__(self, *args: Any, partition: int) -> None:
        super().__init__(*args, topic=TOPIC, partition=partition)

    async def first_offset(self) -> int:
        while True:
            try:
                return await self.offset_at(EARLIEST, await self.leader_port(TOPIC, self.partition))
            except Gone, PeerUnreachable:
                self.forget_leader(TOPIC, self.partition)
                await self.pause()
