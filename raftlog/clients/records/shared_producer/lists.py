"""Sends a caller's list: converts its items, applies schemas, and stops at the first failure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final, NoReturn

from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.program_warnings import warn_program
from raftlog.clients.records.kept_schemas import KeptSchemas
from raftlog.clients.records.librdkafka_producer import expiry
from raftlog.clients.records.librdkafka_producer.sender import (
    counts_text,
    note_end,
    outcome_text,
    skip_advice,
)
from raftlog.clients.records.librdkafka_producer.topic_partitioner import WouldSplitKey
from raftlog.clients.records.librdkafka_producer.topics import Topic
from raftlog.clients.records.record import Record as GivenRecord
from raftlog.clients.records.text.record_types import Record

from .outgoing import Conversion
from .publisher import Call

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import Encode

# A longer list is sent in parts, so that it holds up neither other threads nor an event loop.
PART_RECORDS_MAX: Final = 1000


class ListSender:
    """Sends the items of one call. `schemas` is None without a registry."""

    def __init__(self, call: Call, schemas: KeptSchemas | None, watch: expiry.ExpiryWatch) -> None:
        self.acknowledged = 0
        self.end_offsets: dict[int, int] = {}
        self._call = call
        self._schemas = schemas
        self._watch = watch
        self._encode: Encode | None = None
        # An error that ends the input is raised when the records before it are acknowledged.
        self._input_error: Exception | None = None
        self._schema_error: ClientError | None = None

    async def send_all(self, items: Iterable[object]) -> None:
        call = self._call
        topic = await call.topic()
        if self._schemas is not None:
            self._encode = await self._find_encoder(topic, is_newest=False)
        conversion = Conversion(call, topic)
        rest = iter(items)
        while True:
            records = await self._next_part(rest, conversion)
            if self._encode is not None:
                records = await self._encoded(topic, records, self._encode)
            try:
                if records:
                    await self._send(topic, records, is_last=len(records) < PART_RECORDS_MAX)
            except WouldSplitKey as refusal:
                # A list can be sent again as a whole, unless a part of it is written.
                if self.acknowledged or not isinstance(items, list | tuple):
                    await self._stop_at_key(topic, records, refusal)
                raise
            if len(records) < PART_RECORDS_MAX:
                break
            # Each part costs a round trip. Their sum must not fail a call to a healthy cluster.
            call.begin_next_part()

        if self._schema_error is not None:
            raise ClientError(f"{self._schema_error}; {outcome_text(self.acknowledged)}")
        if self._input_error is not None:
            self._input_error.add_note(self._counts(failed=0))
            raise self._input_error
        if not self.acknowledged:
            # No broker has confirmed that the topic still exists.
            await call.current_topic(call.started_s)

    async def _stop_at_key(
        self, topic: Topic, records: list[Record], refusal: WouldSplitKey
    ) -> NoReturn:
        """Send the records before a refused key, and raise an error that says how to continue."""
        if refusal.position:
            await self._send(topic, records[: refusal.position], is_last=True)
        written = self.acknowledged
        problem = f"record {written + 1}: {refusal}; {outcome_text(written)}"
        raise WouldSplitKey(f"{problem}; {skip_advice(written)}" if written else problem) from None

    async def _next_part(self, items: Iterator[object], conversion: Conversion) -> list[Record]:
        call = self._call
        records: list[Record] = []
        began_s = monotonic_s()
        try:
            for item in islice(items, PART_RECORDS_MAX):
                if records:
                    await call.waiter.give_way()
                if isinstance(item, GivenRecord) and item.topic is not None:
                    asked_s = monotonic_s()
                    await conversion.prepare_copy(item)
                    began_s += monotonic_s() - asked_s
                records.append(conversion.outgoing(item))
        except Exception as error:
            self._input_error = error
        call.deadline_s += monotonic_s() - began_s  # The time of the input does not count.
        return records

    async def _encoded(self, topic: Topic, records: list[Record], encode: Encode) -> list[Record]:
        encoded = []
        try:
            for number, record in enumerate(records, self.acknowledged + 1):
                await self._call.waiter.give_way()
                try:
                    encoded.append(encode(record, number))
                except ClientError:
                    # The record may be meant for a version that was registered a moment ago.
                    encode = self._encode = await self._find_encoder(topic, is_newest=True)
                    encoded.append(encode(record, number))
        except ClientError as error:
            self._schema_error = error
        return encoded

    async def _find_encoder(self, topic: Topic, *, is_newest: bool) -> Encode:
        assert self._schemas is not None
        call = self._call
        options = call.options
        ask = partial(
            self._schemas.encoder, call.publisher.brokers, topic, options, is_newest=is_newest
        )
        key = ("schemas", topic.name, options.registry, options.schema, is_newest)
        return await call.look_up(key, ask, since_s=call.started_s)

    async def _send(self, topic: Topic, records: list[Record], *, is_last: bool) -> None:
        call = self._call
        if self.acknowledged:
            try:
                await call.refresh_topic()
            except ClientError as error:
                error.add_note(self._counts(failed=0))
                raise
        if misfit := await call.check(records):
            if misfit.position:
                await self._send(topic, records[: misfit.position], is_last=True)
            raise Refused(misfit.error.code, f"{misfit.error}; {self._counts(failed=1)}")
        if timestamps_ms := [each.timestamp_ms for each in records if each.timestamp_ms]:
            await self._warn_of_expiry(topic, min(timestamps_ms))

        delivery = await call.send(records, is_last=is_last)
        self.acknowledged += len(records) - len(delivery.errors)
        if delivery.errors:
            suffix = f"; {self._counts(failed=len(delivery.errors))}"
            raise await call.error_of(delivery, suffix=suffix)
        for partition, offset in delivery.last_offsets.items():
            note_end(self.end_offsets, partition, offset)

    async def _warn_of_expiry(self, topic: Topic, timestamp_ms: int) -> None:
        if wall_ms() - timestamp_ms < expiry.FRESH_MS:
            return
        with suppress(ClientError):
            configs = await self._call.look_up(
                ("expiry", topic.name),
                partial(expiry.expiry_configs, topic.session, topic.name),
                since_s=monotonic_s() - expiry.INTERVAL_S,
            )
            if text := self._watch.warning(topic.name, timestamp_ms, lambda _: configs):
                warn_program(text)

    def _counts(self, *, failed: int) -> str:
        return counts_text(
            sent=self.acknowledged + failed,
            acknowledged=None if self._call.options.acks == 0 else self.acknowledged,
            failed=failed,
        )
