"""Decides what each partition sends next. Nothing here waits, or reads a clock.

A partition has one batch on its way at a time, so its records are stored in the order of its queue.
A batch without a clear answer is in doubt: it may be in the log, or arrive there at any later time.

- If its calls still wait, it is sent again with the same sequence number. It is stored once.
- If they have all ended, the partition continues with the same producer id and the next epoch. Once
  the leader has a later record, it refuses the old epoch.
- If only some have ended, the rest is sent as a shorter version with the same sequence number. The
  leader stores only one version. If it answers OUT_OF_ORDER_SEQUENCE_NUMBER, it has a longer one.
  Repeating that one writes nothing, and returns the offsets.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.grouping import grouped
from raftlog.base.protocol.batches import EPOCH_MAX, SEQUENCE_END
from raftlog.clients.connection.brokers import RETRIABLE_CODES
from raftlog.clients.connection.known_brokers import Address
from raftlog.clients.connection.session import RETRY_PAUSE_S
from raftlog.clients.records.librdkafka_producer.producers import RECORD_BYTES_MAX
from raftlog.clients.records.librdkafka_producer.topics import Topic

from .delivery import BATCH_HEADER_BYTES, NO_SUCH_PARTITION, Delivery, Format, Piece

RETRY_PAUSE_S_MAX: Final = 1.0
NO_ANSWER: Final = Code.NETWORK_EXCEPTION
RETRIED_CODES: Final = RETRIABLE_CODES | {
    NO_ANSWER,
    Code.NOT_ENOUGH_REPLICAS,
    Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
    Code.REPLICA_NOT_AVAILABLE,
    Code.REQUEST_TIMED_OUT,
    Code.UNKNOWN_TOPIC_ID,
    Code.UNKNOWN_TOPIC_OR_PARTITION,
}
SEQUENCE_CODES: Final = frozenset({Code.OUT_OF_ORDER_SEQUENCE_NUMBER, Code.UNKNOWN_PRODUCER_ID})
SIZE_CODES: Final = frozenset({Code.MESSAGE_TOO_LARGE, Code.RECORD_LIST_TOO_LARGE})
# With these errors, a broker refuses a whole batch because of one record, and writes none of it.
RECORD_CODES: Final = SIZE_CODES | {
    Code.CORRUPT_MESSAGE,
    Code.INVALID_RECORD,
    Code.INVALID_TIMESTAMP,
}


@dataclass(eq=False, slots=True)
class Batch:
    """One attempt to write pieces. Only with acks=all does it carry the producer's numbers."""

    topic: Topic
    partition: int
    pieces: list[Piece]
    format: Format
    producer_id: int
    epoch: int
    sequence: int


