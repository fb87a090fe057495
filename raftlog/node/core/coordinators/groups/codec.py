"""Reads and writes the records of `__consumer_offsets`: committed offsets, and groups of all types.

A key is an int16 that says its kind, and its fields. 0 and 1 are committed offsets. A value is an
int16 version and its fields. A record without a value is a tombstone.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

from msgspec import Struct

from raftlog.base.errors import InvalidRecord
from raftlog.base.ids import NO_UUID, TopicId
from raftlog.base.protocol.declarations import Layout
from raftlog.base.protocol.long_records import read_in_steps, write_in_steps
from raftlog.base.protocol.primitives import INT16, INT32, UNREADABLE
from raftlog.node.core.coordinators.groups.classic.records import GroupKey, GroupValue
from raftlog.node.core.coordinators.groups.records import (
    EXPIRING_OFFSET_VERSION,
    NO_TIMESTAMP_MS,
    OFFSET_RECORDS,
    TOPIC_ID_OFFSET_VERSION,
    CoordinatorRecord,
    Key,
    OffsetKey,
    OffsetValue,
    new_tuple,
)
from raftlog.node.core.coordinators.groups.types import GROUP_TYPES
from raftlog.node.core.coordinators.shard import KeyValue
from raftlog.node.core.coordinators.steps import Steps, in_parts

_KINDS: Final = (
    *OFFSET_RECORDS,
    *(kind for group_type in GROUP_TYPES for kind in group_type.RECORDS),
)
_BY_NUMBER: Final = {0: OFFSET_RECORDS[0]} | {kind.number: kind for kind in _KINDS}
# The kind of record for the class of a key or a value.
_BY_CLASS: Final = {
    cls: kind for kind in _KINDS for cls in (kind.key, kind.values[kind.written].cls)
}
_KEYS: Final = {kind.number: Layout(kind.key, 0, flexible=False) for kind in _KINDS}
_KEY_START: Final = struct.Struct(">hH")  # The kind, and the length of the group id.
_PLAIN_OFFSET: Final = struct.Struct(">hqihq")  # A value of version 3 with empty metadata.
# The same in version 4. The last bytes before the topic id say: one tagged field, tag 0, 16 bytes.
_OFFSET_WITH_ID: Final = struct.Struct(">hqiBq3s16s")
_ONLY_TOPIC_ID: Final = b"\1\0\x10"
_EMPTY_STRING: Final = 1  # In a flexible version, lengths count from 1.
_CACHED_IDS_MAX: Final = 10_000
_CACHED_KEYS_MAX: Final = 256  # Few, because a group id may have 32 KiB.
# How a value of version 3 begins if the group's protocol type is "consumer".
_EMPTY_GROUP_START: Final = b"\0\3\0\x08consumer"
_EMPTY_GROUP: Final = struct.Struct(f">{len(_EMPTY_GROUP_START)}sihhqi")


def encode(record: CoordinatorRecord) -> tuple[bytes, bytes | None]:
    return encode_key(record.key), None if record.value is None else encode_value(record.value)


def encode_in_steps(records: Sequence[CoordinatorRecord]) -> Steps[list[KeyValue]]:
    pairs: list[KeyValue] = []
    for part in in_parts(records):
        for key, value in part:
            if type(key) is OffsetKey:
                group_id, topic, partition = key
                encoded_key = _offset_key_start(group_id, topic) + INT32.pack(partition)
            else:
                encoded_key = encode_key(key)
            if value is None:
                pairs.append((encoded_key, None))
            elif type(value) is OffsetValue:
                pairs.append((encoded_key, _encode_offset(value)))
            else:
                pairs.append((encoded_key, (yield from _encode_value_in_steps(value))))
        yield len(part)
    return pairs


def _encode_value_in_steps(value: Struct) -> Steps[bytes]:
    kind = _BY_CLASS[type(value)]
    out = bytearray(INT16.pack(kind.written))
    yield from write_in_steps(kind.values[kind.written], out, value)
    yield 1
    return bytes(out)


@lru_cache(_CACHED_KEYS_MAX)
def _offset_key_start(group_id: str, topic: str) -> bytes:
    """Return the bytes before the partition, which the offsets of one commit mostly share."""
    return encode_key(OffsetKey(group_id, topic, 0))[: -INT32.size]


def encode_key(key: Key) -> bytes:
    number = _BY_CLASS[type(key)].number
    out = bytearray(INT16.pack(number))
    _KEYS[number].write(out, key)
    return bytes(out)


def encode_value(value: Struct) -> bytes:
    if isinstance(value, OffsetValue):
        return _encode_offset(value)
    return _encode_version(value, _BY_CLASS[type(value)].written)


def _encode_offset(value: OffsetValue) -> bytes:
    if value.expire_timestamp_ms != NO_TIMESTAMP_MS:
        return _encode_version(value, EXPIRING_OFFSET_VERSION)
    topic_id = value.topic_id.int
    if not topic_id:
        return _encode_version(value, _BY_CLASS[OffsetValue].written)
    if value.metadata or value.is_provisional:
        return _encode_version(value, TOPIC_ID_OFFSET_VERSION)
    return _OFFSET_WITH_ID.pack(
        TOPIC_ID_OFFSET_VERSION,
        value.offset,
        value.leader_epoch,
        _EMPTY_STRING,
        value.commit_timestamp_ms,
        _ONLY_TOPIC_ID,
        topic_id.to_bytes(16),
    )


def _encode_version(value: Struct, version: int) -> bytes:
    out = bytearray(INT16.pack(version))
    _BY_CLASS[type(value)].values[version].write(out, value)
    return bytes(out)


def decode(key: bytes, value: bytes | None) -> CoordinatorRecord | None:
    """Return the record, or None for an unknown kind, which is skipped as in Kafka.

    Raises InvalidRecord for a damaged record and for an unknown value version.
    """
    try:
        # Two fast paths for the most common records. Their values have a fixed size.
        if value is not None and len(value) in (_OFFSET_WITH_ID.size, _PLAIN_OFFSET.size):
            record = _plain_offset(key, value)
            if record is not None:
                return record
        if value is not None and len(value) == _EMPTY_GROUP.size:
            record = _empty_group(key, value)
            if record is not None:
                return record

        decoded_key = _decode_key(key)
        if decoded_key is None:
            return None
        if value is None:
            return CoordinatorRecord(decoded_key, None)
        layout = _layout_of(decoded_key, value)
        return CoordinatorRecord(decoded_key, layout.read(value, INT16.size)[0])
    except UNREADABLE as error:
        raise _damaged(error) from error


def decode_in_steps(key: bytes, value: bytes) -> Steps[CoordinatorRecord | None]:
    try:
        decoded_key = _decode_key(key)
        if decoded_key is None:
            return None
        decoded = yield from read_in_steps(_layout_of(decoded_key, value), value, INT16.size)
    except UNREADABLE as error:
        raise _damaged(error) from error
    return CoordinatorRecord(decoded_key, decoded)


def _decode_key(key: bytes) -> Key | None:
    kind = _BY_NUMBER.get(INT16.unpack_from(key)[0])
    return None if kind is None else _KEYS[kind.number].read(key, INT16.size)[0]


def _layout_of(key: Key, value: bytes) -> Layout[Any]:
    version: int = INT16.unpack_from(value)[0]
    layout = _BY_CLASS[type(key)].values.get(version)
    if layout is None:
        raise InvalidRecord(f"value version {version} of {key} is unknown")
    return layout


def _damaged(error: Exception) -> InvalidRecord:
    return InvalidRecord(f"a record of the group coordinator is damaged: {error}")


def _plain_offset(key: bytes, value: bytes) -> CoordinatorRecord | None:
    """Decode a committed offset without metadata. Return None for any other record.

    Most records are of this kind, and this takes a third of the time of the general decoder.
    """
    if len(value) == _PLAIN_OFFSET.size:
        version, offset, leader_epoch, length, timestamp_ms = _PLAIN_OFFSET.unpack(value)
        is_plain = version == 3 and not length
        raw_id = None
    else:
        version, offset, leader_epoch, length, timestamp_ms, tags, raw_id = _OFFSET_WITH_ID.unpack(
            value
        )
        is_plain = version == 4 and length == _EMPTY_STRING and tags == _ONLY_TOPIC_ID
    if not is_plain or not _KEY_START.size < len(key) < 2**15:
        return None
    names = _offset_key_names(key[: -INT32.size])
    if names is None:
        return None
    offset_key = new_tuple(OffsetKey, names + INT32.unpack(key[-INT32.size :]))
    topic_id = NO_UUID if raw_id is None else _topic_id(raw_id)
    decoded = OffsetValue(offset, leader_epoch, "", timestamp_ms, NO_TIMESTAMP_MS, topic_id)
    return new_tuple(CoordinatorRecord, (offset_key, decoded))


@lru_cache(_CACHED_KEYS_MAX)
def _offset_key_names(start: bytes) -> tuple[str, str] | None:
    """Return the group and the topic. This is the inverse of `_offset_key_start`.

    Return None for the beginning of any other key.
    """
    if len(start) < _KEY_START.size:
        return None
    # After the kind (2 bytes), the group id and the topic each follow their length (2 bytes).
    number, group_bytes = _KEY_START.unpack_from(start)
    topic_start = group_bytes + 6
    topic_bytes = int.from_bytes(start[topic_start - 2 : topic_start])
    if number != 1 or topic_bytes != len(start) - topic_start:
        return None
    return start[4 : topic_start - 2].decode(), start[topic_start:].decode()


@lru_cache(_CACHED_IDS_MAX)
def _topic_id(raw: bytes) -> TopicId:
    """Let the offsets of a topic share one object, which is larger than an offset."""
    return UUID(bytes=raw)


def _empty_group(key: bytes, value: bytes) -> CoordinatorRecord | None:
    """Decode a classic group whose consumers have all left. Return None for any other record.

    Most groups of an old cluster are of this kind.
    """
    start, generation, protocol_bytes, leader_bytes, timestamp_ms, member_count = (
        _EMPTY_GROUP.unpack(value)
    )
    if (
        start != _EMPTY_GROUP_START
        or (protocol_bytes, leader_bytes, member_count) != (-1, -1, 0)
        or not _KEY_START.size <= len(key) < 2**15
    ):
        return None
    if _KEY_START.unpack_from(key) != (2, len(key) - _KEY_START.size):
        return None
    return CoordinatorRecord(
        GroupKey(key[_KEY_START.size :].decode()),
        GroupValue("consumer", generation, None, None, timestamp_ms, ()),
    )
