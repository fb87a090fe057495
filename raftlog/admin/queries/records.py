"""Reads and writes the record batches of one partition, without changing anything in the records."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

from raftlog.admin.queries.offsets import list_offsets
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.client.lookups import (
    BY_NAME_VERSION_MAX,
    EARLIEST,
    LATEST,
    fetch_request,
    produce_request,
)
from raftlog.client.wire import check
from raftlog.codes import ApiKey
from raftlog.ids import TopicPartition
from raftlog.protocol.batches import (
    SEQUENCE_END,
    BatchHeader,
    Compression,
    Record,
    encode_batch,
    iterate_batches,
)

FETCH_BYTES: Final = 1 << 20


class PartitionClient:
    """Each method asks the leader, and asks again while that changes. All raise ClientError."""

    def __init__(self, brokers: Brokers, name: TopicPartition) -> None:
        self.name = name
        self._brokers = brokers
        self._leader: int | None = None
        self._producer: Any = None
        self._sequence = 0

    def offsets(self) -> range:
        """Return the offsets that consumers can read."""
        return range(self._offset_at(EARLIEST), self._offset_at(LATEST))

    def _offset_at(self, time_ms: int) -> int:
        found = list_offsets(self._brokers, {self.name: time_ms})[self.name]
        if isinstance(found, ClientError):
            raise ClientError(f"{self.name}: {found}")
        return found.offset

    def batches(self, offsets: range) -> Iterator[tuple[BatchHeader, memoryview]]:
        """Yield the batches with these offsets, also control batches and those of aborted
        transactions.
        """
        offset = offsets.start
        while offset < offsets.stop:
            fields, deadline_s = (
                fetch_request(self.name, offset, size_bytes=FETCH_BYTES),
                time.monotonic() + self._brokers.retry_s,
            )
            while not (
                found := list(
                    iterate_batches(self._ask(ApiKey.FETCH, fields, "partitions").records or b"")
                )
            ):
                # Until then, the leader may be waiting for its archive.
                if time.monotonic() >= deadline_s:
                    raise ClientError(
                        f"{self.name}: the leader has not sent offset {offset}; try again"
                    )
            yield from found
            offset = found[-1][0].end_offset

    def write(self, records: Sequence[Record], compression: Compression) -> None:
        """Write one batch with acks=all, as an idempotent producer."""
        if self._producer is None:
            self._producer = self._brokers.retry(self._new_producer)
        producer = self._producer
        batch = encode_batch(
            records,
            producer_id=producer.producer_id,
            producer_epoch=producer.producer_epoch,
            base_sequence=self._sequence,
            compression=compression,
        )
        self._ask(
            ApiKey.PRODUCE,
            produce_request(self.name, batch, timeout_ms=self._brokers.timeout_ms),
            "partition_responses",
        )
        self._sequence = (self._sequence + len(records)) % SEQUENCE_END

    def _new_producer(self) -> Any:
        answer = self._brokers.ask(
            ApiKey.INIT_PRODUCER_ID,
            {"transactional_id": None, "transaction_timeout": self._brokers.timeout_ms},
        )
        check(answer.error_code, about="getting a producer id")
        return answer

    def _ask(self, api_key: int, fields: dict[str, Any], partitions_field: str) -> Any:
        def ask() -> Any:
            # After an error it is looked up again.
            leader = self._leader
            self._leader = None
            if leader is None:
                found = self._brokers.leaders([self.name.topic]).get(
                    self.name, ClientError(f"no such partition: {self.name}")
                )
                if isinstance(found, ClientError):
                    raise found
                leader = found
            answer = self._brokers.ask(
                api_key, fields, node_id=leader, version_max=BY_NAME_VERSION_MAX
            )
            check(getattr(answer, "error_code", 0), about=self.name)
            result = getattr(answer.responses[0], partitions_field)[0]
            check(result.error_code, getattr(result, "error_message", None), about=self.name)
            self._leader = leader
            return result

        return self._brokers.retry(ask)