class PartitionQueue:
    """The unanswered pieces of a partition, and its sequence numbers."""

    def __init__(self) -> None:
        self.waiting: deque[Piece] = deque()
        self.is_sending = False
        self.retry_s = 0.0  # Nothing is sent before this time.
        self.producer_id: int | None = None
        self._epoch = 0
        self._sequence = 0
        self._versions: list[list[Piece]] = []  # Those of the open batch. The shortest is first.
        self._ruled_out_count = 0  # The leader has just shown that it lacks this many of them.
        self._failure_count = 0

    @property
    def is_empty(self) -> bool:
        return not (self.waiting or self._versions)

    @property
    def pieces(self) -> list[Piece]:
        return [*(self._versions[0] if self._versions else ()), *self.waiting]

    def next_format(self, now_s: float) -> Format | None:
        """Drop the first pieces if their calls have ended. Return the format of the next batch."""
        if self._versions:
            for piece in self._versions[0]:
                if piece.delivery.is_wanted(now_s):
                    return piece.delivery.format
            self._close_with_new_epoch()
        while self.waiting:
            if self.waiting[0].delivery.is_wanted(now_s):
                return self.waiting[0].delivery.format
            self.waiting.popleft()
        return None

    def take(self, topic: Topic, now_s: float) -> Batch:
        """Return the batch that `next_format` has announced. `settle` must follow."""
        if not self._versions:
            self._versions.append(self._fill(topic.batch_bytes_max, now_s))
        elif not self._ruled_out_count:
            wanted = [each for each in self._versions[0] if each.delivery.is_wanted(now_s)]
            # The last call may have been cancelled since `next_format`.
            if wanted and wanted != self._versions[0]:
                self._versions.insert(0, wanted)
        pieces = self._versions[self._ruled_out_count]
        self.is_sending = True
        return Batch(
            topic,
            pieces[0].partition,
            pieces,
            pieces[0].delivery.format,
            -1 if self.producer_id is None else self.producer_id,
            self._epoch,
            self._sequence,
        )

    def _fill(self, size_bytes_max: int, now_s: float) -> list[Piece]:
        first = self.waiting.popleft()
        pieces = [first]
        size_bytes = BATCH_HEADER_BYTES + first.size_bytes
        while self.waiting and not first.must_be_alone:
            piece = self.waiting[0]
            if piece.delivery.is_wanted(now_s):
                size_bytes += piece.size_bytes
                if size_bytes > size_bytes_max or piece.delivery.format != first.delivery.format:
                    break
                pieces.append(piece)
            self.waiting.popleft()
        return pieces

    def settle(self, batch: Batch, code: int, base_offset: int | None, now_s: float) -> None:
        """Apply the leader's answer, which may be NO_ANSWER."""
        self.is_sending = False
        # The network may have damaged the batch. Old brokers also use this code for bad records.
        if code == Code.CORRUPT_MESSAGE and not self._failure_count:
            code = NO_ANSWER
        if not code or code == Code.DUPLICATE_SEQUENCE_NUMBER:
            self._acknowledge(batch, base_offset)
        elif code in RETRIED_CODES:
            self._ruled_out_count = 0
            self._failure_count += 1
            self.retry_s = now_s + min(self._failure_count * RETRY_PAUSE_S, RETRY_PAUSE_S_MAX)
        elif code in SEQUENCE_CODES and self._ruled_out_count + 1 < len(self._versions):
            self._ruled_out_count += 1
        elif code in SEQUENCE_CODES and batch.sequence > 0:
            # The leader has no version, and has lost or deleted this producer's earlier records.
            self.waiting.extendleft(reversed(self._versions[0]))
            self._close_with_new_epoch()
        else:
            self._refuse(self._versions[0], code)
            self._close_with_new_epoch()

    def _acknowledge(self, batch: Batch, base_offset: int | None) -> None:
        count = 0
        for piece in batch.pieces:
            piece.delivery.acknowledge(piece, None if base_offset is None else base_offset + count)
            count += len(piece.indexes)
        if batch.format.acks == "all":
            self._sequence = (self._sequence + count) % SEQUENCE_END
        self._close()

    def _refuse(self, pieces: list[Piece], code: int) -> None:
        """Fail the pieces, or send them again in smaller batches to find the bad record."""
        indexes = pieces[0].indexes
        if code in RECORD_CODES and len(pieces) > 1:
            self._send_alone(pieces)
        elif code in SIZE_CODES and len(indexes) > 1:
            middle = len(indexes) // 2
            halves = (indexes[:middle], indexes[middle:])
            self._send_alone([replace(pieces[0], indexes=half) for half in halves])
        else:
            # The call's later records fail, too. They would otherwise follow a gap.
            while self.waiting and self.waiting[0].delivery is pieces[-1].delivery:
                pieces = [*pieces, self.waiting.popleft()]
            for piece in pieces:
                piece.delivery.refuse(piece, code)

    def _send_alone(self, pieces: list[Piece]) -> None:
        for piece in reversed(pieces):
            piece.must_be_alone = True
            self.waiting.appendleft(piece)

    def _close(self) -> None:
        self._versions = []
        self._ruled_out_count = 0
        self._failure_count = 0
        self.retry_s = 0.0

    def _close_with_new_epoch(self) -> None:
        self._close()
        self._sequence = 0
        self._epoch += 1

    def use_id(self, producer_id: int | None) -> bool:
        """Adopt the topic's producer id if one is needed. Return False if that can't be used."""
        if self.producer_id is None or self._epoch >= EPOCH_MAX:
            if producer_id in (None, self.producer_id):
                return False
            self.producer_id = producer_id
            self._epoch = 0
        return True


