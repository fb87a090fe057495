"""Converts the items that a program gives to `produce` into the records that are sent."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from importlib import import_module
from itertools import batched, islice
from typing import Any, Final

from raftlog.base.text.item_groups import fused, groups_of
from raftlog.clients.connection.errors import InvalidArgument, Refused
from raftlog.clients.records.librdkafka_producer.topics import Topic
from raftlog.clients.records.record import JobRecord, Record, is_structured
from raftlog.clients.records.text import record_types

from .publisher import Call
from .waiting import run_blocking

TRACE_HEADERS: Final = ("traceparent", "tracestate")
_new: Final = tuple.__new__


class Conversion:
    """Converts the items of one call, in the caller's context."""

    def __init__(self, call: Call, topic: Topic) -> None:
        self._call = call
        self._partition_count = topic.limits.partition_count
        self._number = 0
        self._trace = _trace_headers()
        self._after_value = record_types.Record(None, None, self._trace)[2:]
        self._source_counts: dict[str, int] = {}  # The partitions of each topic that jobs are from.

    def all_outgoing(self, items: Iterable[object]) -> Iterator[record_types.Record]:
        """Convert the items of a call that may block."""
        if type(items) in (list, tuple):  # Another iterable may block, so it is not read ahead.
            return record_types.records_in(self._parts_of_list(items))
        return record_types.records_in(self._parts(groups_of(items)))

    def _parts_of_list(self, items: Iterable[Any]) -> Iterator[record_types.Part]:
        for group in batched(items, record_types.CHUNK_RECORDS, strict=False):
            if set(map(type, group)) == {bytes} and record_types.are_small(group):
                first = self.outgoing(group[0])
                self._number += len(group) - 1
                yield record_types.Chunk(first, [None] * len(group), group)
            else:
                yield from self._parts(group)

    def _parts(self, items: Iterable[object]) -> Iterator[record_types.Part]:
        rest = fused(items)
        others: list[object] = []  # The item that has ended a chunk.

        def later() -> Iterator[tuple[None, bytes]]:
            for item in islice(rest, record_types.CHUNK_RECORDS - 1):
                if type(item) is not bytes:
                    others.append(item)
                    return
                self._number += 1
                yield None, item

        for item in rest:
            if type(item) is bytes:  # It is no copy.
                yield record_types.Chunk(self.outgoing(item), [None], [item], later=later())
                if not others:
                    continue
                item = others.pop()
            # The rows of a table arrive in these forms.
            if type(item) is record_types.Chunk or (
                type(item) is record_types.Record and not item.is_copy
            ):
                yield item
                continue
            if source := self._unknown_source(item):
                run_blocking(self._learn_source(source))
            record = self.outgoing(item)
            if record.is_copy and record.partition >= self._partition_count:
                record = record._replace(partition=record_types.ANY_PARTITION)
            yield record

    async def prepare_copy(self, record: Record) -> None:
        """Learn the numbers of partitions that place a record which was read from a topic."""
        self._partition_count = (await self._call.topic()).limits.partition_count
        if source := self._unknown_source(record):
            await self._learn_source(source)

    def _unknown_source(self, item: object) -> str | None:
        """Return the topic of a forwarded job, if its number of partitions is still needed."""
        if isinstance(item, JobRecord) and item.key and item.topic not in self._source_counts:
            return item.topic
        return None

    async def _learn_source(self, name: str) -> None:
        try:
            source = self._call.publisher.topics.kept(name) or await self._call.find_topic(name)
            self._source_counts[name] = source.limits.partition_count
        except Refused:  # The job is from another cluster, or was read by another user.
            self._source_counts[name] = 0

    def outgoing(self, record: object) -> record_types.Record:
        """Convert the next item. Raises InvalidArgument."""
        self._number += 1
        if type(record) is bytes:
            # This takes half the time of `Record(…)`.
            return _new(record_types.Record, (None, record) + self._after_value)  # noqa: RUF005
        number = self._number
        if isinstance(record, record_types.Record):  # The rows of a table arrive in this form.
            return record
        if not isinstance(record, Record):
            record = _record_with_value(record, number)
        if record.timestamp_ms is not None and record.timestamp_ms <= record_types.NOW:
            raise InvalidArgument(
                f"record {number}: librdkafka can't send the timestamp {record.timestamp_ms}"
            )
        headers = list(record.headers)
        if headers and any("\0" in name for name, _ in headers):
            raise InvalidArgument(
                f"record {number}: librdkafka can't send a header with a zero byte in its name"
            )
        if self._trace and _takes_trace(record):
            headers += self._trace
        timestamp_ms = record.timestamp_ms or record_types.NOW
        partition = self._partition_of(record)
        converted = record_types.Record(record.key, record.value, headers, partition, timestamp_ms)
        return converted if record.topic is None else converted._replace(is_copy=True)

    def _partition_of(self, record: Record) -> int:
        if record.partition is None:
            return record_types.ANY_PARTITION
        if record.topic is None:
            return record.partition
        if isinstance(record, JobRecord) and record.key:
            source_count = self._source_counts.get(record.topic, 0)
            if record.partition < source_count < self._partition_count:
                return (
                    record_types.ANY_PARTITION
                )  # Otherwise the extra partitions would stay empty.
        return record.partition


def import_encoders() -> bool:
    """Import what `Record` needs for JSON, which would hold an event loop for 20 ms."""
    return all(import_module(name) for name in ("msgspec", "pydantic_core"))


def _record_with_value(value: object, number: int) -> Record:
    if isinstance(value, (bytes, bytearray, memoryview, str)) or is_structured(value):
        return Record(value)
    raise InvalidArgument(
        f"record {number} must be a Record, bytes, a string, a dict, a dataclass or a "
        f"pydantic model, not {type(value).__name__}; a single record needs a list around it"
    )


def _takes_trace(record: Record) -> bool:
    """False for a copy, which stays exact, and for a record that has a trace."""
    is_copy = record.topic is not None and not isinstance(record, JobRecord)
    return not is_copy and not any(name in TRACE_HEADERS for name, _ in record.headers)


def _trace_headers() -> list[tuple[str, bytes | None]]:
    """Return the current span as W3C Trace Context, if the program uses OpenTelemetry."""
    # Another thread may still be importing the module.
    current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    if current_span is None or not current_span().get_span_context().is_valid:
        return []
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    headers: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(headers)
    return [(name, value.encode()) for name, value in headers.items()]
