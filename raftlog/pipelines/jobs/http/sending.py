"""Writes the records of one request."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.text.spelling import as_option
from raftlog.clients.records.producing import ProduceOptions
from raftlog.clients.records.shared_producer.publisher import Call, Publisher
from raftlog.clients.records.shared_producer.waiting import InLoop
from raftlog.clients.records.text.record_types import Record

from .refusals import Refusal

LIMIT_S: Final = 6.25  # A call may end a second late, which is still before its request must.
# Batches and requests copy the records, and other requests wait for a part.
PART_RECORDS_MAX: Final = 5000
PART_BYTES: Final = 2 * 2**20

type Places = list[tuple[int | None, int | None]]  # The partition and offset of each record.


class Sender:
    def __init__(
        self, publisher: Publisher, topics: Iterable[str], partitioner: str | None
    ) -> None:
        self._publisher = publisher
        self._login = publisher.brokers.session.login
        self._options = {
            topic: ProduceOptions(
                spell=as_option, topic=topic, partitioner=partitioner, delivery_timeout_s=LIMIT_S
            )
            for topic in topics
        }

    def follow_login(self) -> None:
        """Log in again after a rotation, because the old user may lose its rights."""
        if (login := self._publisher.brokers.session.login) is not self._login:
            self._login = login
            self._publisher.producer.reconnect()

    async def record_bytes_max(self, topic: str) -> float:
        """Return the topic's limit as last seen, if the user may read it. Raises ClientError."""
        size_bytes_max = (await self._call(topic).topic()).limits.size_bytes_max
        return size_bytes_max if size_bytes_max > 0 else math.inf

    async def check_size(self, topic: str, number: int, size_bytes: int) -> None:
        """Raise Refusal if the topic's current limit is too low for a value, or ClientError."""
        if misfit := await self._call(topic).check([Record(b"", bytes(size_bytes), [])]):
            raise _refusal_of(misfit.error.code, f"record {number}: {misfit.error}")

    def _call(self, topic: str) -> Call:
        return Call(self._publisher, self._options[topic], InLoop(), LIMIT_S)

    async def send(
        self, topic: str, records: Sequence[Record], size_bytes: int, places: Places | None
    ) -> None:
        """Return when all records are acknowledged, and fill `places` if it is given.

        Raises Refusal before anything is sent, and ClientError at any time.
        """
        call = self._call(topic)
        may_misfit = True
        # Outside an envelope, all records have the same headers, and all have a key or none has.
        if 1 < len(records) <= PART_RECORDS_MAX and places is None and records[0].key is None:
            # This shortcut saves about a tenth of the CPU time for 100 records.
            may_misfit = await call.check([_largest_of(records)]) is not None
        if may_misfit and (misfit := await call.check(records)):
            raise _refusal_of(misfit.error.code, f"record {misfit.position + 1}: {misfit.error}")
        part_length = min(PART_RECORDS_MAX, 1 + len(records) * PART_BYTES // size_bytes)
        if len(records) > part_length:
            # The sender repeats a refused request, which must not store its first parts each time.
            await call.check_keys(records)
        for start in range(0, len(records), part_length):
            if start:
                call.begin_next_part()
                await call.refresh_topic()
            delivery = await call.send(records[start : start + part_length])
            if delivery.errors:
                raise await call.error_of(delivery)
            if places is not None:
                places += zip(delivery.partitions, delivery.offsets, strict=True)


def _largest_of(records: Sequence[Record]) -> Record:
    lengths = [len(record.value or b"") for record in records]
    return records[lengths.index(max(lengths))]


def _refusal_of(code: int, problem: str) -> Refusal:
    if code == Code.MESSAGE_TOO_LARGE:
        return Refusal(413, "size", f"{problem}; send smaller records, or raise that config")
    if code == Code.INVALID_RECORD:
        return Refusal(400, "key", f"{problem}; add ?key=KEY, or start the server with --key")
    return Refusal(400, "body", problem)
