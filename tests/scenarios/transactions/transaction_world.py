"""A transaction shard with virtual time and a log in memory.

Markers are written when the test says so.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from raftlog.base.config.node import Settings
from raftlog.base.errors import ApiError, NotEnoughReplicas
from raftlog.base.ids import ProducerId, TopicPartition
from raftlog.node.core.coordinators.shard import Instant, Outcome, TurnContext
from raftlog.node.core.coordinators.transactions.records import TransactionRecord, decode, encode
from raftlog.node.core.coordinators.transactions.shard import (
    NEW_ID_NEEDED,
    TransactionShard,
    WriteMarkers,
)
from raftlog.node.core.coordinators.transactions.transaction import Producer, Transaction
from raftlog.node.core.metadata.features import TRANSACTION_VERSION_FEATURE
from raftlog.node.core.metadata.image import MetadataImage

RETRY_PAUSE_MS = 1000
START_WALL_MS = 1_700_000_000_000
SETTINGS = Settings(node_id=1, controller_quorum_voters=("1@127.0.0.1:1",))


class World:
    """Takes one decision after the other.

    `work` has the markers that are to be written. `refuses_writes`: records get lost.
    """

    def __init__(self, version: int = 2, *, records: Iterable[TransactionRecord] = ()) -> None:
        self.image = MetadataImage(features={TRANSACTION_VERSION_FEATURE: version})
        self.now_ms = 0
        self.ahead_ms = 0  # An error of the wall clock.
        self.leader_epoch = 1
        self.log = [encode(record) for record in records]
        self.work: list[WriteMarkers] = []
        self.refuses_writes = False
        self.last_id: ProducerId = 100
        self.shard = TransactionShard()
        self._load()

    def _load(self) -> None:
        for offset, (key, value) in enumerate(self.log):
            record = decode(key, value)
            assert record is not None
            self.shard.replay(record, offset)
        assert set(self.shard.loaded(self.context())) == self.shard.transactions.keys()
        self.wait(0)

    def context(self) -> TurnContext:
        wall_ms = START_WALL_MS + self.now_ms + self.ahead_ms
        now = Instant(self.now_ms, wall_ms, lambda _: wall_ms)
        return TurnContext(now, self.image, SETTINGS, lambda: "", leader_epoch=self.leader_epoch)

    def decide(self, decision: Callable[[TransactionShard, TurnContext], Outcome[Any]]) -> Any:
        """Take a decision, and return its reply. Raises ApiError."""
        outcome = decision(self.shard, self.context())
        if outcome.records and self.refuses_writes:
            raise NotEnoughReplicas("the records are lost")
        for record in outcome.records:
            self.shard.replay(record, len(self.log))
            self.log.append(encode(record))
        self.work.extend(outcome.work)  # type: ignore[arg-type]
        if isinstance(outcome.reply, ApiError):
            raise outcome.reply
        return outcome.reply

    def _with_new_id(
        self,
        decision: Callable[
            [TransactionShard, TurnContext, ProducerId | None], Outcome[Producer | None]
        ],
    ) -> Producer:
        reply = self.decide(lambda shard, context: decision(shard, context, None))
        if reply is NEW_ID_NEEDED:
            self.last_id += 1
            reply = self.decide(lambda shard, context: decision(shard, context, self.last_id))
        assert isinstance(reply, Producer)
        return reply

    # -- what clients do

    def init(
        self, name: str, current: Producer | None = None, *, timeout_ms: int = 60_000
    ) -> Producer:
        return self._with_new_id(
            lambda shard, context, new_id: shard.init_producer(
                name, timeout_ms=timeout_ms, current=current, new_id=new_id, context=context
            )
        )

    def add(self, name: str, producer: Producer, *partitions: str, version: int = 2) -> None:
        wanted = frozenset(map(partition, partitions))
        self.decide(
            lambda shard, context: shard.add_partitions(
                name, producer, wanted, client_version=version, context=context
            )
        )

    def end(self, name: str, producer: Producer, *, committed: bool, version: int = 2) -> Producer:
        return self._with_new_id(
            lambda shard, context, new_id: shard.end(
                name,
                producer,
                committed=committed,
                client_version=version,
                new_id=new_id,
                context=context,
            )
        )

    def state(self, name: str) -> Transaction:
        return self.shard.require(name)

    # -- what happens by itself

    def write_markers(self) -> list[WriteMarkers]:
        """Write all markers that were asked for, and complete their transactions.

        If a record is refused, this can be repeated.
        """
        work = self.work
        self.work = []
        for item in work:
            try:
                self.decide(lambda shard, context, item=item: shard.complete(item, context))  # type: ignore[misc]
            except NotEnoughReplicas:
                self.work.append(item)
        return work

    def wait(self, duration_ms: int) -> None:
        """Let time pass, from deadline to deadline."""
        end_ms = self.now_ms + duration_ms
        while True:
            deadlines = [
                (due, name)
                for name in self.shard.transactions
                if (due := self.shard.next_deadline_ms(name)) is not None
            ]
            due_ms, name = min(deadlines, default=(end_ms + 1, ""))
            if max(self.now_ms, due_ms) > end_ms:
                break
            self.now_ms = max(self.now_ms, due_ms)
            try:
                self.expire(name)
            except NotEnoughReplicas:
                self.now_ms += RETRY_PAUSE_MS
        self.now_ms = max(self.now_ms, end_ms)

    def expire(self, name: str) -> None:
        self.decide(
            lambda shard, context: msgspec.structs.replace(shard.expire(name, context), reply=None)
        )

    def failover(self) -> None:
        """Another broker loads the log.

        The markers that were asked for may not have been written.
        """
        self.leader_epoch += 1
        self.work.clear()
        self.shard = TransactionShard()
        self._load()


def partition(text: str) -> TopicPartition:
    """Return the partition `t-0`."""
    topic, _, number = text.rpartition("-")
    return TopicPartition(topic, int(number))
