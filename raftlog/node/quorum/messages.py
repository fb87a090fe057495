"""The wire format of the messages between voters: fixed layouts with size limits.

A frame has the generation of the connection, a sequence number, the kind of the message and its
fields. `FrameReceiver` uses the numbers to notice lost, repeated and reordered frames.

Two voters exchange the version of their messages when they connect; see peers/handshake.py.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any, Final, cast

from msgspec import Struct

from raftlog.base.environment import Buffer
from raftlog.base.errors import RaftlogError
from raftlog.node.quorum.message_types import (
    AppendEntries,
    Entry,
    EntryPart,
    Message,
    SnapshotChunk,
)

# The fields of an `Entry`. It is a plain tuple, because pysyncobj uses one.
ENTRY_COMMAND: Final = 0
ENTRY_INDEX: Final = 1
ENTRY_TERM: Final = 2

VERSION: Final = 4  # The highest version that this release has.
VERSION_MIN: Final = 4  # A voter with a lower version is refused.

ENTRY_BYTES_MAX: Final = 8 * 1024 * 1024  # Larger proposals are refused.
APPEND_BYTES_MAX: Final = 1024 * 1024  # The entries in one message. A single entry may be larger.
SNAPSHOT_CHUNK_BYTES_MAX: Final = 1024 * 1024
FRAME_BYTES_MAX: Final = ENTRY_BYTES_MAX + 2 * APPEND_BYTES_MAX
ENTRIES_PER_MESSAGE_MAX: Final = 4096
RECORDS_PER_TURN: Final = 250  # Applying this many records takes about 3 ms.
NO_INDEX: Final = -1

_FRAME: Final = struct.Struct(">qqb")
_APPEND: Final = struct.Struct(">qqqqi")
_ENTRY: Final = struct.Struct(">qi")
_KIND_APPEND: Final = 3


class _Layout:
    """The layout of one kind of message: fixed-size numbers, then optional bytes.

    `rest` names the field with the bytes. A number called `size_bytes` is their length.
    """

    def __init__(self, kind: int, numbers: str, fields: str, rest: str = "") -> None:
        self.kind = kind
        self.numbers = struct.Struct(f">{numbers}")
        self.fields = fields.split()
        self.rest = rest


# message_types.py says what each message means.
_LAYOUTS: Final = {
    "request_vote": _Layout(1, "qqq", "term last_log_index last_log_term"),
    "response_vote": _Layout(2, "q", "term"),
    # An `InstallSnapshot` without a snapshot.
    "heartbeat": _Layout(4, "qq", "term commit_index"),
    "next_node_idx": _Layout(5, "qq??", "term next_node_idx reset success"),
    "snapshot_chunk": _Layout(
        6, "qqqqqqi", "term end_offset epoch index position total_bytes size_bytes", "data"
    ),
    "snapshot_progress": _Layout(7, "qqq", "term end_offset position"),
    "keepalive": _Layout(8, "", ""),
    "confirm": _Layout(9, "q", "term"),
    "confirmed": _Layout(10, "qq", "term last_index"),
    "version": _Layout(11, "i", "version"),
    "pre_vote": _Layout(12, "qqq", "term last_log_index last_log_term"),
    "pre_vote_answer": _Layout(13, "q?", "term granted"),
    "entry_part": _Layout(
        14,
        "qqqqqiii",
        "term commit_index index entry_term previous_term position total_bytes size_bytes",
        "data",
    ),
    "part_received": _Layout(15, "qqi", "term index position"),
    "member": _Layout(16, "h??", "kraft_version is_pair is_returning", "members"),
    "recovered": _Layout(17, "q", "end_offset"),
    "replaced": _Layout(18, "", "", "log_ids"),
}
_NAMES: Final = {layout.kind: name for name, layout in _LAYOUTS.items()}


class Sizes(Struct, frozen=True):
    """Limits of one voter, in bytes."""

    snapshot_bytes: int  # A snapshot is written after this many bytes of entries.
    segment_bytes: int  # A new segment of the log begins after this size.
    append_bytes: int = APPEND_BYTES_MAX
    chunk_bytes: int = SNAPSHOT_CHUNK_BYTES_MAX
    # The records applied before the event loop continues. A restart may have to apply a million.
    records_per_turn: int = RECORDS_PER_TURN


class MalformedMessage(RaftlogError):
    """Another voter sent an invalid frame. The connection is closed."""


class FrameSender:
    """Numbers the frames of one connection."""

    __slots__ = ("_generation", "_sequence")

    def __init__(self, generation: int) -> None:
        self._generation = generation
        self._sequence = 0

    def encode(self, message: Message) -> bytes:
        kind, body = encode_message(message)
        self._sequence += 1
        return _FRAME.pack(self._generation, self._sequence, kind) + body


class FrameReceiver:
    """Checks the numbers of the frames of one connection."""

    __slots__ = ("_generation", "_in_order", "_sequence")

    def __init__(self, generation: int, *, in_order: bool = True) -> None:
        self._generation = generation
        self._sequence = 0
        self._in_order = in_order

    def decode(self, frame: Buffer) -> Message | None:
        """Return the message, or None for a repeated frame.

        Raises MalformedMessage, also if a frame is missing.
        """
        try:
            generation, sequence, kind = _FRAME.unpack_from(frame)
        except struct.error:
            raise MalformedMessage(f"a frame of {len(frame)} bytes is too short") from None
        if self._in_order:
            if generation != self._generation or sequence <= self._sequence:
                return None
            if sequence != self._sequence + 1:
                raise MalformedMessage(f"frame {sequence} came after frame {self._sequence}")
            self._sequence = sequence
        return decode_message(kind, memoryview(frame)[_FRAME.size :])


def encode_message(message: Message) -> tuple[int, bytes]:
    """Return the kind of a message, and its fields as bytes."""
    name: str = message["type"]
    if message["type"] == "append_entries":
        if "prevLogIdx" in message:
            return _KIND_APPEND, _encode_append(message)
        name = "heartbeat"
    layout = _LAYOUTS[name]
    values: Mapping[str, Any] = message  # The layout names the keys.
    rest = values[layout.rest] if layout.rest else b""
    numbers = (len(rest) if field == "size_bytes" else values[field] for field in layout.fields)
    return layout.kind, layout.numbers.pack(*numbers) + rest


def _encode_append(message: AppendEntries) -> bytes:
    entries = message["entries"]
    previous = message["prevLogIdx"]
    previous_term = message["prevLogTerm"]
    if previous is None:
        previous = previous_term = NO_INDEX
    parts = [
        _APPEND.pack(
            message["term"], message["commit_index"], previous, previous_term, len(entries)
        )
    ]
    for command, _, term in entries:
        parts += (_ENTRY.pack(term, len(command)), command)
    return b"".join(parts)


def decode_message(kind: int, body: memoryview) -> Message:
    """Return the message in the body of a frame.

    Raises MalformedMessage for an unknown kind, a wrong size or an impossible number.
    """
    try:
        return _decode(kind, body)
    except struct.error:
        raise MalformedMessage(
            f"a message of kind {kind} is cut off after {len(body)} bytes"
        ) from None


def _decode(kind: int, body: memoryview) -> Message:
    if kind == _KIND_APPEND:
        return _decode_append(body)
    if kind not in _NAMES:
        raise MalformedMessage(f"unknown kind of message {kind}")
    name = _NAMES[kind]
    layout = _LAYOUTS[name]
    size_bytes = layout.numbers.size if layout.rest else len(body)
    values: dict[str, Any] = {
        "type": name,
        **dict(zip(layout.fields, layout.numbers.unpack(body[:size_bytes]), strict=True)),
    }
    if layout.rest:
        values[layout.rest] = bytes(body[size_bytes:])
    if name == "heartbeat":
        values.update(type="append_entries", serialized=None)
    stated_bytes = values.pop("size_bytes", 0)
    message = cast("Message", values)  # A test checks that each layout has the keys of its type.
    if message["type"] == "snapshot_chunk" or message["type"] == "entry_part":
        _check_part(message, stated_bytes)
    return message


def _check_part(message: SnapshotChunk | EntryPart, size_bytes: int) -> None:
    """Check a part of a snapshot or an entry."""
    kind = message["type"]
    position = message["position"]
    total_bytes = message["total_bytes"]
    if kind == "snapshot_chunk":
        is_within_limit = size_bytes <= SNAPSHOT_CHUNK_BYTES_MAX
    else:
        is_within_limit = total_bytes <= ENTRY_BYTES_MAX
    has_stated_size = size_bytes > 0 and len(message["data"]) == size_bytes
    is_inside_whole = 0 <= position <= total_bytes - size_bytes
    if not (has_stated_size and is_inside_whole and is_within_limit):
        raise MalformedMessage(f"a {kind} of {size_bytes} bytes at {position} of {total_bytes}")

    if message["type"] != "entry_part":
        return
    are_terms_ordered = message["previous_term"] <= message["entry_term"] <= message["term"]
    if message["index"] <= 0 or not are_terms_ordered:
        raise MalformedMessage(
            f"a part of entry {message['index']} of term {message['entry_term']}, "
            f"in term {message['term']}"
        )


def _decode_append(body: memoryview) -> AppendEntries:
    term, commit_index, previous, previous_term, count = _APPEND.unpack_from(body)
    if not 0 <= count <= ENTRIES_PER_MESSAGE_MAX or (previous == NO_INDEX and count):
        raise MalformedMessage(f"an append of {count} entries after {previous}")

    entries: list[Entry] = []
    position = _APPEND.size
    entry_term_before = previous_term
    for index in range(previous + 1, previous + 1 + count):
        entry_term, size_bytes = _ENTRY.unpack_from(body, position)
        position += _ENTRY.size
        command = bytes(body[position : position + size_bytes])
        position += size_bytes
        has_valid_size = 0 < size_bytes <= ENTRY_BYTES_MAX and len(command) == size_bytes
        if not has_valid_size or not entry_term_before <= entry_term <= term:
            raise MalformedMessage(
                f"entry {index} of term {entry_term} and {size_bytes} bytes, "
                f"in an append of term {term}"
            )
        entry_term_before = entry_term
        entries.append((command, index, entry_term))
    if position != len(body):
        raise MalformedMessage(f"{len(body) - position} bytes too many in an append")

    has_previous = previous != NO_INDEX
    return {
        "type": "append_entries",
        "term": term,
        "commit_index": commit_index,
        "prevLogIdx": previous if has_previous else None,
        "prevLogTerm": previous_term if has_previous else None,
        "entries": entries,
    }
