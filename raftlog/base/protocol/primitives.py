"""Kafka's primitive types: varints, strings, sizes, tagged fields, UUIDs.

A reading function takes a buffer and an offset. It returns the value and the offset after it. For
bytes that are not of its type it raises one of UNREADABLE, which the caller turns into an error
that names the message or record.
Source: https://kafka.apache.org/protocol#protocol_types, KIP-482.
"""

from __future__ import annotations

import functools
import struct
import uuid
from collections.abc import Mapping
from struct import Struct
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.ids import NO_UUID

UNREADABLE: Final = (IndexError, ValueError, struct.error)  # UnicodeDecodeError is a ValueError.
INT16: Final = Struct(">h")
INT32: Final = Struct(">i")
INT64: Final = Struct(">q")
# A compact string could be longer, but older versions and most records can't contain it.
STRING_BYTES_MAX: Final = 0x7FFF
# The limit for one structure. Kafka's structures have fewer than ten; more would only cost time.
TAGGED_FIELDS_MAX: Final = 32
# Creating a UUID costs 1.1 µs, finding it 0.1 µs; few topics and directories are in use.
UUIDS_CACHED_MAX: Final = 4096


# batches.py and clients/records/formats/values.py have their own varints. Theirs may have 10 bytes,
# and they run for each field of a record, where one more call makes an encoder about 14 % slower.
def read_uvarint(buffer: Buffer, offset: int) -> tuple[int, int]:
    """Read an unsigned varint of at most 5 bytes."""
    value = shift = 0
    while True:
        byte = buffer[offset]
        offset += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, offset
        shift += 7
        if shift > 28:
            raise ValueError("a varint is longer than 5 bytes")


def write_uvarint(out: bytearray, value: int) -> None:
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)


def skip_tagged_fields(buffer: Buffer, offset: int) -> int:
    """Return the offset after a structure's tagged fields."""
    if buffer[offset] == 0:
        return offset + 1
    _, end = read_tagged_fields(buffer, offset)
    return end


def read_tagged_count(buffer: Buffer, offset: int) -> tuple[int, int]:
    """Read the number of a structure's tagged fields."""
    count, offset = read_uvarint(buffer, offset)
    if count > TAGGED_FIELDS_MAX:
        raise ValueError(f"{count} tagged fields are more than {TAGGED_FIELDS_MAX}")
    return count, offset


def read_tagged_fields(buffer: Buffer, offset: int) -> tuple[dict[int, memoryview], int]:
    """Read a structure's tagged fields: the bytes of each by its tag."""
    count, offset = read_tagged_count(buffer, offset)
    found: dict[int, memoryview] = {}
    view = memoryview(buffer)
    for _ in range(count):
        tag, offset = read_uvarint(buffer, offset)
        size, offset = read_uvarint(buffer, offset)
        end = offset + size
        if end > len(buffer):
            raise IndexError
        found[tag] = view[offset:end]
        offset = end
    return found, offset


def write_tagged_fields(out: bytearray, tagged: Mapping[int, Buffer]) -> None:
    """Write a structure's tagged fields. `tagged` is in the order of the tags."""
    write_uvarint(out, len(tagged))
    for tag, value in tagged.items():
        write_uvarint(out, tag)
        write_uvarint(out, len(value))
        out += value


def read_string(buffer: Buffer, offset: int) -> tuple[str | None, int]:
    """Read a nullable string with an int16 length."""
    end = offset + 2 + INT16.unpack_from(buffer, offset)[0]
    if end < offset + 2:  # A negative length means null.
        return None, offset + 2
    if end > len(buffer):
        raise IndexError
    return str(buffer[offset + 2 : end], "utf-8"), end


def read_compact_string(buffer: Buffer, offset: int) -> tuple[str | None, int]:
    """Read a nullable string whose length + 1 is a varint."""
    size = buffer[offset]
    if size < 0x80:
        offset += 1
    else:
        size, offset = read_uvarint(buffer, offset)
        if size > STRING_BYTES_MAX + 1:
            raise ValueError(f"a string of {size - 1} bytes is longer than {STRING_BYTES_MAX}")
    if size == 0:
        return None, offset
    end = offset + size - 1
    if end > len(buffer):
        raise IndexError
    return str(buffer[offset:end], "utf-8"), end


def write_string(out: bytearray, value: str | None) -> None:
    if value is None:
        out += b"\xff\xff"
    else:
        encoded = value.encode()
        out += INT16.pack(len(encoded))
        out += encoded


def write_compact_string(out: bytearray, value: str | None) -> None:
    if value is None:
        out.append(0)
    else:
        encoded = value.encode()
        write_uvarint(out, len(encoded) + 1)
        out += encoded


def read_size(buffer: Buffer, offset: int, *, flexible: bool) -> tuple[int, int]:
    """Read the length of an array or of bytes; -1 means null."""
    if flexible:
        size, offset = read_uvarint(buffer, offset)
        return size - 1, offset
    return INT32.unpack_from(buffer, offset)[0], offset + 4


def write_size(out: bytearray, size: int, *, flexible: bool) -> None:
    """Write the length of an array or of bytes; -1 means null."""
    if flexible:
        write_uvarint(out, size + 1)
    else:
        out += INT32.pack(size)


@functools.lru_cache(UUIDS_CACHED_MAX)
def uuid_of(content: bytes) -> uuid.UUID:
    """Return the UUID with these bytes. Raises ValueError unless they are 16."""
    return uuid.UUID(bytes=content)


def read_uuid(buffer: Buffer, offset: int) -> tuple[uuid.UUID, int]:
    return uuid_of(bytes(buffer[offset : offset + 16])), offset + 16


def write_uuid(out: bytearray, value: uuid.UUID | None) -> None:
    out += NO_UUID.bytes if value is None else value.bytes


def read_topic(
    buffer: Buffer, offset: int, *, by_id: bool, flexible: bool
) -> tuple[str | uuid.UUID, int]:
    """Read a topic of a Produce or Fetch message: its id from version 13 on, its name before."""
    if by_id:  # As `read_uuid`, without the call: each request to produce or fetch passes here.
        return uuid_of(bytes(buffer[offset : offset + 16])), offset + 16
    name, offset = (read_compact_string if flexible else read_string)(buffer, offset)
    if name is None:
        raise ValueError("a topic without a name")
    return name, offset


def write_topic(out: bytearray, topic: str | uuid.UUID, *, flexible: bool) -> None:
    if isinstance(topic, str):
        (write_compact_string if flexible else write_string)(out, topic)
    else:
        out += topic.bytes


def encode_node_endpoints(endpoints: list[tuple[int, str, int, str | None]]) -> bytes:
    """Encode the tagged field NodeEndpoints of Produce and Fetch responses (KIP-951)."""
    out = bytearray()
    write_uvarint(out, len(endpoints) + 1)
    for node_id, host, port, rack in endpoints:
        out += INT32.pack(node_id)
        write_compact_string(out, host)
        out += INT32.pack(port)
        write_compact_string(out, rack)
        out.append(0)
    return bytes(out)