class TopicQueue:
    """The queues of a topic's partitions.

    Each topic has its own producer id. One that is created again may be in another cluster, where
    the old id belongs to another producer.
    """

    def __init__(self, topic: Topic) -> None:
        self.topic = topic
        self.producer_id: int | None = None
        self.busy: dict[int, PartitionQueue] = {}  # The partitions that have pieces.
        self._partitions: dict[int, PartitionQueue] = {}
        self._successor: Topic | None = None  # It takes over when no batch is on its way.

    @property
    def deliveries(self) -> set[Delivery]:
        return {piece.delivery for queue in self.busy.values() for piece in queue.pieces}

    def add(self, delivery: Delivery) -> None:
        """Queue the pieces of a delivery."""
        is_current = delivery.topic is self.topic
        if not is_current:
            self.update(delivery.topic)
        pieces = delivery.pieces
        delivery.pieces = []
        if not (is_current or self._successor or self.topic.continues(delivery.topic)):
            self._place_again(pieces)
        else:
            for piece in pieces:
                self._append(piece)

    def _append(self, piece: Piece) -> None:
        if piece.partition >= piece.delivery.topic.limits.partition_count:
            piece.delivery.refuse(piece, NO_SUCH_PARTITION)
            return
        if piece.size_bytes > RECORD_BYTES_MAX:  # A broker would only close the connection.
            piece.delivery.refuse(piece, Code.MESSAGE_TOO_LARGE)
            return
        queue = self._partitions.get(piece.partition)
        if queue is None:
            queue = self._partitions[piece.partition] = PartitionQueue()
        self.busy[piece.partition] = queue
        queue.waiting.append(piece)

    def update(self, topic: Topic) -> None:
        """Use this metadata, unless the queue has newer."""
        if topic.limits_read_s < (self._successor or self.topic).limits_read_s:
            return
        if self._successor is None and topic.continues(self.topic):
            self.topic = topic
        else:
            self._successor = topic
            self._hand_over()

    def _hand_over(self) -> None:
        """Move the unanswered records to the topic that now has this name."""
        if self._successor is None or any(each.is_sending for each in self.busy.values()):
            return
        pieces = [piece for queue in self.busy.values() for piece in queue.pieces]
        self.busy = {}
        self._partitions = {}
        self.producer_id = None
        self.topic = self._successor
        self._successor = None
        self._place_again(pieces)

    def _place_again(self, pieces: list[Piece]) -> None:
        indexes = grouped((piece.delivery, index) for piece in pieces for index in piece.indexes)
        for delivery in sorted(indexes, key=lambda each: each.number):
            delivery.topic = self.topic
            delivery.place(sorted(indexes[delivery]))
            self.add(delivery)

    def leader_of(self, partition: int) -> Address | None:
        return (self._successor or self.topic).leaders.get(partition)

    def ready(self, leader: Address, now_s: float) -> list[tuple[PartitionQueue, Format]]:
        """Return the partitions that have a batch for this leader."""
        if self._successor is not None:
            return []
        found = []
        leaders = self.topic.leaders
        for partition, queue in self.busy.items():
            if queue.is_sending or leaders.get(partition) != leader:
                continue
            if (format := queue.next_format(now_s)) and now_s >= queue.retry_s:
                found.append((queue, format))
        return found

    def settle(self, batch: Batch, code: int, base_offset: int | None, now_s: float) -> None:
        queue = self.busy.pop(batch.partition)
        queue.settle(batch, code, base_offset, now_s)
        if not queue.is_empty:
            self.busy[batch.partition] = queue  # It is now last, so each partition gets its turn.
        self._hand_over()

    def drop_ended(self, now_s: float) -> None:
        """Free the records of ended calls, also in partitions that can't send."""
        for partition, queue in list(self.busy.items()):
            queue.waiting = deque(each for each in queue.waiting if each.delivery.is_wanted(now_s))
            if not queue.is_sending and queue.next_format(now_s) is None:
                del self.busy[partition]
