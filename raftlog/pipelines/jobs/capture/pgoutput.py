"""PURE: parses the messages of logical replication, in version 1 of pgoutput's protocol.

Source: PostgreSQL's manual, "Streaming Replication Protocol" and "Logical Replication Message
Formats". An LSN is a position in the write-ahead log (WAL).
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.clients.records.captured.values import Convert

type Lsn = int
type Row = dict[str, Any]
# For each column: its field in a row, or None to leave it out, and the conversion of its text.
type Fields = Sequence[tuple[str | None, Convert | None]]

KEEPALIVE: Final = ord("k")
BEGIN, COMMIT, RELATION, INSERT, UPDATE, DELETE, TRUNCATE = b"BCRIUDT"
CHANGES: Final = frozenset((INSERT, UPDATE, DELETE, TRUNCATE))
# Each message of pgoutput follows a header with `w`, two LSNs and a time.
KIND_POSITION: Final = 25
BODY_POSITION: Final = 26
EPOCH_US: Final = 946_684_800_000_000  # PostgreSQL counts time from the year 2000.

_NEW_ROW, _WHOLE_OLD_ROW, _TEXT, _UNCHANGED = b"NOtu"
_read_size: Final = struct.Struct(">I").unpack_from
_read_value_size: Final = struct.Struct(">xI").unpack_from
# Returns the LSN of a change, and the OID of its table or, for a TRUNCATE, the number of tables.
parse_head: Final = struct.Struct(">xQ17xI").unpack_from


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
    name: str  # SCHEMA.TABLE, at the time of the changes.
    columns: tuple[Column, ...]
    identity: frozenset[str]  # The columns that are sent for an old row.
    has_full_identity: bool


class RowChange(msgspec.Struct, gc=False):
    """An INSERT, UPDATE or DELETE. An UPDATE has `old` only if it is needed to find the row."""

    is_insert: bool
    old: Row | None
    is_old_whole: bool  # False if `old` has only the key.
    new: Row | None
    unchanged: list[str]  # The fields of `new` with large values that were not sent again.


def lsn_text(lsn: Lsn) -> str:
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


def parse_lsn(text: str) -> Lsn:
    high, _, low = text.partition("/")
    return int(high, 16) << 32 | int(low, 16)


def parse_keepalive(data: bytes) -> tuple[Lsn, bool]:
    """Return how far the server has read its WAL, and whether it waits for an answer."""
    lsn, is_answer_wanted = struct.unpack_from(">xQ8x?", data)
    return lsn, is_answer_wanted


def encode_status(confirmed_lsn: Lsn, *, moves_slot: bool) -> bytes:
    """Return the message that tells the server what has arrived. It also asks for a keepalive."""
    flushed_lsn = confirmed_lsn if moves_slot else 0
    return struct.pack(">cQQQQ?", b"r", confirmed_lsn, flushed_lsn, flushed_lsn, 0, True)


def parse_begin(data: bytes) -> Transaction:
    commit_lsn, commit_us, xid = struct.unpack_from(">QqI", data, BODY_POSITION)
    return Transaction(commit_lsn, xid, commit_us + EPOCH_US)


def parse_commit(data: bytes) -> Lsn:
    """Return where the commit record ends."""
    (end_lsn,) = struct.unpack_from(">9xQ", data, BODY_POSITION)
    return int(end_lsn)


def parse_relation(data: bytes) -> Relation:
    (oid,) = _read_size(data, BODY_POSITION)
    schema, at = _read_name(data, BODY_POSITION + 4)
    table, at = _read_name(data, at)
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
    has_full_identity = identity_kind == b"f"
    return Relation(
        oid, f"{schema}.{table}", tuple(columns), frozenset(identity), has_full_identity
    )


def parse_truncate(data: bytes) -> tuple[Lsn, tuple[int, ...]]:
    """Return the LSN of a TRUNCATE, and the OIDs of its tables."""
    lsn, count = parse_head(data)
    return lsn, struct.unpack_from(f">{count}I", data, BODY_POSITION + 5)


def parse_row_change(data: bytes, fields: Fields) -> RowChange:
    at = BODY_POSITION + 4
    old = new = None
    unchanged: list[str] = []
    first_kind = data[at]
    if first_kind != _NEW_ROW:
        old, at = _read_row(data, at + 1, fields, [])
    if at < len(data):
        new, at = _read_row(data, at + 1, fields, unchanged)
    is_insert = data[KIND_POSITION] == INSERT
    return RowChange(is_insert, old, first_kind == _WHOLE_OLD_ROW, new, unchanged)


def _read_row(data: bytes, at: int, fields: Fields, unchanged: list[str]) -> tuple[Row, int]:
    """Return a row, and the position after it. This adds to `unchanged`.

    Converting the values in a second loop would take a quarter longer.
    """
    assert data[at] << 8 | data[at + 1] == len(fields)
    at += 2
    row: Row = {}
    for field, convert in fields:
        if data[at] == _TEXT:
            start = at + 5
            at = start + _read_value_size(data, at)[0]
            if field is not None:
                text = data[start:at].decode()
                row[field] = text if convert is None else convert(text)
            continue
        if field is not None:
            row[field] = None
            if data[at] == _UNCHANGED:
                unchanged.append(field)
        at += 1
    return row, at


def _read_name(data: bytes, at: int) -> tuple[str, int]:
    end = data.index(0, at)
    return data[at:end].decode(), end + 1
