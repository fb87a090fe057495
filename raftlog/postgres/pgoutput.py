"""PURE: parses the messages of logical replication, in version 1 of pgoutput's protocol.

Source: PostgreSQL's manual, "Streaming Replication Protocol" and "Logical Replication Message
Formats". An LSN is a position in the write-ahead log (WAL).
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple, TypeAlias

import msgspec

Lsn: TypeAlias = int
# The text of each column, or None for NULL.
Values: TypeAlias = list[str | None]

KEEPALIVE: Final = ord("k")
BEGIN, COMMIT, RELATION, INSERT, UPDATE, DELETE, TRUNCATE = b"BCRIUDT"
CHANGES: Final = frozenset((INSERT, UPDATE, DELETE, TRUNCATE))
# Each message of pgoutput follows a header with `w`, two LSNs and a time.
KIND_POSITION: Final = 25
BODY_POSITION: Final = 26
EPOCH_US: Final = 946_684_800_000_000  # PostgreSQL counts time from the year 2000.

_NEW_ROW, _WHOLE_OLD_ROW, _TEXT, _UNCHANGED = b"NOtu"
_read_size: Final = struct.Struct(">I").unpack_from
_read_head: Final = struct.Struct(">xQ17xI").unpack_from


class Transaction(NamedTuple):
    """What identifies a committed transaction."""

    commit_lsn: Lsn  # Where its commit record begins.
    xid: int
    commit_us: int


class Column(NamedTuple):
    name: str
    type_oid: int
    type_modifier: int


class Relation(NamedTuple):
    """The columns that the next changes of a table have."""

    oid: int
    columns: tuple[Column, ...]
    identity: frozenset[str]  # The columns that are sent for an old row.
    has_full_identity: bool


class RowChange(msgspec.Struct, gc=False):
    """An INSERT, UPDATE or DELETE. An UPDATE has `old` only if it is needed to find the row."""

    lsn: Lsn
    oid: int
    is_insert: bool
    old: Values | None
    is_old_whole: bool  # False if `old` has only the key.
    new: Values | None
    unchanged: list[int]  # The columns of `new` with large values that were not sent again.


def lsn_text(lsn: Lsn) -> str:
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


def parse_lsn(text: str) -> Lsn:
    high, _, low = text.partition("/")
    return int(high, 16) << 32 | int(low, 16)


def parse_keepalive(data: bytes) -> tuple[Lsn, bool]:
    """Return how far the server has read its WAL, and whether it waits for an answer."""
    lsn, is_answer_wanted = struct.unpack_from(">xQ8x?", data)
    return lsn, is_answer_wanted


def encode_status(confirmed_lsn: Lsn) -> bytes:
    """Return the message that lets the slot move on. It also asks for a keepalive."""
    return struct.pack(">cQQQQ?", b"r", confirmed_lsn, confirmed_lsn, confirmed_lsn, 0, True)


def parse_begin(data: bytes) -> Transaction:
    commit_lsn, commit_us, xid = struct.unpack_from(">QqI", data, BODY_POSITION)
    return Transaction(commit_lsn, xid, commit_us + EPOCH_US)


def parse_commit(data: bytes) -> Lsn:
    """Return where the commit record ends."""
    (end_lsn,) = struct.unpack_from(">9xQ", data, BODY_POSITION)
    return int(end_lsn)


def parse_relation(data: bytes) -> Relation:
    (oid,) = _read_size(data, BODY_POSITION)
    _schema, at = _read_name(data, BODY_POSITION + 4)
    _table, at = _read_name(data, at)
    identity_kind, count = struct.unpack_from(">cH", data, at)
    at += 3
    columns = []
    identity = set()
    for _ in range(count):
        is_identity = data[at] & 1
        name, at = _read_name(data, at + 1)
        columns.append(Column(name, *struct.unpack_from(">Ii", data, at)))
        at += 8
        if is_identity:
            identity.add(name)
    return Relation(oid, tuple(columns), frozenset(identity), identity_kind == b"f")


def parse_truncate(data: bytes) -> tuple[Lsn, tuple[int, ...]]:
    """Return the LSN of a TRUNCATE, and the OIDs of its tables."""
    lsn, count = _read_head(data)
    return lsn, struct.unpack_from(f">{count}I", data, BODY_POSITION + 5)


def parse_row_change(data: bytes) -> RowChange:
    lsn, oid = _read_head(data)
    at = BODY_POSITION + 4
    old = new = None
    unchanged: list[int] = []
    first_kind = data[at]
    if first_kind != _NEW_ROW:
        old, at = _read_row(data, at + 1, [])
    if at < len(data):
        new, at = _read_row(data, at + 1, unchanged)
    is_insert = data[KIND_POSITION] == INSERT
    return RowChange(lsn, oid, is_insert, old, first_kind == _WHOLE_OLD_ROW, new, unchanged)


def _read_row(data: bytes, at: int, unchanged: list[int]) -> tuple[Values, int]:
    """Return the values of a row, and the position after them. This adds to `unchanged`."""
    count = data[at] << 8 | data[at + 1]
    at += 2
    values: Values = []
    for index in range(count):
        kind = data[at]
        if kind == _TEXT:
            start = at + 5
            at = start + _read_size(data, at + 1)[0]
            values.append(data[start:at].decode())
            continue
        if kind == _UNCHANGED:
            unchanged.append(index)
        values.append(None)
        at += 1
    return values, at


def _read_name(data: bytes, at: int) -> tuple[str, int]:
    end = data.index(0, at)
    return data[at:end].decode(), end + 1
