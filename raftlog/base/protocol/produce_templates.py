"""Finds the batches of a connection's produce requests, and encodes responses without errors.

A client's requests begin with the same bytes, apart from the correlation id, and name the same few
topics again and again. A template compares these bytes, and so needs a fifth of the instructions
that parsing takes. Any choice of known topics and of their partitions fits it. It leaves anything
unusual, such as tagged fields, to produce.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Final

from raftlog.base.protocol.primitives import (
    INT32,
    UNREADABLE,
    read_compact_string,
    read_string,
    read_uvarint,
    write_size,
    write_topic,
)
from raftlog.base.protocol.produce import FLEXIBLE_FROM, RECORD_ERRORS_FROM, TOPIC_IDS_FROM, Topic

_CLIENT_ID_AT: Final = 8  # After the API key, the version and the correlation id.
_ACKS_TIMEOUT_BYTES: Final = 6
_UUID_BYTES: Final = 16
_ONE_BYTE_MAX: Final = 0x7F  # The largest varint of one byte.
_unpack_int32: Final = INT32.unpack_from
_pack_head: Final = Struct(">ii").pack  # The length of a response, and its correlation id.
# Index, error code 0, base offset, log append time and log start offset.
_PRODUCED_FORMAT: Final = ">i2xqqq"


class KnownTopic[Value]:
    """A topic of a template. `value` belongs to the caller."""

    __slots__ = ("encoded", "lone_start", "topic", "value")

    def __init__(self, topic: Topic, value: Value, *, is_flexible: bool) -> None:
        self.topic = topic
        self.value = value
        encoded = bytearray()
        write_topic(encoded, topic, flexible=is_flexible)
        self.encoded = bytes(encoded)
        one = _size(1, is_flexible)
        # The bytes between the correlation id and the partition, in a response to one batch.
        self.lone_start = bytes(is_flexible) + one + self.encoded + one


type FoundBatch[Value] = tuple[KnownTopic[Value], int, int, int]
"""A topic, the index of a partition, and where its records begin and end in a request."""


class ProduceTemplate[Value]:
    """The constant bytes of one client's produce requests, from v7 on, and its known topics."""

    __slots__ = (
        "_by_id",
        "_constant",
        "_end",
        "_is_flexible",
        "_kind",
        "_pack_produced",
        "_partition_end",
        "_topic_end",
        "_topics_at",
        "_unpack_start",
        "topics",
    )

    def __init__(self, frame: bytes, body_offset: int, version: int) -> None:
        """`frame` is a valid request with its header."""
        is_flexible = self._is_flexible = version >= FLEXIBLE_FROM
        self._by_id = version >= TOPIC_IDS_FROM
        self._kind: int = _unpack_int32(frame)[0]  # The API key and the version.
        _, acks_at = (read_compact_string if is_flexible else read_string)(frame, body_offset)
        self._topics_at = acks_at + _ACKS_TIMEOUT_BYTES
        self._constant = frame[_CLIENT_ID_AT : self._topics_at]
        self._unpack_start = Struct(f">ii{len(self._constant)}s").unpack_from
        self.topics: dict[bytes, KnownTopic[Value]] = {}

        # No record errors and no message. A flexible structure ends with 0 for no tagged fields.
        self._topic_end = bytes(is_flexible)
        self._partition_end = b""
        if version >= RECORD_ERRORS_FROM:
            self._partition_end = b"\x01\0\0" if is_flexible else b"\0\0\0\0\xff\xff"
        self._pack_produced = Struct(f"{_PRODUCED_FORMAT}{len(self._partition_end)}s").pack
        self._end = self._topic_end + INT32.pack(0) + self._topic_end  # With the throttle time.

    def begins_alike(self, other: ProduceTemplate[Value]) -> bool:
        return self._kind == other._kind and self._constant == other._constant

    def add(self, topic: Topic, value: Value) -> None:
        known = KnownTopic(topic, value, is_flexible=self._is_flexible)
        self.topics[known.encoded] = known

    def find_batches(
        self, frame: bytes, count_max: int
    ) -> tuple[int, list[FoundBatch[Value]]] | None:
        """Return the correlation id and the batches of a request, or None if it does not fit.

        A request with more than `count_max` batches does not fit.

        Most counts and sizes have one or two bytes. They are read inline, which saves calls.
        """
        is_flexible = self._is_flexible
        found: list[FoundBatch[Value]] = []
        at = self._topics_at
        topic_count: int
        count: int
        size: int
        try:
            kind, correlation_id, constant = self._unpack_start(frame)
            if kind != self._kind or constant != self._constant:
                return None
            if is_flexible and frame[at] <= _ONE_BYTE_MAX:
                topic_count = frame[at] - 1
                at += 1
            else:
                topic_count, at = self._read_size(frame, at)

            for _ in range(topic_count):
                # A wrong length gives bytes that no known topic has.
                if self._by_id:
                    end = at + _UUID_BYTES
                elif is_flexible:
                    size, end = self._read_size(frame, at)
                    end += size
                else:
                    end = at + 2 + frame[at + 1]
                topic = self.topics.get(frame[at:end])
                if topic is None:
                    return None
                if is_flexible and frame[end] <= _ONE_BYTE_MAX:
                    count = frame[end] - 1
                    at = end + 1
                else:
                    count, at = self._read_size(frame, end)
                if not 0 < count <= count_max - len(found):
                    return None

                for _ in range(count):
                    index: int = _unpack_int32(frame, at)[0]
                    at += 4
                    if is_flexible and frame[at] <= _ONE_BYTE_MAX:
                        size = frame[at] - 1
                        at += 1
                    elif is_flexible and frame[at + 1] <= _ONE_BYTE_MAX:
                        size = (frame[at] & _ONE_BYTE_MAX | frame[at + 1] << 7) - 1
                        at += 2
                    else:
                        size, at = self._read_size(frame, at)
                    if size <= 0 or (is_flexible and frame[at + size]):
                        return None
                    found.append((topic, index, at, at + size))
                    at += size + is_flexible
                if is_flexible and frame[at]:
                    return None
                at += is_flexible
            if not found or at + is_flexible != len(frame) or (is_flexible and frame[at]):
                return None
        except UNREADABLE:
            return None
        return correlation_id, found

    def _read_size(self, frame: bytes, at: int) -> tuple[int, int]:
        if self._is_flexible:
            size, at = read_uvarint(frame, at)
            return size - 1, at
        return _unpack_int32(frame, at)[0], at + 4

    def encode_one(
        self,
        correlation_id: int,
        topic: KnownTopic[Value],
        index: int,
        base_offset: int,
        log_start_offset: int,
    ) -> bytes:
        """As `encode`, for a request with one batch."""
        produced = self._pack_produced(
            index, base_offset, -1, log_start_offset, self._partition_end
        )
        body: bytes = topic.lone_start + produced + self._end
        return _pack_head(len(body) + 4, correlation_id) + body

    def encode(
        self,
        correlation_id: int,
        batches: Sequence[FoundBatch[Value]],
        offsets: Sequence[tuple[int, int]],
    ) -> bytes:
        """Return a response with its length. `offsets` has the base and log start offsets."""
        is_flexible = self._is_flexible
        parts: list[bytes] = []
        topic_count = count = count_at = 0
        last: KnownTopic[Value] | None = None
        for place, (topic, index, _, _) in enumerate(batches):
            # Consecutive partitions of a topic share one entry.
            if topic is not last:
                if last is not None:
                    parts[count_at] = _size(count, is_flexible)
                    parts.append(self._topic_end)
                last = topic
                topic_count += 1
                count = 0
                count_at = len(parts) + 1
                parts += [topic.encoded, b""]
            count += 1
            base_offset, log_start_offset = offsets[place]
            parts.append(
                self._pack_produced(index, base_offset, -1, log_start_offset, self._partition_end)
            )
        parts[count_at] = _size(count, is_flexible)
        body = self._topic_end + _size(topic_count, is_flexible) + b"".join(parts) + self._end
        return _pack_head(len(body) + 4, correlation_id) + body


def _size(count: int, is_flexible: bool) -> bytes:
    out = bytearray()
    write_size(out, count, flexible=is_flexible)
    return bytes(out)
