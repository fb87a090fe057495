"""Reads and writes the record batches of one partition, without changing the records."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import (
    EPOCH_MAX,
    SEQUENCE_END,
    BatchHeader,
    Compression,
    Record,
    encode_batch,
    iterate_batches,
)
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.offsets import epoch_ends, list_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.lookups import (
    BY_NAME_VERSION_MAX,
    EARLIEST,
    FETCH_WAIT_MS,
    LATEST,
    produce_request,
)
from raftlog.clients.connection.wire import check

FETCH_LIMITS: Final = FetchLimits(
    partition_bytes_max=1 << 20, response_bytes_max=1 << 20, wait_ms=FETCH_WAIT_MS
)
OFFSET_PRODUCER_ID: Final = 1 << 62  # Clusters count producer ids from 0, and never get here.


class PartitionClient:
    """A small client for one partition.

    Each method asks the leader, and retries during a leader change. All raise ClientError.
    """

    def __init__(self, brokers: Brokers, name: TopicPartition) -> None:
        self.name = name
        self._brokers = brokers
        self._leader: int | None = None
        self._producer: Any = None
        self._epoch = 0
        self._sequence = 0

    def offsets(self) -> range:
        """Return the offsets that consumers can read."""
        return range(self._offset_at(EARLIEST), self._offset_at(LATEST))

    def _offset_at(self, time_ms: int) -> int:
        found = list_offsets(self._brokers, {self.name: time_ms})[self.name]
        if isinstance(found, ClientError):
            raise ClientError(f"{self.name}: {found}")
        return found.offset

    def shared_end(self, ends: Mapping[int, int]) -> int:
        """Return the offset below which another replica's log has the leader's history.

        `ends` has the end offset of each leader epoch in that log. The result proves nothing about
        offsets below the log start, whose epochs the leader has forgotten.
        """
        for epoch in sorted(ends, reverse=True):
            found = epoch_ends(self._brokers, {self.name: epoch})[self.name]
            if isinstance(found, ClientError):
                raise ClientError(f"{self.name}: {found}")
            if found.epoch == epoch:
                return min(found.offset, ends[epoch])
        return 0

    def batches(self, offsets: range) -> Iterator[tuple[BatchHeader, memoryview]]:
        """Yield the batches with these offsets, including control batches and aborted ones."""
        offset = offsets.start
        while offset < offsets.stop:
            found = self._batches_at(offset)
            yield from found
            last_header, _ = found[-1]
            offset = last_header.end_offset

    def _batches_at(self, offset: int) -> list[tuple[BatchHeader, memoryview]]:
        """Return at least one batch. A leader sends none while it waits for its archive."""
        deadline_s = monotonic_s() + self._brokers.retry_s
        while True:
            data = self._brokers.retry(lambda: self._fetch(offset))
            found = list(iterate_batches(data))
            if found:
                return found
            if monotonic_s() >= deadline_s:
                raise ClientError(
                    f"{self.name}: the leader has not sent offset {offset}; try again"
                )

    def _fetch(self, offset: int) -> bytes:
        leaders = {self.name: self._take_leader()}
        fetched = fetch_partitions(
            self._brokers, {self.name: offset}, FETCH_LIMITS, retry_s=0, leaders=leaders
        )[self.name]
        if isinstance(fetched, Refused):
            raise Refused(fetched.code, f"{self.name}: {fetched}")
        if isinstance(fetched, ClientError):
            raise fetched
        self._leader = fetched.leader
        return fetched.data

    def write(self, records: Sequence[Record], compression: Compression) -> None:
        """Write one batch with acks=all, as an idempotent producer.

        After an error the batch may still be stored, but not behind a later one of this client.
        """
        if self._producer is None or self._epoch >= EPOCH_MAX:
            self._producer = self._brokers.retry(self._new_producer)
            self._epoch = self._producer.producer_epoch
        producer = self._producer
        batch = encode_batch(
            records,
            producer_id=producer.producer_id,
            producer_epoch=self._epoch,
            base_sequence=self._sequence,
            compression=compression,
        )
        request = produce_request(self.name, batch, timeout_ms=self._brokers.timeout_ms)
        try:
            self._brokers.retry(lambda: self._produce(request))
        except BaseException:
            # In the same epoch, the next batch could pass for a duplicate of this one.
            self._epoch += 1
            self._sequence = 0
            raise
        self._sequence = (self._sequence + len(records)) % SEQUENCE_END

    def write_first_at(self, end_offset: int, records: Sequence[Record]) -> None:
        """Write one batch, unless another caller has already written one for this end offset.

        All callers derive the same producer id from the offset, so the leader takes only the first
        batch. It may acknowledge a later one as a duplicate: read the offset to see which it has.
        """
        batch = encode_batch(
            records, producer_id=OFFSET_PRODUCER_ID + end_offset, producer_epoch=0, base_sequence=0
        )
        request = produce_request(self.name, batch, timeout_ms=self._brokers.timeout_ms)
        try:
            self._brokers.retry(lambda: self._produce(request))
        except Refused as error:
            if error.code != Code.OUT_OF_ORDER_SEQUENCE_NUMBER:
                raise

    def _new_producer(self) -> Any:
        answer = self._brokers.ask(
            ApiKey.INIT_PRODUCER_ID,
            {"transactional_id": None, "transaction_timeout": self._brokers.timeout_ms},
        )
        check(answer.error_code, about="getting a producer id")
        return answer

    def _produce(self, request: dict[str, Any]) -> None:
        is_looked_up = self._leader is None
        leader = self._take_leader()
        answer = self._brokers.ask(
            ApiKey.PRODUCE, request, node_id=leader, version_max=BY_NAME_VERSION_MAX
        )
        result = answer.responses[0].partition_responses[0]
        code = result.error_code
        if code == Code.UNKNOWN_TOPIC_OR_PARTITION and is_looked_up:
            # The metadata has the partition, so it is new, and the leader does not host it yet.
            code = Code.NOT_LEADER_OR_FOLLOWER
        check(code, getattr(result, "error_message", None), about=self.name)
        self._leader = leader

    def _take_leader(self) -> int:
        """Return the leader, and forget it.

        Only a request that succeeds stores it again, so it is looked up after each error.
        """
        known = self._leader
        self._leader = None
        if known is not None:
            return known
        leaders = self._brokers.leaders([self.name.topic])
        found = leaders.get(self.name, ClientError(f"no such partition: {self.name}"))
        if isinstance(found, ClientError):
            raise found
        return found
